"""Promise: an honest coordinator returns to service, whatever leaves a hostile one has had decided."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from keyquorum_coordinator.ledger.outbox import request_id
from keyquorum_coordinator.ledger.restoring.lost_log import change_id
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_coordinator.ledger.witnessing.copies import MAX_TAIL
from keyquorum_core.changes.handover import sign_handover
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.entries.types import JobSubmitted
from keyquorum_core.ledger.tiles import MAX_ENTRY
from tests.support.bed.cluster import ABOUT, connect, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.erasures import settled
from tests.support.logs.continuations import GRANT, withdrawal
from tests.support.logs.live_continuations import admins_approve_everything, go_on
from tests.support.scenes.coordinator import Running

__all__ = ["admins_approve_everything", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def append_malformed(scene, leaf_type):
    await scene.running.server.sequencer.append(f'{{"type":"{leaf_type}"}}'.encode(), leaf_type.encode())


async def test_custodians_get_the_leaves_after_a_malformed_one(scene):
    await append_malformed(scene, "change")
    assert await settled(scene, withdrawal(scene.committee, ends=(GRANT,)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("leaf_type", "from_custodians"), [("change", False), ("job.submitted", True)])
async def test_a_log_with_a_malformed_leaf_can_be_continued(scene, leaf_type, from_custodians):
    await append_malformed(scene, leaf_type)
    await go_on(scene, from_custodians=from_custodians)
    assert await settled(scene, withdrawal(scene.committee, ends=(GRANT,)))


async def test_a_change_that_was_entered_under_another_topic_is_entered_again_once(scene):
    """No one can sign a handover again, because the old key is gone."""
    server, now = scene.running.server, int(scene.committee.clock())
    handover = sign_handover(Identity.generate(), Identity.generate().public, scene.committee.roster, now)
    leaf = ledger_entry_of(handover, now)
    await server.changes.contents.keep(handover)
    for count, false in enumerate((replace(leaf, topic_sha256="0" * 64), replace(leaf, kind="roster"))):
        await server.sequencer.append(false.to_bytes(), change_id(leaf.content_sha256, count))
    assert await settled(scene, handover)
    await server.changes.append(handover)
    assert await server.sequencer.find(change_id(leaf.content_sha256, 3)) is None


async def test_a_log_with_two_submissions_of_one_job_can_be_continued(scene, tmp_path):
    async with connect(scene) as client:
        job = await client.submit(job_folder(tmp_path / "job"), key="key-1", **ABOUT)
    server, name = scene.running.server, request_id(JobSubmitted.TYPE, job.id)
    await server.outbox.settle(name)
    _, first = await server.sequencer.find(name)
    await server.sequencer.append(replace(JobSubmitted.parse(first), time=1).to_bytes(), b"second")
    await go_on(scene, from_custodians=True)
    assert (await scene.running.server.sequencer.find(name))[1] == first


@pytest.mark.sampled(1)
@pytest.mark.parametrize("count", [MAX_TAIL, MAX_TAIL + 1], ids=["with a checkpoint", "in a segment"])
async def test_custodians_get_leaves_that_fill_more_than_a_message(scene, count):
    config = scene.running.config
    await scene.running.stop()
    with closing(open_log(config)) as log:
        log.add([(b"large %d" % number, bytes(MAX_ENTRY)) for number in range(count)])
    scene.running = await Running.again(config, scene.committee)
    size = scene.running.server.sequencer.latest.checkpoint.size
    async with asyncio.timeout(90):
        while any(node.reader.read < size for node in scene.committee.nodes.values()):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert await settled(scene, withdrawal(scene.committee, ends=(GRANT,)))
