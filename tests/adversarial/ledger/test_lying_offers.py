"""One lying custodian cannot use an honest coordinator to keep owners and operators from their changes."""

import asyncio
import json
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.api import changes as api
from keyquorum_coordinator.ledger import contents as stored
from keyquorum_coordinator.ledger.restoring.rejected_rosters import repeat_rejected_rosters
from keyquorum_coordinator.sharing import delegation_expiries
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.changes.rules import ledger_entry_of, name_of
from keyquorum_core.changes.statement import Question, TopicState
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import sign_roster
from keyquorum_protos.v1 import changes_pb2 as pb
from keyquorum_protos.v1 import ledger_copies_pb2 as copies
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.guard import AuthenticatedPeer
from keyquorum_runtime.tls.connections import MAX_MESSAGE
from tests.support.bed.clock import Clock
from tests.support.custodian import new_roster
from tests.support.logs.lying_offers import QUOTA, scene

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def test_offers_in_an_owners_name_do_not_use_up_its_quota(scene):
    scene.offers = [scene.withdrawal().ljust(QUOTA - 1)]
    asyncio.run(scene.changes.take_offers())
    asyncio.run(scene.changes.append(scene.withdrawal()))
    assert len(scene.leaves) == 2


@pytest.mark.parametrize("way", ["enter", "settle"])
async def test_a_change_waits_until_the_roster_is_in_the_ledger(scene, way):
    """Before its roster, a change would be void for ever."""
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(getattr(scene.changes, way)(scene.withdrawal()), 0.5)
    assert scene.leaves == []


@pytest.mark.quick
async def test_a_document_waits_for_a_roster_that_only_custodians_can_offer(scene):
    """After operators have left, the coordinator's copy lacks their signatures. So does the copy of a liar."""
    document = Bulletin("demo", "policy", 1, 1, 2, {}, cluster_id=scene.roster.cluster_id)
    old, new = (sign_bulletin(replace(document, version=n), [scene.committee.operator.identity]) for n in (1, 2))
    for each in (scene.first, old):
        await scene.changes.append(each)
    scene.changes.rosters_entered.set()
    await scene.changes.enter(sign_roster(scene.roster, [Identity.generate()]))
    await scene.changes.enter(old)  # it has its place already

    with pytest.raises(UnavailableError, match=f"the ledger lacks roster {scene.roster.version}"):
        await scene.changes.enter(new)
    scene.offers = [scene.committee.roster_envelope]
    await scene.changes.take_offers()
    await scene.changes.enter(new)
    entered = [ledger_entry_of(each, scene.clock()).to_bytes() for each in (*scene.offers, new)]
    assert scene.leaves[-2:] == entered
    assert scene.leaves.count(entered[1]) == 1


def test_a_custodians_offers_have_a_quota(scene):
    body = {"filler": "x" * (QUOTA // 4)}
    made = (Bulletin("demo", "any", n, 1, 2, body, cluster_id=scene.roster.cluster_id) for n in range(1, 6))
    scene.offers = [sign_bulletin(each, []) for each in made]
    asyncio.run(scene.changes.take_offers())
    assert len(scene.leaves) == 2


async def test_the_predecessors_of_offered_rosters_count_for_the_quota(scene):
    fillers = [scene.withdrawal().ljust(QUOTA // 3) for _ in range(6)]
    for each in fillers:
        scene.Read = AsyncMock(return_value=copies.ReadResponse(content=each))
        invented = replace(scene.roster, version=9, previous=name_of(each).digest)
        scene.offers = [sign_roster(invented, [scene.committee.operator.identity])]
        await scene.changes.take_offers()
    kept = [each for each in fillers if await scene.contents.stored(name_of(each).digest)]
    assert (len(kept), scene.leaves) == (3, [])


def test_clients_never_get_an_offered_roster_with_false_signatures(scene, monkeypatch):
    monkeypatch.setattr(stored, "_DAILY", 100 * QUOTA)
    real = scene.committee.roster_envelope
    scene.offers = [scene.first, real, json.dumps({**json.loads(real), "signatures": []}).encode().ljust(2 * len(real))]
    asyncio.run(scene.changes.take_offers())
    assert asyncio.run(scene.contents.rosters(scene.roster.version - 1)) == {scene.roster.digest: real}


async def report_false_copies(scene, count):
    """Store what a liar can report for a new log, with the true copy in the middle. Returns their size."""
    real = scene.committee.roster_envelope
    unsigned = json.dumps({**json.loads(real), "signatures": []}).encode()
    false = [unsigned.ljust(4 * len(real) + number) for number in range(count)]
    for each in (scene.first, unsigned, *false[::2], real, *false[1::2]):
        await scene.contents.keep(each, limited=False)
    return sum(map(len, false))


async def test_clients_never_get_a_reported_roster_with_false_signatures(scene):
    await report_false_copies(scene, 2)
    found = await scene.contents.rosters(scene.roster.version - 1)
    assert found == {scene.roster.digest: scene.committee.roster_envelope}


@pytest.mark.parametrize("coordinator_is_behind", [False, True])
async def test_clients_get_neither_invented_rosters_nor_padded_copies(scene, coordinator_is_behind):
    committee, real = scene.committee, {scene.roster.digest: scene.committee.roster_envelope}
    for _ in range(2):
        new_roster(committee)
        real[committee.roster.digest] = committee.roster_envelope
    if not coordinator_is_behind:
        scene.fanout.roster = committee.roster
    # The second of each pair follows the first with valid signatures, as it would with the liar's own operators.
    invented = []
    for previous in ("ab" * 32, committee.roster.digest):
        root = replace(committee.roster, version=committee.roster.version + 1, previous=previous)
        after = replace(root, version=root.version + 1, previous=root.digest)
        unsigned = {**json.loads(sign_roster(root, [committee.operator.identity])), "signatures": []}
        invented += [json.dumps(unsigned).encode(), sign_roster(after, [committee.operator.identity])]
    for each in (scene.first, *invented, *(each.ljust(2 * len(each)) for each in real.values()), *real.values()):
        await scene.contents.keep(each, limited=False)
    assert await scene.contents.rosters(scene.roster.version - 1) == real
    assert list(await scene.contents.rosters(committee.roster.version - 1)) == [committee.roster.digest]


async def test_false_copies_of_a_roster_neither_fill_the_memory_nor_push_out_the_true_one(scene):
    size = await report_false_copies(scene, 200)
    sequencer = AsyncMock(**{"find.return_value": None})
    tracemalloc.start()
    try:
        assert await repeat_rejected_rosters(sequencer, scene.contents, scene.roster, 1)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < size / 2
    entered = [call.args[0] for call in sequencer.append.call_args_list]
    assert entered == [ledger_entry_of(each, 1).to_bytes() for each in (scene.first, scene.committee.roster_envelope)]


def test_a_huge_statement_does_not_make_the_answer_too_large_to_send(scene):
    scene.statement = bytes(MAX_MESSAGE - 16)
    answer = asyncio.run(scene.changes.ask(Question("ab" * 16)))
    size, problems = answer.ByteSize(), dict(answer.problems)
    del answer  # a failure would print it
    assert (size < 1000, problems) == (True, {"liar": "its statement is too large"})


def test_a_worker_cannot_ask_about_owners_in_an_outlook(scene, monkeypatch):
    """Only the answers to other questions lose their lists of owners: see promises/test_real_epochs.py."""
    monkeypatch.setattr(api, "peer_of", lambda _: AuthenticatedPeer("demo", "worker", "gpu-1"))
    service = api.ChangesService(scene.changes, scene.fanout, scene.database, scene.clock, AsyncMock())
    request = pb.StateRequest(question=question_message(Question("ab" * 16, owner="hospital", outlook=True)))
    with pytest.raises(api.RefusedError, match="workers may not ask"):
        asyncio.run(service.State(request, None))


def test_only_what_a_quorum_names_is_fetched(scene, monkeypatch):
    real, tag = scene.withdrawal(), "cd" * 32
    digest, (liar, *honest) = name_of(real).digest, scene.committee.ids
    asyncio.run(scene.contents.keep(real))
    named = {liar: "ef" * 32} | dict.fromkeys(honest, digest)
    valid = {name: SimpleNamespace(topics=[TopicState(tag, each)]) for name, each in named.items()}
    monkeypatch.setattr(scene.changes, "verified", lambda *_: SimpleNamespace(valid=valid))
    monkeypatch.setattr(api, "peer_of", lambda _: AuthenticatedPeer("demo", "owner", "hospital"))
    service = api.ChangesService(scene.changes, scene.fanout, scene.database, scene.clock, AsyncMock())
    request = pb.StateRequest(question=question_message(Question("ab" * 16, (tag,))), contents=True)
    assert (dict(asyncio.run(service.State(request, None)).contents), scene.fetched) == ({digest: real}, [])


class _UnknownTeams:
    """The custodians know none of the teams about which the coordinator has ``asked``."""

    def __init__(self):
        self.asked = []

    async def of(self, team):
        self.asked.append(team)


async def test_invented_teams_cause_only_so_many_questions_an_hour(scene, monkeypatch):
    monkeypatch.setattr(delegation_expiries, "_UNPROVEN_AT_MOST", 4)
    monkeypatch.setattr(delegation_expiries, "_WAIT_SECONDS", None)
    signer, invented = Identity.generate(), {f"team-{number}" for number in range(8)}

    def list_of(team):
        body = Delegations(owner=team, identity=signer.public, delegations=()).body()
        made = Bulletin("demo", Delegations.KIND, 1, 1, 2, body, cluster_id=scene.roster.cluster_id)
        return sign_bulletin(made, [signer])

    for team in invented:
        await scene.contents.keep_offered(list_of(team), "liar")
    await scene.contents.keep(list_of("hospital"))
    teams, clock = _UnknownTeams(), Clock()
    ends = delegation_expiries.DelegationExpiries(teams, scene.database, clock)
    for hour in (1, 2):
        clock.now = scene.clock() + hour * 3601
        for _status in range(3):
            await ends.ends()
        assert len(teams.asked) == hour * (1 + 4)
    assert set(teams.asked) == {"hospital", *invented}


async def test_a_slow_liar_delays_only_the_first_lost_content(scene, monkeypatch):
    lost = {name_of(each).digest: each for each in (scene.withdrawal() for _ in range(3))}
    honest = Mock(Read=AsyncMock(side_effect=lambda request, **_: copies.ReadResponse(content=lost[request.content])))
    scene.fanout.links["honest"] = SimpleNamespace(connected=True, ledger_copies=honest)
    monkeypatch.setattr(stored, "time", SimpleNamespace(monotonic=lambda: 5 * len(scene.fetched)))
    assert {digest: (await scene.contents.find(digest)).content for digest in lost} == lost
    assert len(scene.fetched) == 1
