"""Key files of owners and operators, and rosters made with them from the command line."""

from __future__ import annotations

import json
import stat
import time
from pathlib import Path
from typing import Any

import pytest

from keyquorum.cli import run
from keyquorum.cluster.files.keyfiles import create_keys, read_public_keys, unlock, write_new
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_runtime.tls.certificates import self_signed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("keys") / "new"
    create_keys(folder, "alice", "owner", "pass")
    create_keys(folder, "oscar", "operator", "pass", suite="MLKEM1024_P384")
    return folder


def test_private_files_are_private_and_public_ones_say_the_same(keys: Path) -> None:
    loaded = unlock(keys / "alice.key.json", "owner", "alice", "pass")
    public = read_public_keys(keys / "alice.pub.json")
    assert (public.name, public.role) == ("alice", "owner")
    assert public.identity == loaded.identity.public
    assert public.hpke == loaded.recipient.public
    assert stat.S_IMODE((keys / "alice.key.json").stat().st_mode) == 0o600
    assert stat.S_IMODE(keys.stat().st_mode) == 0o700
    assert unlock(keys / "oscar.key.json", "operator", None, lambda path: "pass").recipient.suite == "MLKEM1024_P384"


@pytest.mark.quick
def test_keys_are_never_replaced(keys: Path) -> None:
    before = (keys / "alice.key.json").read_bytes()
    with pytest.raises(StateError) as caught:
        create_keys(keys, "alice", "owner", "pass")
    assert caught.value.reason is Reason.EXISTS
    with pytest.raises(StateError):
        write_new(keys / "alice.key.json", b"", private=True)
    assert (keys / "alice.key.json").read_bytes() == before
    assert not list(keys.glob(".*"))


def test_a_wrong_passphrase_role_or_name_is_refused(keys: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KEYQUORUM_PASSPHRASE", raising=False)
    for role, name, passphrase, reason in (
        ("owner", "alice", "wrong", Reason.PASSPHRASE),
        ("owner", "alice", None, Reason.PASSPHRASE),
        ("owner", "bob", "pass", Reason.ROLE),
        ("operator", None, "pass", Reason.ROLE),
    ):
        with pytest.raises(RefusedError) as caught:
            unlock(keys / "alice.key.json", role, name, passphrase)
        assert caught.value.reason is reason
        assert "wrong" not in str(caught.value)
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "pass")
    assert unlock(keys / "alice.key.json", "owner", "alice", None).name == "alice"


@pytest.mark.quick
def test_a_lost_or_damaged_file_is_said_so(keys: Path, tmp_path: Path) -> None:
    with pytest.raises(UnavailableError, match="missing"):
        unlock(tmp_path / "alice.key.json", "owner", "alice", "pass")
    damaged = tmp_path / "damaged.json"
    damaged.write_bytes((keys / "alice.key.json").read_bytes()[:-20])
    with pytest.raises(MalformedError):
        unlock(damaged, "owner", "alice", "pass")
    damaged.write_bytes(b"{}")
    with pytest.raises(MalformedError):
        read_public_keys(damaged)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("name", "role", "passphrase"), [("A", "owner", "x"), ("a", "worker", "x"), ("a", "owner", "")]
)
def test_bad_names_roles_and_empty_passphrases_make_no_files(
    tmp_path: Path, name: str, role: str, passphrase: str
) -> None:
    with pytest.raises((MalformedError, RefusedError)):
        create_keys(tmp_path / "new", name, role, passphrase)
    assert not (tmp_path / "new").exists()


def test_identity_create_from_the_command_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KEYQUORUM_PASSPHRASE", raising=False)
    line = ["identity", "create", "bob", "--role", "owner", "--out", str(tmp_path), "--json"]
    assert run(line) == 1
    assert json.loads(capsys.readouterr().out)["error"]["reason"] == "PASSPHRASE"
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "pass")
    assert run(line) == 0
    made = json.loads(capsys.readouterr().out)
    assert read_public_keys(Path(made["public_file"])).identity.fingerprint == made["fingerprint"]
    assert run(line) == 1
    assert json.loads(capsys.readouterr().out)["error"]["reason"] == "EXISTS"


def test_a_roster_is_assembled_shown_and_verified(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "pass")
    now = int(time.time())
    cards = []
    for number, (name, where) in enumerate((("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))):
        identity = Identity.generate()
        certificate = self_signed("demo", "custodian", name, now=now).certificate.decode()
        entry = RosterCustodian(
            name,
            where,
            f"host-{number}:1",
            identity.public,
            RecipientKey.generate().public,
            certificate,
            Cosigner.generate(f"demo/{name}").witness_key,
        )
        cards.append(tmp_path / f"{name}.card.json")
        cards[-1].write_bytes(make_card(EnrolmentCard("demo", entry, now), identity))
    (tmp_path / "main.pem").write_bytes(self_signed("demo", "coordinator", "main", now=now).certificate)
    (tmp_path / "rule.yaml").write_text("at_least: 2\njurisdictions: 2\n")
    (tmp_path / "log.vkey").write_text(LogSigner.generate("demo/ledger").keys.encode() + "\n")
    roster, operators = tmp_path / "roster.json", tmp_path / "operators.json"
    same = ["roster", "create", "--cluster=demo", f"--quorum={tmp_path}/rule.yaml", "--log-url=https://log.example"]
    same += [f"--operator-key={keys}/oscar.key.json", f"--coordinator-cert={tmp_path}/main.pem"]
    same += [f"--log-key={tmp_path}/log.vkey"]
    line = [*same, f"--out={roster}", *(f"--card={card}" for card in cards)]
    assert run([*line, "--operators-out", str(operators), "--json"]) == 0
    made = json.loads(capsys.readouterr().out)
    assert [each["id"] for each in made["custodians"]] == ["ch-1", "de-1", "is-1"]
    assert (made["log"], made["log_url"]) == ("demo/ledger", "https://log.example")
    assert made["signed_by"] == made["operators"] == ["oscar"]
    assert run(["roster", "show", str(roster), "--operators", str(operators), "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["sha256"], shown["verified"]) == (made["sha256"], True)
    assert run(["roster", "show", str(roster)]) == 0
    captured = capsys.readouterr()
    assert "NOT VERIFIED" in captured.out
    assert made["quorum_limits"] == []
    assert run([*same, f"--out={tmp_path}/two.json", *(f"--card={card}" for card in cards[:2])]) == 0
    assert "Losing one custodian destroys every key" in " ".join(capsys.readouterr().err.split())
    _change_witnesses(roster, keys / "oscar.key.json", tmp_path, capsys)
    _sign_in_turn([*same, *(f"--card={card}" for card in cards)], keys / "oscar.key.json", tmp_path / "turn", capsys)
    assert run([*line, "--json"]) == 1, "a roster is never replaced"
    assert json.loads(capsys.readouterr().out)["error"]["reason"] == "EXISTS"
    roster.write_bytes(roster.read_bytes().replace(b'"sig":"', b'"sig":"AA', 1))
    assert run(["roster", "show", str(roster), "--operators", str(operators)]) == 1


def _sign_in_turn(create, oscar, folder, capsys):
    """With a threshold of two, each command says who must sign next, and no command needs both keys."""

    def said(*arguments, status=0):
        capsys.readouterr()
        assert run(list(map(str, arguments))) == status
        return "".join(capsys.readouterr())

    folder.mkdir()
    create_keys(folder, "per", "operator", "pass")
    by_oscar, by_per = f"--operator-key={oscar}", f"--operator-key={folder}/per.key.json"
    draft, roster, following, pinned = (folder / f"{name}.json" for name in ("draft", "roster", "next", "operators"))
    two = [f"--operator-pub={folder}/per.pub.json", "--operator-threshold=2", f"--operators-out={pinned}"]
    assert "needs another signature from per" in said(*create, *two, "--out", draft)
    refusal = " ".join(said("roster", "show", draft, "--operators", pinned, status=1).split())
    assert "Another signature is needed, from per. Operators add theirs with `keyquorum sign FILE`" in refusal
    signed = said("sign", "--yes", draft, by_per, "--out", roster)
    assert "not valid yet" not in signed
    assert read_public_keys(folder / "per.pub.json").identity.fingerprint in signed
    assert "coordinator certificate main" in signed

    (folder / "log.vkey").write_text(LogSigner.generate("demo/second").keys.encode())
    said("roster", "change", roster, by_oscar, "--drop=is-1", f"--log-key={folder}/log.vkey", "--out", following)
    changes = said("roster", "show", following, "--previous", roster).partition("Changes since version 1")[2]
    assert "- custodian is-1: in IS" in changes
    assert "+ ledger: demo/second" in changes
    assert "fingerprint of ch-1" not in changes
    assert "does not follow" in said("roster", "show", following, "--previous", following, status=1)

    said("policy", "sign", "research-open", "--cluster=demo", "--version=1", by_oscar, "--out", folder / "one")
    said("sign", folder / "one", by_per, "--out", folder / "both", "--yes")
    assert "oscar, per" in said("bulletin", "show", folder / "both", "--operators", pinned, "--cluster=demo")


def _change_witnesses(roster: Path, operator: Path, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Witnesses that are no custodians join and leave; earlier releases can read every roster without them."""
    for number in (1, 2, 3):
        vkeys = Cosigner.generate(f"w{number}.example").witness_key
        (folder / f"w{number}.vkey").write_text(vkeys.encode() if number == 1 else vkeys.ed25519.encode())

    def change(before: Path, name: str, *options: str) -> dict[str, Any]:
        line = ["roster", "change", str(before), "--operator-key", str(operator), "--out", str(folder / name)]
        assert run([*line, *options, "--json"]) == 0
        made: dict[str, Any] = json.loads(capsys.readouterr().out)
        return made

    joining = [f"--witness=w{number},https://w{number}.example,{folder}/w{number}.vkey" for number in (1, 2, 3)]
    made = change(roster, "r2.json", *joining)
    assert ([each["name"] for each in made["witnesses"]], made["witnesses_needed"]) == (["w1", "w2", "w3"], 2)
    assert run(["roster", "follow", str(folder / "r2.json"), "--from", str(roster)]) == 0
    assert "2 of the witnesses w1, w2, w3" in capsys.readouterr().out
    made = change(folder / "r2.json", "r3.json", "--drop-witness=w2", "--drop-witness=w3", "--witnesses-needed=1")
    assert [each["url"] for each in made["witnesses"]] == ["https://w1.example"]
    assert change(folder / "r3.json", "r4.json", "--drop-witness=w1")["witnesses"] == []
    line = ["roster", "change", str(roster), f"--operator-key={operator}", f"--out={folder}/r5.json", "--json"]
    for bad in (["--drop-witness=w1"], [*joining, "--witnesses-needed=1"], ["--witness=w1,https://w1.example"]):
        assert run([*line, *bad]) == 1
        capsys.readouterr()


def test_a_card_of_another_cluster_makes_no_roster(
    keys: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "pass")
    identity = Identity.generate()
    now = int(time.time())
    tls = self_signed("prod", "custodian", "ch-1", now=now).certificate.decode()
    hpke, cosigner = RecipientKey.generate().public, Cosigner.generate("prod/ch-1")
    entry = RosterCustodian("ch-1", "CH", "host:1", identity.public, hpke, tls, cosigner.witness_key)
    (tmp_path / "card.json").write_bytes(make_card(EnrolmentCard("prod", entry, now), identity))
    (tmp_path / "rule.yaml").write_text("quorum: {at_least: 2}\n")
    (tmp_path / "main.pem").write_bytes(self_signed("demo", "coordinator", "main", now=now).certificate)
    line = ["roster", "create", "--cluster=demo", f"--quorum={tmp_path}/rule.yaml", f"--card={tmp_path}/card.json"]
    line += [f"--operator-key={keys}/oscar.key.json", f"--coordinator-cert={tmp_path}/main.pem"]
    (tmp_path / "log.vkey").write_text(LogSigner.generate("demo/ledger").keys.encode())
    assert run([*line, f"--log-key={tmp_path}/log.vkey", f"--out={tmp_path}/roster.json", "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["error"]["reason"] == "ROSTER"
    assert not (tmp_path / "roster.json").exists()
