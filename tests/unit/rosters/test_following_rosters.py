"""Tests ``keyquorum roster follow`` and ``merge``, which move a profile to a later roster, even with new operators."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keyquorum.cli import run
from keyquorum.cluster.profile import follow_profile, load_profile
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import Roster, open_roster, parse_operators, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from tests.support.client_world import the_world

WORLD = the_world()
PER = Identity.generate()
NOW = int(time.time())


def next_roster(current: Roster = WORLD.roster, **changes: Any) -> Roster:
    """``per`` in the place of ``oscar``."""
    members = {"version": current.version + 1, "previous": current.digest, "operators": (Operator("per", PER.public),)}
    return replace(current, first_roster=current.cluster_id, **{**members, **changes})  # type: ignore[arg-type]


@pytest.fixture
def profile(tmp_path: Path) -> Path:
    return WORLD.write_profile(tmp_path, "127.0.0.1:7443")


def custodians() -> list[Identity]:
    return [each.identity for each in WORLD.custodians.values()]


def call(capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, dict[str, Any]]:
    status = run([*map(str, arguments), "--json"])
    return status, json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("signers", [[WORLD.operator, PER], [PER, *custodians()]], ids=["operators", "custodians"])
def test_a_profile_that_followed_pins_the_new_operators(profile: Path, signers: list[Identity]) -> None:
    following = next_roster()
    assert follow_profile(profile, [sign_roster(following, signers)]) == following
    loaded = load_profile(profile)
    assert loaded.roster == following
    assert loaded.roster_of(WORLD.roster.digest) == WORLD.roster  # for keys made under it
    third = next_roster(following, expires_at=following.expires_at + 1)
    assert follow_profile(profile, [sign_roster(third, [PER])]) == third
    assert load_profile(profile).roster == third


def test_a_profile_whose_roster_expired_can_follow_and_do_nothing_else(profile: Path) -> None:
    late = WORLD.roster.expires_at + 5
    with pytest.raises(KeyquorumError) as caught:
        load_profile(profile, now=late)
    assert caught.value.reason is Reason.EXPIRED
    following = next_roster(issued_at=late, expires_at=late + 1000)
    follow_profile(profile, [sign_roster(following, [PER, *custodians()])], now=late)
    assert load_profile(profile, now=late).roster == following


def test_too_few_custodians_change_no_profile(profile: Path) -> None:
    before = profile.read_bytes()
    with pytest.raises(KeyquorumError) as caught:
        follow_profile(profile, [sign_roster(next_roster(), [PER, *custodians()[:2]])])
    assert caught.value.reason is Reason.SIGNATURE_MISSING
    assert profile.read_bytes() == before


@pytest.mark.slow
def test_copies_are_merged_and_made_into_files_for_coordinators_and_workers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    following, old = next_roster(), tmp_path / "old.json"
    old.write_bytes(WORLD.roster_envelope)
    copies = []
    for number, identity in enumerate(custodians()):
        copies.append(tmp_path / f"copy-{number}.json")
        copies[-1].write_bytes(sign_roster(following, [PER, identity]))
    signed, roster, operators = (tmp_path / name for name in ("signed.json", "roster.json", "operators.json"))
    assert call(capsys, "roster", "merge", *copies, "--out", signed)[1]["sha256"] == following.digest
    status, error = call(capsys, "roster", "follow", copies[0], "--from", old, "--out", roster)
    assert (status, error["error"]["reason"]) == (1, "SIGNATURE_MISSING")
    assert not roster.exists()
    status, found = call(
        capsys, "roster", "follow", signed, "--from", old, "--out", roster, "--operators-out", operators
    )
    assert (status, found["signed_by"]) == (0, ["per"])
    pinned, threshold = parse_operators(operators.read_bytes())
    assert open_roster(roster.read_bytes(), pinned, threshold, NOW) == following
    assert run(["roster", "follow", str(signed), "--out", str(roster)]) == 2
