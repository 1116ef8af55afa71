"""A client learns the present roster from the custodians of its own, and from nobody else."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cli import run
from keyquorum.cluster.changes import Changes
from keyquorum.cluster.profile import load_profile
from keyquorum.cluster.session import Session
from keyquorum.jobs import methods
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_runtime.rpc.changes import read_question
from tests.support.custodian import build_committee
from tests.support.scenes.changes import let_ledger_decide, signed_statements
from tests.support.scenes.transitions import next_roster, vouch


class Coordinator:
    """A connection that carries the statements of the custodians in ``names``, and offers ``rosters``."""

    channel = SimpleNamespace(unary_unary=lambda *_, **__: None)

    def __init__(self, committee, rosters, names=None):
        self.committee, self.names, self.clock = committee, names, committee.clock
        self.rosters = {peek_roster(each).digest: each for each in rosters}

    async def unary(self, method, request):
        if request.rosters_after:
            return pb.StateResponse(contents=self.rosters)
        question = read_question(request.question)
        return pb.StateResponse(statements=signed_statements(self.committee, question, self.names))


@pytest.fixture
def changed(tmp_path):
    """A committee, a profile from two rosters ago, and these two rosters."""
    committee = build_committee(tmp_path)
    let_ledger_decide(committee)
    (tmp_path / "pinned.json").write_bytes(committee.roster_envelope)
    (tmp_path / "coordinator-key.pem").chmod(0o600)
    (tmp_path / "profile.toml").write_text(
        'cluster = "demo"\ncoordinator = "127.0.0.1:1"\ncoordinator_name = "main"\nroster = "pinned.json"\n'
        f'roster_sha256 = "{committee.roster.digest}"\noperators = "operators.json"\nstate_dir = "state"\n[owner]\n'
        'name = "alice"\nkey = "-"\ntls_certificate = "coordinator-cert.pem"\ntls_key = "coordinator-key.pem"\n'
    )
    profile, rosters = load_profile(tmp_path / "profile.toml"), []
    for change in ({"add": ("se-1", "SE")}, {}):
        next_roster(committee, **change)
        vouch(committee)
        rosters.append(committee.roster_envelope)
    yield committee, profile, rosters
    committee.close()


async def test_a_running_client_and_its_file_follow_a_quorum(changed):
    committee, profile, rosters = changed
    old = profile.roster
    reading = await Changes(Coordinator(committee, rosters), profile).ask([ROSTER])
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
    reading = await Changes(Coordinator(committee, rosters, ["ch-1", "se-1"]), profile).ask([ROSTER])
    assert profile.roster == old
    assert reading.statements.problems["ch-1"] == "it uses another roster"


async def test_another_successor_with_valid_signatures_is_not_pinned(changed):
    committee, profile, rosters = changed
    old, false = profile.roster, replace(committee.roster, quorum={"at_least": 3})
    offered = Coordinator(committee, rosters)
    offered.rosters[committee.roster.digest] = sign_roster(false, [committee.operator.identity])
    with pytest.raises(KeyquorumError) as caught:
        await Changes(offered, profile).ask([ROSTER])
    assert caught.value.reason is Reason.ROSTER
    assert profile.roster == old
