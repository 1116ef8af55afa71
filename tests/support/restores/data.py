"""A running cluster whose coordinator is restored from an older backup."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from keyquorum.admin.revocations.lists import successor
from keyquorum.data.sealed.file import read_sealed
from keyquorum_coordinator.data import catalogue
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.statement import TopicState
from keyquorum_core.revocations import Revocation
from keyquorum_custodian.server.calls import ledger_copies
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.cluster import cluster_after, connect
from tests.support.ceremonies import approve, order
from tests.support.keys.held_requests import rotate
from tests.support.rights.stored_data import seal
from tests.support.scenes.ceremony_scene import CeremonyScene


def backed_up(scene):
    """Returns the call that restarts the coordinator with its present job database."""
    return partial(scene.restore, scene.backup())


async def next_list(scene, client, subject, *, lift=False):
    held, now = await client.revocations(), int(time.time())
    how = {"lift": lift, "signers": [scene.committee.operator.identity], "lineage": held.lineage}
    entry = Revocation("owner", subject, "a reason", now)
    return successor(held.document, "demo", entry, now=now, expires_at=now + 9999, **how)[1]


async def _push_between_rotations(scene):
    folder = scene.folder.parent
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.data_push(seal(scene, await alice.key_export("key-1"), folder))
    (folder / "backup.db").write_bytes(scene.backup())
    await rotate(scene)


async def _push_and_rewrap(scene):
    await _push_between_rotations(scene)
    async with connect(scene) as alice:
        await alice.data_rewrap("d")


def _with_backup(scene, folder):
    restore = partial(scene.restore, (folder / "backup.db").read_bytes())
    return SimpleNamespace(scene=scene, restore=restore, digest=read_sealed(folder / "d.kqs").digest)


@pytest.fixture
async def pushed(tmp_path, monkeypatch):
    """In ``pushed.scene``, the data set ``d`` has epoch 2, also in the backup. The newest epoch is 3."""
    async with cluster_after(_push_between_rotations, tmp_path, monkeypatch) as scene:
        yield _with_backup(scene, tmp_path)


@pytest.fixture
async def moved(tmp_path, monkeypatch):
    """In ``moved.scene``, the data set ``d`` has epoch 2 in the backup, and 3 now."""
    async with cluster_after(_push_and_rewrap, tmp_path, monkeypatch) as scene:
        yield _with_backup(scene, tmp_path)


async def stored_epoch(scene, moved):
    return (await scene.running.server.database.read(partial(catalogue.header_of, moved.digest))).epoch


async def restore(scene, moved):
    await moved.restore()
    await scene.running.server.sequencer.writable()
    await scene.running.server.catching_up.wait()
    for name in scene.committee.ids:
        await scene.probe(name)
    await scene.running.server.tending._learning.learn()


async def opened(connecting, folder):
    async with connecting as client:
        await client.data_pull("d", folder / "pulled.kqs")
        await client.decrypt(folder / "pulled.kqs", folder / "opened")
    return (folder / "opened").read_text()


def lie(scene, patch, topics, *, one_away=False):
    """The first custodian signs these meanings. With ``one_away``, the second one gives no valid answer."""
    state, (liar, away, _) = ledger_copies.state, scene.committee.ids
    false = {each.tag: TopicState(each.tag, *["ab" * 32 if means else "", means] * 2) for each, means in topics.items()}

    def stated(node, question):
        true = state(node, question)
        if node.config.id == liar:
            return replace(true, topics=tuple(false.get(each.tag, each) for each in true.topics))
        return replace(true, nonce="0" * 32) if one_away and node.config.id == away else true

    patch.setattr(ledger_copies, "state", stated)


async def _destroy(scene: CeremonyScene, epoch: int) -> list[pb.CeremonyEvent]:
    """Each custodian's admin has approved when the coordinator asks."""
    plan = await scene.plan(CeremonyKind.DESTROY, epoch=epoch)
    for name in scene.committee.ids:
        approve(scene.committee, name, order(scene.committee, plan))
    return await scene.run(plan)
