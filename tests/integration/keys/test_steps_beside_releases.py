"""Tests that a custodian still serves releases, health checks and its admin while it computes a ceremony step.

It runs one step at a time per key, and stores nothing from a step that its caller abandoned. Nothing depends on timing:
either the step is paused until everything else is answered, or answers are counted before the step ends.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from benchmarks.ceremonies import LOST, SEVENTEEN, TEN_THOUSAND
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, MAX_CERTIFICATE, EpochCertificate, commitments_to
from keyquorum_core.ceremony.rebuild import GIFT_TYPE, REBUILD_REQUEST_TYPE, RebuildRequest, seal_gift
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.crypto.signing import Identity, merge, peek_payload, sign
from keyquorum_custodian.keys.epochs import HeldEpoch
from keyquorum_custodian.keys.verified_epochs import EpochCertificateFacts
from keyquorum_custodian.offload import WorkThread
from keyquorum_custodian.server.serve import CustodianServer
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_protos.v1 import custodian_pb2_grpc as rpc
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.tls import connections as tls
from tests.support.bed.committee import committee_with_key, found_committee
from tests.support.ceremonies import Make, Rebuild, leave_behind
from tests.support.custodian import Committee
from tests.support.scenes.transitions import vouch

pytestmark = pytest.mark.slow

ME = "ch-1"
KEY = "key-1"


class Held(WorkThread):
    """A work thread that pauses while ``go`` is not set. ``entered`` is set when work has arrived."""

    def __init__(self) -> None:
        super().__init__("ceremonies")
        self.entered = asyncio.Event()
        self.go = threading.Event()
        self.go.set()

    async def __call__(self, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        def when_it_may() -> Any:
            assert self.go.wait(60)
            return function(*args, **kwargs)

        self.entered.set()
        return await super().__call__(when_it_may)

    def hold(self) -> None:
        self.entered.clear()
        self.go.clear()


class Served:
    """One custodian on the network, and who calls it."""

    def __init__(self, committee: Committee, name: str, work: WorkThread) -> None:
        self.committee, self.name, self.work = committee, name, work
        self.server = CustodianServer(committee.open(name))
        self.server._beside.close()
        self.server._beside = work
        self._requests = 0

    async def start(self) -> None:
        await self.server.start()
        folder = self.committee.directory(self.name)
        operator = tls.TlsIdentity((folder / "admin-cert.pem").read_bytes(), (folder / "admin-key.pem").read_bytes())
        self.channel = self.committee.channel(self.name, self.server.address)
        self.operator = self.committee.channel(self.name, self.server.admin_address, operator)
        self.ceremonies = rpc.CeremoniesStub(self.channel)
        self.stream: Any = rpc.CustodianStub(self.channel).Release()

    async def stop(self) -> None:
        self.stream.cancel()
        await self.channel.close()
        await self.operator.close()
        await self.server.stop(0)

    async def release(self) -> None:
        self._requests += 1
        request = self.committee.owner_request()
        await self.stream.write(self.committee.message(self.name, request, f"r{self._requests}"))
        answer = await self.stream.read()
        assert (answer.request_id, answer.WhichOneof("outcome")) == (f"r{self._requests}", "share"), answer.refusal

    async def answers_everything(self) -> None:
        """A release, a health check, and its admin's question."""
        await self.release()
        health = await health_pb2_grpc.HealthStub(self.channel).Check(health_pb2.HealthCheckRequest())
        assert health.status == health_pb2.HealthCheckResponse.SERVING
        status = await rpc.CustodianAdminStub(self.operator).Status(pb.StatusRequest())
        assert status.description.custodian == self.name


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    committee = committee_with_key(tmp_path / "committee")
    found = Served(committee, ME, Held())
    await found.start()
    yield found
    await found.stop()
    committee.close()


def parts_to(make: Make, name: str) -> list[pb.SealedParts]:
    return [pb.SealedParts(**{"from": part.sender}, to=part.to, sealed=part.sealed) for part in make.parts(name)]


async def rotation_at(served: Served, step: CeremonyStep) -> tuple[Make, Callable[[], Awaitable[Any]]]:
    """Advance a rotation to a step at the served custodian. Return the rotation and a call for that step."""
    make = Make.rotate(served.committee, KEY)
    calls = served.ceremonies
    if step is CeremonyStep.PROPOSE:
        return make, lambda: calls.Propose(pb.ProposeRequest(plan=make.envelope, ceremony_keys=True))
    make.propose()
    if step is CeremonyStep.SHARE:
        keys = [make.keys[name] for name in make.present]
        return make, lambda: calls.Share(pb.ShareRequest(ceremony_id=make.id, keys=keys))
    make.share()
    if step is CeremonyStep.DELIVER:
        request = pb.DeliverRequest(ceremony_id=make.id, headers=make.headers, parts=parts_to(make, ME))
        return make, lambda: calls.Deliver(request)
    make.deliver()
    if step is CeremonyStep.CONFIRM:
        stated = [make.commitments[name] for name in make.present]
        return make, lambda: calls.Confirm(pb.ConfirmRequest(ceremony_id=make.id, commitments=stated))
    served.committee.ledger.enter(make.confirm().certificate)  # the next release brings it
    return make, lambda: calls.Activate(pb.ActivateRequest(ceremony_id=make.id, certificate=make.certificate))


async def rebuild_at(served: Served, step: CeremonyStep) -> Callable[[], Awaitable[Any]]:
    committee, calls = served.committee, served.ceremonies
    target = ME if step is CeremonyStep.RESTORE else "no-1"
    leave_behind(committee, target, KEY)
    rebuild = Rebuild(committee, KEY, 2, target).propose()
    if step is CeremonyStep.GIVE:
        return lambda: calls.Give(pb.GiveRequest(ceremony_id=rebuild.id, request=rebuild.request))
    rebuild.give()
    gifts = [
        pb.Gift(**{"from": part.sender}, statement=statement, sealed=part.sealed) for statement, part in rebuild.gifts
    ]
    request = pb.RestoreRequest(ceremony_id=rebuild.id, certificate=rebuild.certificate, gifts=gifts)
    return lambda: calls.Restore(request)


def held(served: Served) -> Held:
    assert isinstance(served.work, Held)
    return served.work


STEPS = [
    CeremonyStep.PROPOSE,
    CeremonyStep.SHARE,
    CeremonyStep.DELIVER,
    CeremonyStep.CONFIRM,
    CeremonyStep.ACTIVATE,
    CeremonyStep.GIVE,
    CeremonyStep.RESTORE,
]


@pytest.mark.parametrize("step", STEPS)
async def test_everything_else_is_answered_while_a_step_is_under_way(served: Served, step: CeremonyStep) -> None:
    if step in (CeremonyStep.GIVE, CeremonyStep.RESTORE):
        call = await rebuild_at(served, step)
    else:
        _, call = await rotation_at(served, step)
    work = held(served)
    work.hold()
    under_way = asyncio.ensure_future(call())
    await work.entered.wait()
    await served.answers_everything()
    await served.release()
    assert not under_way.done()
    work.go.set()
    await under_way
    await served.answers_everything()


async def test_the_ceremony_s_key_is_overwritten_while_the_ledger_decides(served: Served) -> None:
    make = Make.rotate(served.committee, KEY).propose()
    store, folder = served.committee.nodes[ME].keystore, served.committee.directory(ME)
    ((key,),) = store.select("SELECT sealed FROM ceremony_keys")

    def on_disk() -> bool:
        return any(key in path.read_bytes() for path in folder.glob("keystore*"))

    make.deliver()
    assert on_disk()
    await served.ceremonies.Confirm(pb.ConfirmRequest(ceremony_id=make.id, commitments=make.commitments.values()))
    async with asyncio.timeout(60):
        while on_disk():
            await served.release()


async def test_a_key_s_next_step_waits_for_the_one_under_way(served: Served) -> None:
    make, deliver = await rotation_at(served, CeremonyStep.DELIVER)
    work = held(served)
    work.hold()
    first = asyncio.ensure_future(deliver())
    await work.entered.wait()
    again = asyncio.ensure_future(deliver())
    await served.answers_everything()  # sent later and answered, so the step has got as far as it can
    cancel = asyncio.ensure_future(served.ceremonies.Cancel(pb.CancelRequest(ceremony_id=make.id, cause="enough")))
    await served.answers_everything()
    assert not cancel.done()
    assert not again.done()
    work.go.set()
    assert (await first).commitments == (await again).commitments
    assert (await cancel).was == "delivered"
    row = served.committee.nodes[ME].keystore.ceremony(make.id)
    assert row is not None
    assert (row.state, row.cancelled_from) == (CeremonyState.CANCELLED, CeremonyState.DELIVERED)


async def test_another_key_s_step_does_not_wait(served: Served) -> None:
    """It does not wait for the other key's step to finish. Only its computation queues, in the single work thread."""
    other = Make(served.committee, served.committee.plan("key-2"))
    _, deliver = await rotation_at(served, CeremonyStep.DELIVER)
    work = held(served)
    work.hold()
    first = asyncio.ensure_future(deliver())
    await work.entered.wait()
    assert (await served.ceremonies.Cancel(pb.CancelRequest(ceremony_id=other.id))).was == "unknown"
    work.entered.clear()
    second = asyncio.ensure_future(
        served.ceremonies.Propose(pb.ProposeRequest(plan=other.envelope, ceremony_keys=True))
    )
    await work.entered.wait()
    work.go.set()
    await asyncio.gather(first, second)


async def test_nothing_is_stored_of_a_step_that_its_caller_gave_up_on(served: Served) -> None:
    make, deliver = await rotation_at(served, CeremonyStep.DELIVER)
    work = held(served)
    store = served.committee.nodes[ME].keystore
    work.hold()
    call: Any = deliver()
    await work.entered.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await served.answers_everything()
    work.go.set()
    await work(int)  # what was begun is through
    row = store.ceremony(make.id)
    assert row is not None
    assert (row.state, store.answer(make.id, CeremonyStep.DELIVER)) == (CeremonyState.SHARED, None)
    assert store.seeds(row) == {}
    answer = await deliver()
    make.commitments[ME] = answer.commitments
    make.activate()


async def test_releases_are_answered_while_ten_thousand_seeds_are_rebuilt(tmp_path: Path) -> None:
    committee = found_committee(tmp_path / "committee", SEVENTEEN, TEN_THOUSAND)
    try:
        await _rebuild_ten_thousand(committee)
    finally:
        committee.close()


async def _rebuild_ten_thousand(committee: Committee) -> None:
    identities = {name: committee.open(name, shown=False).keystore.identity() for name in committee.ids}
    committee.close()
    made, certificate, seeds = _made_elsewhere(committee, identities)
    for change in (*committee.founding, certificate):
        committee.ledger.enter(change)
    node = committee.open(LOST, shown=False)
    assert not vouch(committee, [LOST], keys=[name for name in committee.ids if name != LOST])
    for name in set(committee.ids) - set(committee.ids[3:6]):  # those three are a quorum; a checkpoint has room for few
        del committee.ledger.witnesses[name]
    quorum, small = committee.quorum, committee.plan("key-1")
    assert len(quorum.indices_of(LOST)) == 10_000
    # An epoch to release from. What a release costs is not the question here: it has one seed.
    first = quorum.indices_of(LOST)[0]
    certified = EpochCertificate(small, (bytes(32),) * quorum.seed_count)
    node.epochs.add(HeldEpoch(EpochCertificateFacts.of(certified, [first]), {first: os.urandom(32)}), int(node.clock()))
    repair = committee.plan(
        "key-2", kind=CeremonyKind.REPAIR, certificate=made.digest, target=LOST, policy=made.plan.policy
    )
    served = Served(committee, LOST, WorkThread("ceremonies"))
    await served.start()
    proposal = pb.ProposeRequest(plan=committee.sign_plan(repair), certificate=certificate, ceremony_keys=True)
    proposed = await served.ceremonies.Propose(proposal)
    to = RebuildRequest.parse(peek_payload(proposed.statement, REBUILD_REQUEST_TYPE, "request")).hpke
    gifts = []
    for name in quorum.ids:
        if name != LOST:
            mine = {index: seeds[index] for index in quorum.indices_of(name)}
            gift, sealed = seal_gift(repair, name, mine, to)
            statement = sign(identities[name], GIFT_TYPE, gift.to_payload())
            gifts.append(pb.Gift(**{"from": name}, statement=statement, sealed=sealed))
    try:
        await served.release()
        request = pb.RestoreRequest(ceremony_id=repair.ceremony_id, certificate=certificate, gifts=gifts)
        restoring = asyncio.ensure_future(served.ceremonies.Restore(request))
        answered = 0
        while not restoring.done():
            await served.answers_everything()
            answered += not restoring.done()
        await restoring
        assert answered >= 3
        assert len(node.epochs.active("key-2", 1).indices) == 10_000
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error, LOST) from None
    finally:
        await served.stop()


def _made_elsewhere(
    committee: Committee, identities: dict[str, Identity]
) -> tuple[EpochCertificate, bytes, dict[int, bytes]]:
    """Fake an epoch that looks as if all custodians made it.

    Return its certificate, the envelope, and all its seeds.
    """
    plan = committee.plan("key-2")
    seeds = {index: os.urandom(32) for index in range(committee.quorum.seed_count)}
    made = EpochCertificate(plan, tuple(commitments_to(plan.ceremony_id, seeds).values()))
    signed = [sign(identities[name], CERTIFICATE_TYPE, made.to_payload()) for name in committee.ids]
    return made, merge(signed, max_bytes=MAX_CERTIFICATE), seeds
