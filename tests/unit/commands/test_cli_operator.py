"""Tests ``keyquorum operator``: making, signing in turn and showing documents. It signs nothing unreadable."""

from __future__ import annotations

import io
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keyquorum.admin.operators.bulletins import KINDS, kind_named
from keyquorum.admin.operators.rosters import operators_file
from keyquorum.cli import run
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import Operator, sign_roster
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
    status = run(["operator", *arguments, "--json"])
    return status, json.loads(capsys.readouterr().out)


def sign(folder: Path, kind: str, by: str = "olga", out: str = "one.json") -> list[str]:
    key, target = str(folder / f"{by}.key.json"), str(folder / out)
    return ["sign", kind, str(folder / f"{kind}.yaml"), "--cluster", "demo", "--version", "4", "--operator-key", key,
            "--out", target]  # fmt: skip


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
    assert call(capsys, "cosign", one, "--operator-key", str(folder / "per.key.json"), "--out", both)[0] == 0
    status, shown = call(capsys, "show", both, *trust)
    assert (status, shown["signed_by"], shown["verified"]) == (0, ["olga", "per"], True)
    assert shown["body"] == json.loads((folder / f"{kind}.yaml").read_text())
    assert run(["operator", "show", both, *trust]) == 0
    assert "olga, per" in capsys.readouterr().out
    status, error = call(capsys, "show", both, *trust[:3], "prod")
    assert (status, error["error"]["reason"]) == (1, "BULLETIN")
    assert run(["operator", "show", both, *trust[:2]]) == 2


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
    assert call(capsys, "cosign", one, "--operator-key", str(folder / "per.key.json"), "--out", both)[0] == 0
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
    assert run(["bulletin", "create", *sign(folder, "inventory")[1:]]) == 0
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


@pytest.mark.parametrize("beside", ["nothing", "invented", "invented, for one signer", "older", "in force"])
def test_sign_shows_every_key_that_a_roster_changes(folder, capsys, monkeypatch, beside):
    """Olga gives a custodian her own encryption key. She sends the roster to Per, and chooses the file beside it."""
    mail, world = folder / "mail", the_world()
    olga, per = world.operator, save_keys(folder, "per-2", "operator").identity
    operators = Operator("olga", olga.public), Operator("per", per.public)
    in_force = replace(world.roster, version=4, previous="0" * 64, operators=operators, operator_threshold=2)
    first, *others = in_force.custodians
    hers = replace(in_force, custodians=(replace(first, hpke=RecipientKey.generate().public), *others))
    before, signers = {
        "invented": (hers, [olga]),
        "invented, for one signer": (replace(hers, operator_threshold=1), [olga]),
        "older": (replace(hers, version=3), [olga, per]),
    }.get(beside, (in_force, [olga, per]))
    mail.mkdir()
    if beside != "nothing":
        (mail / "roster.json").write_bytes(sign_roster(before, signers))
    (mail / "next.json").write_bytes(sign_roster(replace(hers, version=5, previous=before.digest), [olga]))
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert run(["sign", str(mail / "next.json"), "--operator-key", str(folder / "per-2.key.json")]) == 1
    shown = capsys.readouterr()
    assert f"+ encryption key of {first.id}" in shown.out
    assert ("All that you would sign" in shown.out) == (beside != "in force")
    assert ("the changes are not shown" in shown.err) == (beside in ("nothing", "invented", "older"))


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
    assert run(["operator", *sign(folder, "inventory")]) == 0
    signed = (folder / "one.json").read_bytes()
    (folder / ("a" * 64)).write_bytes(signed)
    assert run(["sign", *line.split(), "--profile", str(folder / "profile.toml")]) == 2
    assert (folder / "one.json").read_bytes() == (folder / ("a" * 64)).read_bytes() == signed
