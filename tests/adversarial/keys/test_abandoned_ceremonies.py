"""Once a hostile member is replaced, its open ceremonies stop no rotation and no erasure (G5)."""

from dataclasses import replace

import pytest

from keyquorum_core.ceremony.plan import PLAN_TYPE
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import sign_many
from keyquorum_custodian.ceremonies import context
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.custodian import save_keys
from tests.support.keys.earlier_quorums import give_policy
from tests.support.keys.erasures import approving
from tests.support.keys.lying_custodians import LIAR, NO, destroy, four, refuses, resume
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["four", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def left_by_a_removed_operator(scene, kind):
    """An order waits for admins, and its signer then leaves the roster."""
    committee = scene.committee
    committee.further_operators.append(per := save_keys(committee.folder, "per", "operator"))
    await next_roster(scene)
    plan = await scene.plan(kind)
    signers = [per.identity, committee.operator.identity] if kind is CeremonyKind.DESTROY else [per.identity]
    async for progress in scene.running.server.ceremonies.run(sign_many(signers, PLAN_TYPE, plan.to_payload())):
        if progress.waiting:
            break
    committee.further_operators.clear()
    await next_roster(scene)
    await resume(scene)
    return plan


async def test_a_removed_operators_order_stops_no_rotation(scene):
    await left_by_a_removed_operator(scene, CeremonyKind.GENERATE)
    async with connect(scene) as client:
        assert (await client.key_rotate("key-1")).epoch == 2


async def test_a_removed_operators_order_stops_no_erasure(scene):
    await left_by_a_removed_operator(scene, CeremonyKind.DESTROY)
    await destroy(scene, "key-1", 1)
    assert (await scene.epochs())[0].state == "destroyed"


async def test_a_removed_operators_order_can_be_cancelled(scene):
    plan = await left_by_a_removed_operator(scene, CeremonyKind.GENERATE)
    async with connect(scene) as client:
        assert (await client.ceremony_cancel(plan.ceremony_id)).step == "cancelled"


async def test_a_withheld_receipt_ends_with_the_replacement(four):
    with refuses(four, "erase", NO):
        await refusal(destroy(four, "key-1", 1))
    async with approving(four):
        await next_roster(four, remove=LIAR, add=("jp-1", "JP"))
        give_policy(four)
        await resume(four)
        async with connect(four) as client:
            assert len((await client.key_destroy("key-1", 1)).receipts) == 4
    assert not await four.running.server.ceremonies.records(running=True)


async def test_a_custodian_that_consents_to_another_erasure_is_named(scene, monkeypatch):
    honest = context.erasure_of

    def erasure_of(plan, state):
        change = honest(plan, state)
        return replace(change, version=2) if state is scene.committee.nodes[LIAR].changes else change

    monkeypatch.setattr(context, "erasure_of", erasure_of)
    assert LIAR in str(await refusal(destroy(scene, "key-1", 1)))
