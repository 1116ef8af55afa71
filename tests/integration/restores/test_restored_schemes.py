"""Tests restoring a custodian with a different sealing scheme than it had at the time of the backup."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.crypto import keywrap
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.enrolment import open_card
from keyquorum_custodian.backup.restore import restore
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import TokenWrapping
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.operator.backup_files import RECIPIENT_PURPOSE
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_runtime.disk import atomic
from tests.support.bed.committee import committee_with_key
from tests.support.ceremonies import derived
from tests.support.custodian import PASSPHRASE, Committee, custodian_command
from tests.support.outside.softhsm import MODULE, PIN, a_token, needs_softhsm
from tests.support.scenes.restoring import KEY, all_say, approve, back_up, enrol

pytestmark = pytest.mark.slow

ME = "ch-1"


@pytest.fixture
def committee(tmp_path: Path) -> Iterator[Committee]:
    built = committee_with_key(tmp_path / "all")
    yield built
    built.close()


def wrecked(committee: Committee, tmp_path: Path) -> tuple[bytes, dict[int, bytes]]:
    """Return the custodian's backup and its seeds. The recipient's key and the passphrases are next to the backup."""
    backup = back_up(committee, ME)
    store = committee.open(ME).keystore
    seeds = store.seeds(store.epochs()[0])
    committee.close()
    committee.directory(ME).rename(tmp_path / "old")
    (tmp_path / "backup").write_bytes(backup)
    wrapped = keywrap.wrap(KEY.to_seed_bytes(), "vault", purpose=RECIPIENT_PURPOSE, opslimit=1, memlimit=8 << 10)
    (tmp_path / "vault").write_bytes(wrapped)
    return backup, seeds


def command(committee: Committee, tmp_path: Path, *arguments: str) -> dict[str, Any]:
    done = custodian_command(
        "restore", tmp_path / "backup", "--recipient-key", tmp_path / "vault",
        "--operators", committee.folder / "operators.json", "--dir", committee.directory(ME), *arguments, "--json",
        KEYQUORUM_RECIPIENT_PASSPHRASE="vault",
    )  # fmt: skip
    found: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == (1 if "error" in found else 0), done.stderr
    return found


def test_to_officers_shares_which_are_handed_out_for_a_good_backup_only(committee: Committee, tmp_path: Path) -> None:
    backup, seeds = wrecked(committee, tmp_path)
    officers = tmp_path / "officers"
    asked = ("--lock", "slip39", "--shares", "2/3", "--share-dir", str(officers))
    (tmp_path / "backup").write_bytes(backup[:-1])
    assert command(committee, tmp_path, *asked)["error"]["reason"] == "MALFORMED"
    assert not officers.exists()
    (tmp_path / "backup").write_bytes(backup)
    assert command(committee, tmp_path, *asked)["custodian"] == ME
    words = [path.read_text().splitlines()[1] for path in sorted(officers.iterdir())]
    store = Keystore.open(committee.directory(ME) / "keystore.db", words[1:])
    assert (store.scheme, store.seeds(store.epochs()[0]), RestoreState(store).restored) == (
        SealingScheme.SLIP39,
        seeds,
        True,
    )
    store.close()


@needs_softhsm
def test_to_a_hardware_module_that_keeps_the_seeds(committee: Committee, tmp_path: Path) -> None:
    committee.open_all()
    before = derived(committee, 1)
    wrecked(committee, tmp_path)
    pin = tmp_path / "pin"
    pin.write_text(PIN + "\n")
    token = a_token()
    made = command(committee, tmp_path, "--lock", "pkcs11-seeds", "--token", token.label, "--module", MODULE,
                   "--pin-file", str(pin))  # fmt: skip
    committee.secrets[ME] = PIN
    enrol(committee, open_card(Path(made["card"]).read_bytes(), cluster=committee.cluster).custodian)
    committee.ledger.enter(committee.roster_envelope)
    committee.open_all()
    node = committee.nodes[ME]
    with pytest.raises(KeyquorumError) as caught:
        node.keystore.seeds(node.keystore.epochs()[0])
    assert caught.value.reason is Reason.UNSUPPORTED
    approve(node)
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, all_say(committee, ME, nonce))
    node.gate.release(committee.owner_request())
    assert derived(committee, 1) == before


@needs_softhsm
@pytest.mark.parametrize("failing", ["the backup's end", "the last file"])
def test_a_restore_that_fails_leaves_nothing_in_the_module(
    committee: Committee, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    backup, _ = wrecked(committee, tmp_path)
    if failing == "the backup's end":
        backup = backup[:-1]
    else:
        write = atomic.write_staged

        def full(path: Path, data: bytes) -> None:
            if path.name == "custodian.toml":
                raise OSError(28, "No space left on device")
            write(path, data)

        monkeypatch.setattr(atomic, "write_staged", full)
    soft, operators = a_token(), committee.folder / "operators.json"
    with pytest.raises(KeyquorumError):
        restore(
            io.BytesIO(backup), KEY, committee.directory(ME),
            TokenWrapping(Pkcs11Token.open(MODULE, PIN, soft.label), SealingScheme.PKCS11_SEEDS),
            load_operators(operators), operators.read_bytes(), now=int(committee.clock()),
            changes={"pkcs11_module": MODULE},
        )  # fmt: skip
    assert not committee.directory(ME).exists()
    token = Pkcs11Token.open(MODULE, PIN, soft.label)
    assert token.session.call(lambda session: list(session.get_objects({}))) == []
    token.close()


def test_a_backup_does_not_choose_what_library_is_loaded(committee: Committee, tmp_path: Path) -> None:
    config = committee.directory(ME) / "custodian.toml"
    config.write_text(config.read_text().replace('pkcs11_module = ""', 'pkcs11_module = "/tmp/of-theirs.so"'))
    backup, _ = wrecked(committee, tmp_path)
    operators = committee.folder / "operators.json"
    made = restore(
        io.BytesIO(backup), KEY, committee.directory(ME), PASSPHRASE, load_operators(operators), operators.read_bytes(),
        now=int(committee.clock()), opslimit=1, memlimit=8 << 10,
    )  # fmt: skip
    assert made.config.pkcs11_module == load_config(committee.directory(ME)).pkcs11_module == ""


def test_an_address_with_another_port_than_the_kept_listener_gets_a_warning(
    committee: Committee, tmp_path: Path
) -> None:
    wrecked(committee, tmp_path)
    done = custodian_command(
        "restore", tmp_path / "backup", "--recipient-key", tmp_path / "vault", "--address", "127.0.0.1:1",
        "--operators", committee.folder / "operators.json", "--dir", committee.directory(ME),
        KEYQUORUM_RECIPIENT_PASSPHRASE="vault", KEYQUORUM_PASSPHRASE=PASSPHRASE,
    )  # fmt: skip
    assert (done.returncode, "WARNING: --address has another port" in done.stderr) == (0, True), done.stderr
