"""Tests ``keyquorum bulletin`` and ``sign FILE``: making, signing in turn and showing documents."""

from __future__ import annotations

import io
import json
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keyquorum.admin.documents.bulletins import KINDS, kind_named
from keyquorum.cli import run
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_core.times import utc
from keyquorum_runtime.joining.differences import differences
from tests.support.client_world import the_world
from tests.support.custodian import PASSPHRASE, save_keys
from tests.support.vendor import inventory_json, reference_json


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Two operators' keys, ``operators.json`` that asks for both, and a body of each kind."""
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    people = {name: save_keys(tmp_path, name, "operator").identity.public for name in ("olga", "per")}
    save_keys(tmp_path, "alice", "owner")
    (tmp_path / "operators.json").write_bytes(operators_file(people, 2))
    (tmp_path / "reference-values.yaml").write_text(json.dumps(reference_json()))
    (tmp_path / "inventory.yaml").write_text(json.dumps(inventory_json()))
    return tmp_path


def call(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, dict[str, Any]]:
    status = run(["bulletin", *arguments, "--json"])
    return status, json.loads(capsys.readouterr().out)


def sign(folder: Path, kind: str, by: str = "olga", out: str = "one.json") -> list[str]:
    key, target = str(folder / f"{by}.key.json"), str(folder / out)
    return ["create", kind, str(folder / f"{kind}.yaml"), "--cluster", "demo", "--version", "4", "--operator-key", key,
            "--out", target]  # fmt: skip


def cosign(capsys: pytest.CaptureFixture[str], folder: Path, file: str, out: str) -> int:
    status = run(["sign", file, "--operator-key", str(folder / "per.key.json"), "--out", out, "--yes"])
    capsys.readouterr()
    return status


@pytest.mark.parametrize("kind", ["reference-values", "inventory"])
def test_two_operators_sign_one_after_the_other(folder: Path, kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    one, both = str(folder / "one.json"), str(folder / "both.json")
    trust = ["--operators", str(folder / "operators.json"), "--cluster", "demo"]
    status, made = call(capsys, *sign(folder, kind))
    assert (status, made["kind"], made["version"], made["signed_by"]) == (0, kind, 4, ["olga"])
    status, shown = call(capsys, "show", one)
    assert (status, shown["verified"], shown["sha256"]) == (0, False, made["sha256"])
    status, error = call(capsys, "show", one, *trust)
    assert (status, error["error"]["reason"]) == (1, "SIGNATURE_MISSING")
    assert cosign(capsys, folder, one, both) == 0
    status, shown = call(capsys, "show", both, *trust)
    assert (status, shown["signed_by"], shown["verified"]) == (0, ["olga", "per"], True)
    assert shown["body"] == json.loads((folder / f"{kind}.yaml").read_text())
    assert run(["bulletin", "show", both, *trust]) == 0
    assert "olga, per" in capsys.readouterr().out
    status, error = call(capsys, "show", both, *trust[:3], "prod")
    assert (status, error["error"]["reason"]) == (1, "BULLETIN")
    assert run(["bulletin", "show", both, *trust[:2]]) == 2


def test_new_operators_sign_what_the_old_ones_signed_as_the_next_version(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    one, next_one = str(folder / "one.json"), str(folder / "next.json")
    eva = save_keys(folder, "eva", "operator").identity.public
    (folder / "old.json").write_bytes((folder / "operators.json").read_bytes())
    (folder / "operators.json").write_bytes(operators_file({"eva": eva}, 1))
    line = ["renew", one, "--cluster", "demo", "--operator-key", str(folder / "eva.key.json"), "--out", next_one]
    assert call(capsys, *sign(folder, "inventory"))[0] == 0
    status, error = call(capsys, *line, "--operators", str(folder / "old.json"))
    assert (status, error["error"]["reason"]) == (1, "SIGNATURE_MISSING")  # only olga signed it
    both = str(folder / "both.json")
    assert cosign(capsys, folder, one, both) == 0
    line[1] = both
    assert call(capsys, *line, "--operators", str(folder / "operators.json"))[0] == 1  # nobody of these signed it
    assert call(capsys, *line, "--operators", str(folder / "old.json"))[0] == 0
    status, shown = call(capsys, "show", next_one, "--operators", str(folder / "operators.json"), "--cluster", "demo")
    assert (status, shown["version"], shown["signed_by"]) == (0, 5, ["eva"])
    assert shown["body"] == json.loads((folder / "inventory.yaml").read_text())


def test_nothing_that_custodians_would_refuse_is_signed(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    body = reference_json()
    del body["sev-snp"]["vmpl"]
    for text in (json.dumps(body), "[]", "{", "max_evidence_age: 1.5"):
        (folder / "reference-values.yaml").write_text(text)
        status, error = call(capsys, *sign(folder, "reference-values"))
        assert (status, error["error"]["reason"]) == (1, "MALFORMED")
    assert not (folder / "one.json").exists()


def test_unknown_kinds_owners_keys_and_existing_files_are_refused(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "rumours.yaml").write_text("{}")
    assert call(capsys, *sign(folder, "rumours"))[1]["error"]["reason"] == "BULLETIN"
    assert call(capsys, *sign(folder, "inventory", by="alice"))[1]["error"]["reason"] == "ROLE"
    assert call(capsys, *sign(folder, "inventory"))[0] == 0
    assert call(capsys, *sign(folder, "inventory"))[1]["error"]["reason"] == "EXISTS"


def test_every_kind_can_be_loaded_by_its_name() -> None:
    for name in KINDS:
        assert kind_named(name).name == name
    with pytest.raises(KeyquorumError) as caught:
        kind_named("rumours")
    assert caught.value.reason is Reason.BULLETIN


def test_sign_shows_a_file_and_adds_the_signature_only_after_a_yes(folder, capsys, monkeypatch):
    file, trust = folder / "one.json", ["--operators", str(folder / "operators.json"), "--cluster", "demo"]
    assert run(["bulletin", *sign(folder, "inventory")]) == 0
    before, line = file.read_bytes(), ["sign", str(file), "--operator-key", str(folder / "per.key.json")]
    assert run(line) == 1  # no terminal, and no --yes
    for answer, status in (("n", 1), ("y", 0)):
        assert file.read_bytes() == before
        capsys.readouterr()
        monkeypatch.setattr("sys.stdin", io.StringIO(answer + "\n"))
        monkeypatch.setattr("sys.stdin.isatty", lambda: True)
        assert run(line) == status
        assert '"region"' in capsys.readouterr().out
    assert run(["bulletin", "show", str(file), *trust]) == 0


def refused_at_the_question(monkeypatch, capsys, file, key):
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert run(["sign", str(file), "--operator-key", str(key)]) == 1
    return capsys.readouterr()


@pytest.mark.parametrize("saved_as", ["mail/roster.json", "roster-4.json"])
@pytest.mark.parametrize(
    "beside", ["nothing", "invented", "invented, for one signer", "with her second key", "older", "in force"]
)
def test_sign_shows_every_key_that_a_roster_changes(folder, capsys, monkeypatch, beside, saved_as):
    """Olga gives a custodian her own encryption key. She sends the roster to Per, and chooses the file beside it."""
    mail, world = (folder / saved_as).parent, the_world()
    olga, per, second = world.operator, save_keys(folder, "per-2", "operator").identity, Identity.generate()
    operators = Operator("olga", olga.public), Operator("per", per.public)
    in_force = world.next_roster(version=4, previous="0" * 64, operators=operators, operator_threshold=2)
    first, *others = in_force.custodians
    hers = replace(in_force, custodians=(replace(first, hpke=RecipientKey.generate().public), *others))
    if beside == "invented, for one signer":
        hers = replace(hers, operator_threshold=1)
    if beside == "with her second key":
        hers = replace(hers, operators=(*operators, Operator("quinn", second.public)))
    before, signers = {
        "invented": (hers, [olga]),
        "invented, for one signer": (hers, [olga]),
        "with her second key": (hers, [olga, second]),
        "older": (replace(hers, version=3), [olga, per]),
    }.get(beside, (in_force, [olga, per]))
    mail.mkdir(exist_ok=True)
    if beside != "nothing":
        (folder / saved_as).write_bytes(sign_roster(before, signers))
    (mail / "next.json").write_bytes(sign_roster(replace(hers, version=5, previous=before.digest), [olga]))
    shown = refused_at_the_question(monkeypatch, capsys, mail / "next.json", folder / "per-2.key.json")
    assert f"+ encryption key of {first.id}" in shown.out
    assert "Changes since" not in shown.out
    assert "the changes are not shown" in shown.err
    assert run(["roster", "show", str(mail / "next.json")]) == 0
    assert "Changes since" not in capsys.readouterr().out


def test_sign_compares_with_the_signers_own_copy(folder, capsys, monkeypatch):
    world, mail = the_world(), folder / "mail"
    mail.mkdir()
    (folder / "roster.json").write_bytes(sign_roster(world.roster, [world.operator]))
    following = world.next_roster(log_url="https://other.example")
    (mail / "next.json").write_bytes(sign_roster(following, [world.operator]))
    save_keys(folder, "per-2", "operator")
    shown = refused_at_the_question(monkeypatch, capsys, mail / "next.json", folder / "per-2.key.json")
    assert "+ ledger URL: https://other.example" in shown.out.partition("Changes since")[2].partition("All that")[0]


@pytest.mark.parametrize("last_moment", [0, 4102444800])
def test_a_cosigner_sees_until_when_a_change_can_enter_the_ledger(folder, capsys, monkeypatch, last_moment):
    """The ledger ignores the end date of a transfer. Its author could make one for ever that seems to end today."""
    world, now = the_world(), int(time.time())
    body = write_members(OwnerTransfer("alice", Identity.generate().public, "bob", "b" * 64, by_operators=True))
    place = {"cluster_id": "c" * 64, "last_moment": last_moment}
    change = Bulletin("demo", "transfer", 1, now, now + 3600, body, **place)
    (folder / "order.json").write_bytes(sign_bulletin(change, [world.operator]))
    save_keys(folder, "per-2", "operator")
    shown = refused_at_the_question(monkeypatch, capsys, folder / "order.json", folder / "per-2.key.json").out
    assert ("until 2100-01-01" if last_moment else "at any time") in shown
    assert utc(change.expires_at) not in shown
    policy = Document.peek(sign_bulletin(replace(change, kind="inventory", body={}), ()))
    assert ("2100-01-01" in "".join(differences(None, policy))) == bool(last_moment)


@pytest.mark.parametrize(
    "line",
    [
        "one.json",  # without a board
        "one.json --out two.json",
        "absent.json",
        "absent.json --operator-key per.key.json",
        "one.json one.json --operator-key per.key.json",
        "one.json --operator-key per.key.json --refuse no",
        f"{'a' * 64} --operator-key per.key.json",
    ],
)
def test_sign_does_not_guess_what_was_meant(folder, monkeypatch, line):
    monkeypatch.chdir(folder)
    assert run(["bulletin", *sign(folder, "inventory")]) == 0
    signed = (folder / "one.json").read_bytes()
    (folder / ("a" * 64)).write_bytes(signed)
    assert run(["sign", *line.split(), "--profile", str(folder / "profile.toml")]) == 2
    assert (folder / "one.json").read_bytes() == (folder / ("a" * 64)).read_bytes() == signed
