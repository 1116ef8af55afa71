"""A client learns the present roster from the custodians of its own, and from nobody else."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cli import run
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.profile import load_profile
from keyquorum.cluster.session import Session
from keyquorum.jobs import methods
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import sign_roster
from tests.support.logs.lying_answers import Coordinator, changed

__all__ = ["changed"]
pytestmark = pytest.mark.slow


async def test_a_running_client_and_its_file_follow_a_quorum(changed):
    committee, profile, rosters = changed
    old = profile.roster
    reading = await ClusterChanges(Coordinator(committee, rosters), profile).ask([ROSTER])
    assert set(reading.statements.current) == set(committee.ids)
    assert profile.roster == load_profile(profile.path).roster == committee.roster
    assert profile.roster_of(old.digest) == old
    assert profile.quorum == committee.quorum
    files = [committee.folder / f"given-{number}.json" for number in (0, 1)]
    for file, envelope in zip(files, rosters, strict=True):
        file.write_bytes(envelope)
    # A script that follows by hand still works, but cannot go back.
    assert run(["roster", "follow", *map(str, files), "--profile", str(profile.path)]) == 0
    assert run(["roster", "follow", str(files[0]), "--profile", str(profile.path)]) == 1


async def test_a_courier_follows_the_roster_before_it_fetches_a_packed_result(changed, monkeypatch):
    committee, profile, rosters = changed
    courier, used = AsyncMock(_session=Session(profile)), []
    courier._session.connection = lambda _: Coordinator(committee, rosters)
    manifest = SimpleNamespace(binding=lambda: SimpleNamespace(key_id="key-1"))
    monkeypatch.setattr(methods, "peek_request", lambda _: manifest)
    monkeypatch.setattr(methods.packed, "fetch_packed", AsyncMock(side_effect=lambda *_: used.append(profile.roster)))
    await methods.JobMethods.fetch_packed(courier, "a" * 26, "result.kqr")
    assert used == [committee.roster]


async def test_one_custodian_moves_no_client_and_its_statement_does_not_count(changed):
    committee, profile, rosters = changed
    old = profile.roster
    reading = await ClusterChanges(Coordinator(committee, rosters, ["ch-1", "se-1"]), profile).ask([ROSTER])
    assert profile.roster == old
    assert reading.statements.problems["ch-1"] == "it uses another roster"


async def test_another_successor_with_valid_signatures_is_not_pinned(changed):
    committee, profile, rosters = changed
    old, false = profile.roster, replace(committee.roster, quorum={"at_least": 3})
    offered = Coordinator(committee, rosters)
    offered.rosters[committee.roster.digest] = sign_roster(false, [committee.operator.identity])
    with pytest.raises(KeyquorumError) as caught:
        await ClusterChanges(offered, profile).ask([ROSTER])
    assert caught.value.reason is Reason.ROSTER
    assert profile.roster == old
