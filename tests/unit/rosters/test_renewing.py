"""New keys for a custodian: made once, used with the roster that names them, and the old ones erased."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keyquorum_core.backup.file import BackupReader
from keyquorum_core.errors import Reason
from keyquorum_core.operators.enrolment import open_card
from keyquorum_custodian.config import load_config
from keyquorum_custodian.enrolment import ADMIN_CERTIFICATE, ADMIN_KEY, CARD, TLS_CERTIFICATE, TLS_KEY
from keyquorum_custodian.keystore.rekey import reseal
from keyquorum_custodian.keystore.sealing.record import SealingScheme
from keyquorum_custodian.keystore.sealing.schemes import (
    PassphraseWrapping,
    Secret,
    SharesWrapping,
    TokenWrapping,
    Wrapping,
)
from keyquorum_custodian.keystore.sealing.shares import new_shares
from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.renewal import newest_roster, prepare
from keyquorum_custodian.server.sealed_node import open_sealed
from keyquorum_custodian.tls_files import certificates
from tests.support.bed.committee import commit_roster, committee_with_key, found_committee
from tests.support.ceremonies import Make, derived, refused
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.outside.softhsm import MODULE, PIN, a_token, needs_softhsm
from tests.support.renewing import NEXT, prepared, renew
from tests.support.scenes.restoring import KEY, back_up, enrol

pytestmark = pytest.mark.slow

ME = "no-1"
FILES = (ADMIN_CERTIFICATE, ADMIN_KEY, CARD, TLS_CERTIFICATE, TLS_KEY)


@pytest.fixture
def committee(tmp_path: Path) -> Iterator[Committee]:
    made = committee_with_key(tmp_path)
    yield made
    made.close()


def files(folder: Path) -> dict[str, bytes]:
    return {name: (folder / name).read_bytes() for name in FILES}


def test_the_card_names_new_keys_of_every_kind_and_the_same_custodian(committee: Committee) -> None:
    before = committee.roster.custodian(ME)
    made = prepared(committee, ME)
    after = open_card(made.envelope, cluster=committee.cluster).custodian
    assert (after.id, after.jurisdiction, after.address) == (before.id, before.jurisdiction, before.address)
    assert after.identity.ed25519 != before.identity.ed25519
    assert after.identity.ml_dsa_65 != before.identity.ml_dsa_65
    assert after.hpke != before.hpke
    assert after.tls_certificate != before.tls_certificate
    assert not {key.public for key in after.witness_key.pair} & {key.public for key in before.witness_key.pair}


def test_asking_again_gives_the_same_card_unless_others_are_wanted(committee: Committee) -> None:
    first = prepared(committee, ME)
    assert first.made
    committee.close()
    second = prepared(committee, ME)
    assert (second.envelope, second.made) == (first.envelope, False)
    third = prepared(committee, ME, again=True)
    assert third.made
    assert third.card.custodian.identity != first.card.custodian.identity
    node = committee.nodes[ME]
    elsewhere = "no-1.example:7443"
    error = refused(Reason.EXISTS, lambda: prepare(node.config, node.keystore, node.roster, 0, address=elsewhere))
    assert "--again" in error.next_step
    moved = prepare(node.config, node.keystore, node.roster, 1, address=elsewhere, again=True)
    assert moved.card.custodian.address == elsewhere


def test_it_goes_on_with_its_present_keys_until_a_roster_names_the_new_ones(committee: Committee) -> None:
    present, used = committee.roster.custodian(ME), files(committee.directory(ME))
    made = prepared(committee, ME)
    assert any("NEW KEYS ARE READY" in line for line in committee.nodes[ME].warnings())
    other = prepared(committee, "ch-1")
    committee.close()
    enrol(committee, other.card.custodian, NEXT)  # the next roster is about somebody else
    committee.open_all()
    assert committee.nodes[ME].keystore.identity().public == present.identity
    assert files(committee.directory(ME)) == used
    assert committee.nodes["ch-1"].keystore.identity().public == other.card.custodian.identity
    assert prepared(committee, ME).envelope == made.envelope


def test_the_new_keys_are_used_everywhere_and_nothing_is_left_of_the_old_ones(committee: Committee) -> None:
    before, root = committee.roster.custodian(ME), derived(committee, 1)
    folder = committee.directory(ME)
    old = files(folder)
    sealed = [bytes(row[0]) for row in committee.nodes[ME].keystore.select("SELECT sealed FROM secrets")]
    made = renew(committee, ME)
    commit_roster(committee)
    node, now = committee.nodes[ME], made.card.custodian
    assert node.keystore.identity().public == now.identity
    assert node.keystore.recipient().public == now.hpke
    assert node.tls_identity.certificate.decode() == now.tls_certificate
    assert [name for (name,) in node.keystore.select("SELECT name FROM secrets")] == [
        "ed25519", "hpke", "ml-dsa-65", "witness-ed25519", "witness-ml-dsa-44",
    ]  # fmt: skip
    assert not any("NEW KEYS" in line for line in node.warnings())
    assert derived(committee, 1) == root
    committee.open(ME).gate.release(committee.owner_request())
    assert not (folder / "next").exists()
    assert not {path.name for path in folder.iterdir() if path.name.startswith(".")}
    assert all(data != old[name] for name, data in files(folder).items())
    assert all((folder / name).stat().st_mode & 0o777 == 0o600 for name in FILES)
    committee.close()
    left = b"".join(path.read_bytes() for path in folder.glob("keystore.db*"))
    assert not [each for each in sealed if each in left]
    assert before.identity != now.identity
    committee.open(ME)


def test_a_rotation_goes_through_and_old_epochs_are_kept(committee: Committee) -> None:
    renew(committee, ME)
    commit_roster(committee)
    Make.rotate(committee, "key-1").activate()
    assert {epoch.epoch: epoch.state for epoch in committee.nodes[ME].epochs.all()} == {1: "retired", 2: "active"}
    assert derived(committee, 1) != derived(committee, 2)


def test_after_other_keys_were_made_the_void_card_s_roster_is_refused_and_the_old_one_serves(
    committee: Committee,
) -> None:
    present, roster = committee.roster.custodian(ME), committee.directory(ME) / "roster.json"
    before, void = roster.read_bytes(), prepared(committee, ME)
    committee.close()
    enrol(committee, void.card.custodian, NEXT)
    after = roster.read_bytes()
    roster.write_bytes(before)
    prepared(committee, ME, again=True)
    committee.close()
    roster.write_bytes(after)
    error = refused(Reason.ROSTER, committee.open, ME)
    assert "identity on disk is not the one in the roster" in error.message
    roster.write_bytes(before)
    assert committee.open(ME).keystore.identity().public == present.identity


# -- what opens the keystore ------------------------------------------------------------------------------------------


def sealed_by(committee: Committee, wrapping: Wrapping, secret: Secret) -> None:
    """The custodian is stopped, and its keystore opens by another scheme from now on."""
    committee.nodes.pop(ME).close()
    path = committee.directory(ME) / "custodian.toml"
    path.write_text(path.read_text().replace('pkcs11_module = ""', f'pkcs11_module = "{MODULE}"'))
    store = Keystore.open(committee.directory(ME) / "keystore.db", committee.secrets.get(ME, PASSPHRASE), module=MODULE)
    reseal(store, wrapping)
    store.close()
    committee.secrets[ME] = secret


def token(scheme: SealingScheme) -> Wrapping:
    return TokenWrapping(Pkcs11Token.open(MODULE, PIN, a_token().label), scheme)


SHARES, SECRET, WORDS = new_shares(2, 3)
SCHEMES = [
    pytest.param(lambda: PassphraseWrapping("another", 1, 8 << 10), "another", id="passphrase"),
    pytest.param(lambda: SharesWrapping(SHARES, SECRET), WORDS[1:], id="slip39"),
    pytest.param(lambda: token(SealingScheme.PKCS11), PIN, marks=needs_softhsm, id="pkcs11"),
    pytest.param(lambda: token(SealingScheme.PKCS11_SEEDS), PIN, marks=needs_softhsm, id="pkcs11-seeds"),
]


@pytest.mark.parametrize(("wrapping", "secret"), SCHEMES)
def test_new_keys_follow_a_change_of_scheme_and_are_used_under_any(
    committee: Committee, wrapping: Callable[[], Wrapping], secret: Secret
) -> None:
    root, made = derived(committee, 1), prepared(committee, ME)
    sealed_by(committee, wrapping(), secret)
    assert prepared(committee, ME).envelope == made.envelope
    committee.close()
    enrol(committee, made.card.custodian, NEXT)
    committee.open_all()
    assert committee.nodes[ME].keystore.identity().public == made.card.custodian.identity
    assert derived(committee, 1) == root


def test_a_sealed_custodian_is_reached_by_its_new_certificate_before_and_after_its_officers_came(
    committee: Committee,
) -> None:
    made = prepared(committee, ME)
    sealed_by(committee, SharesWrapping(SHARES, SECRET), WORDS[1:])
    committee.close()
    enrol(committee, made.card.custodian, NEXT)
    config = load_config(committee.directory(ME))
    old = config.path(TLS_CERTIFICATE).read_bytes()
    sealed = open_sealed(config.directory, clock=committee.clock)
    assert sealed.tls_identity.certificate.decode() == made.card.custodian.tls_certificate
    assert config.path(TLS_CERTIFICATE).read_bytes() == old  # nothing is decided before the keystore is open
    assert certificates(config, TLS_CERTIFICATE, "it") == [old, sealed.tls_identity.certificate]
    assert sealed.offer(WORDS[0]) is None
    node = sealed.offer(WORDS[2])
    assert node is not None
    assert node.keystore.identity().public == made.card.custodian.identity
    assert certificates(config, TLS_CERTIFICATE, "it") == [sealed.tls_identity.certificate]
    node.close()


def test_a_backup_has_none_of_its_keys(committee: Committee) -> None:
    made = prepared(committee, ME)
    reader = BackupReader(io.BytesIO(back_up(committee, ME)))
    written = b"".join(record.data for record in reader.records(KEY))
    store = committee.nodes[ME].keystore
    for secret in (*store.identity(NEXT).seeds(), store.recipient(NEXT).to_seed_bytes()[-32:], made.envelope):
        assert secret not in written


@pytest.mark.quick
def test_a_custodian_that_never_served_has_nothing_to_renew(tmp_path: Path) -> None:
    made = found_committee(tmp_path)
    store = Keystore.open(made.directory(ME) / "keystore.db", PASSPHRASE)
    error = refused(Reason.NOT_FOUND, newest_roster, store)
    assert "init" in error.next_step
    store.close()
