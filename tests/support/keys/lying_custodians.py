"""Ceremonies with a custodian that refuses or misleads."""

import asyncio
import secrets
from unittest.mock import AsyncMock

import pytest

from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.ceremonies.steps import Steps
from keyquorum_custodian.server.calls import description
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.committee import found_committee
from tests.support.custodian import TWO_OF_THREE

LIAR = "ch-1"
NO = StateError(Reason.STATE, "no")


def refuses(monkeypatch, step, error, who=LIAR):
    honest = getattr(Steps, step)

    async def lie(self, *arguments, **options):
        if self._seat.me == who:
            raise error
        return await honest(self, *arguments, **options)

    monkeypatch.setattr(Steps, step, lie)


async def until(holds):
    async with asyncio.timeout(20):
        while not holds():  # noqa: ASYNC110 - the coordinator has no event for it
            await asyncio.sleep(0.05)


async def destroy(scene, key_id, epoch):
    task = asyncio.create_task(scene.run(await scene.plan(Kind.DESTROY, key_id, epoch)))
    await until(lambda: scene.approve() or task.done())
    await task


@pytest.fixture
async def four(tmp_path, monkeypatch):
    """With "2 of 4", honest co-holders have all seeds."""
    monkeypatch.setattr(Tending, "forever", AsyncMock())
    names = [("ch-1", "CH"), ("de-1", "DE"), ("fr-1", "FR"), ("se-1", "SE")]
    committee = found_committee(tmp_path / "custodians", names, TWO_OF_THREE)
    async with with_coordinator(committee, tmp_path / "coordinator") as scene:
        await scene.generate()
        yield scene


async def resume(scene):
    ceremonies = scene.running.server.ceremonies
    await ceremonies.resume()
    await until(lambda: not ceremonies.running)


def describe_more(monkeypatch, liar, more):
    honest = description._describe

    def describe(node, keys, digest, *rest):
        if node is liar and digest:
            keys = [pb.KeyEpoch(key_id=h.key_id, epoch=h.epoch, state=h.state) for h in node.epochs.all()] + more
            digest = secrets.token_hex(8)
        return honest(node, keys, digest, *rest)

    monkeypatch.setattr(description, "_describe", describe)


async def probe(scene):
    for link in scene.running.server.fanout.links.values():
        await link.probe()
