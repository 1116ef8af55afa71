"""Late writes damage no data set, and open streams end with their delegation."""

import asyncio
import hashlib
import threading
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.api.acting import Acting
from keyquorum_coordinator.sharing import delegates
from keyquorum_coordinator.storage.objects import Objects
from keyquorum_core.changes.delegations import ACTIONS, RESULTS, Delegation
from keyquorum_core.datasets.body import body_digest
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.workloads import WORKLOAD
from keyquorum_protos.v1 import coordinator_pb2 as jobs
from keyquorum_protos.v1 import data_store_pb2 as pb
from keyquorum_protos.v1.data_store_pb2_grpc import DataStoreStub
from keyquorum_runtime.rpc import guard
from keyquorum_runtime.rpc.sending import answer_to
from tests.integration import conftest as served
from tests.support.rights.uploads import BLOCK, FALSE, FOR_ALICE, HEADER, NAME, REAL, push, store
from tests.support.scenes.coordinator import refusal, submit

__all__ = ["store"]
pytestmark = pytest.mark.slow

committee, running, owner, alice = served.committee, served.running, served.owner, served.alice


def pieces(index, data):
    digest = bytes.fromhex(body_digest([data])) if index else hashlib.sha256(data).digest()
    block = pb.BlockName(data_set=HEADER.digest, index=index, digest=digest)
    return [pb.BlockPiece(block=block), pb.BlockPiece(data=data)]


@pytest.mark.parametrize(("slow", "index"), [("put", 0), ("delete", 0), ("put", 1)])
async def test_a_write_that_is_stored_during_complete_damages_nothing(store, monkeypatch, slow, index):
    await store.Write(pieces(0, REAL))
    step, reached, completed = getattr(Objects, slow), threading.Event(), threading.Event()

    def delayed(objects, paths, *content):
        is_block = f"data/{HEADER.digest}/" in str(paths)  # the coordinator also writes records in the background
        if is_block and not reached.is_set():
            reached.set()
            completed.wait(10)
        step(objects, paths, *content)

    monkeypatch.setattr(Objects, slow, delayed)
    late = store.Write(pieces(index, FALSE[:32] if index else FALSE))
    assert await asyncio.to_thread(reached.wait, 10)
    await push(store)
    await store.Complete(NAME)
    before = await store.ListBlocks(NAME)
    completed.set()
    await late.code()
    assert await store.ListBlocks(NAME) == before
    assert [each.data async for each in store.Read(BLOCK)] == [REAL]


@pytest.fixture
def team(running, monkeypatch):
    """Alice's list, in place of the custodians' statements about it and about lost history."""
    end = int(time.time()) + 3600
    bob = Delegation(name="bob", actions=tuple(sorted(ACTIONS)), not_after=end, nonce="0" * 32, fingerprint="b" * 64)
    listed = SimpleNamespace(owner="alice", identity=HEADER.signer, delegations=[bob])

    async def of(name, doubted=False):
        return listed

    teams = running.server.revocations.teams
    monkeypatch.setattr(teams, "of", of)
    monkeypatch.setattr(teams, "require_after_loss", AsyncMock(spec=teams.require_after_loss))
    monkeypatch.setattr(guard, "_RECHECK_SECONDS", 0.05)
    return listed


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"name": "carol"}, Reason.DELEGATION),
        ({"not_after": 1}, Reason.EXPIRED),
        ({"names": ("other",)}, Reason.UNAVAILABLE),
    ],
    ids=["removed", "ended", "narrowed"],
)
async def test_an_open_write_ends_with_its_delegation(running, store, team, monkeypatch, change, expected):
    admitted, rights = asyncio.Event(), guard._rights
    monkeypatch.setattr(guard, "_rights", lambda peer: admitted.set() or rights(peer))
    held = DataStoreStub(running.caller("owner", "bob").channel).Write(metadata=FOR_ALICE)
    for piece in pieces(0, FALSE):
        await held.write(piece)
    await asyncio.wait_for(admitted.wait(), 30)
    team.delegations = [replace(team.delegations[0], **change)]
    await asyncio.sleep(0.1)
    await held.done_writing()
    assert (await refusal(answer_to(held))).reason is expected
    assert not (await store.ListBlocks(NAME)).blocks


@pytest.mark.parametrize("renewed", [False, True])
async def test_an_open_watch_lasts_as_long_as_its_delegation(running, owner, alice, team, renewed):
    job, (bob,) = await submit(alice, owner), team.delegations
    held = running.caller("owner", "bob").jobs.Watch(jobs.WatchRequest(job_id=job), metadata=FOR_ALICE)
    await held.read()
    team.delegations = [replace(bob, not_after=bob.not_after + 1, nonce="1" * 32)] if renewed else []
    await asyncio.sleep(0.1)
    await alice.jobs.Cancel(jobs.CancelJobRequest(job_id=job))
    if renewed:
        assert await held.read()
    else:
        assert (await refusal(held.read())).reason is Reason.DELEGATION


async def test_only_an_open_call_outlasts_a_workloads_token(running, team, monkeypatch):
    ci = replace(team.delegations[0], actions=(RESULTS,), fingerprint="", issuer="ci", claims={"sub": "repo:a/b"})
    team.delegations, known = [ci], running.server.revocations
    monkeypatch.setattr(delegates, "_dates_of", lambda certificate: (0, 1))
    listed = delegates.DelegateAccess(
        known.teams, running.config, running.server.trust, known.check_standing, time.time
    )
    call = (
        guard.AuthenticatedPeer("demo", WORKLOAD, delegates._tls_name("alice", ci)),
        "alice",
        "/keyquorum.v1.Jobs/Watch",
    )
    assert (
        await Acting(known.name_holders, listed, running.server.catching_up.admit)(*call, is_open=True)
    ).delegation == ci
    with pytest.raises(RefusedError, match="token has expired"):
        await Acting(known.name_holders, listed, running.server.catching_up.admit)(*call)


async def test_a_watch_can_be_repeated_if_no_quorum_confirms_its_delegation(running, owner, alice, team, monkeypatch):
    job = await submit(alice, owner)
    held = running.caller("owner", "bob").jobs.Watch(jobs.WatchRequest(job_id=job), metadata=FOR_ALICE)
    await held.read()
    silent = AsyncMock(side_effect=UnavailableError(Reason.NO_QUORUM, "no quorum"))
    monkeypatch.setattr(delegates.DelegateAccess, "acting", silent)
    await asyncio.sleep(0.1)
    await alice.jobs.Cancel(jobs.CancelJobRequest(job_id=job))
    assert (await refusal(held.read())).retry_after == 1


@pytest.mark.quick
@pytest.mark.parametrize(("takes", "expected"), [(0, list(range(1, 61))), (5, [1, 36])])
async def test_a_slow_check_of_a_stream_is_repeated_less_often(monkeypatch, takes, expected):
    peer, clock, checks = guard.AuthenticatedPeer("demo", "owner", "bob"), Mock(), []
    clock.monotonic.return_value = 0

    async def acting(*_, **__):
        checks.append(clock.monotonic())
        clock.monotonic.return_value += takes
        return peer

    monkeypatch.setattr(guard, "time", clock)
    for name in ("_certified", "peer_of"):
        monkeypatch.setattr(guard, name, lambda context: peer)
    check = guard.RpcGuard._repeated_check(Mock(_acting=acting), "Watch", Mock(invocation_metadata=tuple))
    while clock.monotonic() < 60:
        clock.monotonic.return_value += 1
        await check()
    assert checks == expected
