"""Ceremonies with a custodian that refuses or misleads."""

import asyncio
import secrets

import pytest
from sqlalchemy import delete

from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, StateError
from tests.support.bed.ceremonies import with_coordinator
from tests.support.bed.cluster import copy_of, enter_roster
from tests.support.bed.committee import found_committee
from tests.support.custodian import TWO_OF_THREE
from tests.support.scenes.ceremony_scene import refusal

LIAR = "ch-1"
NO = StateError(Reason.STATE, "no")


def refuses(scene, step, error, who=LIAR):
    """Returns the wire's rule, which a ``with`` block ends."""
    return scene.wire.drop(f"Ceremonies/{step.title()}", at=who, error=error)


async def until(holds):
    async with asyncio.timeout(20):
        while not holds():  # noqa: ASYNC110 - the coordinator has no event for it
            await asyncio.sleep(0.05)


async def destroy(scene, key_id, epoch):
    task = asyncio.create_task(scene.run(await scene.plan(CeremonyKind.DESTROY, key_id, epoch)))
    await until(lambda: scene.approve() or task.done())
    await task


async def _found_four(folder, _owners, _policy):
    names = [("ch-1", "CH"), ("de-1", "DE"), ("fr-1", "FR"), ("se-1", "SE")]
    committee = found_committee(folder / "custodians", names, TWO_OF_THREE)
    async with with_coordinator(committee, folder / "coordinator") as scene:
        await scene.generate()
    return committee


@pytest.fixture
async def four(tmp_path, monkeypatch):
    """With "2 of 4", honest co-holders have all seeds."""
    async with copy_of(_found_four, tmp_path, monkeypatch) as scene:
        await enter_roster(scene)
        yield scene


async def resume(scene):
    ceremonies = scene.running.server.ceremonies
    await ceremonies.resume()
    await until(lambda: not ceremonies.running)


def describe_more(scene, liar, more):
    """The custodian also lists these epochs, under a new digest each time."""

    def describe(answer):
        answer.keys.extend(more)
        answer.keys_digest = secrets.token_hex(8)

    scene.wire.rewrite_requests("Custodian/Describe", lambda request: request.Clear(), at=liar)
    scene.wire.rewrite("Custodian/Describe", describe, at=liar)


async def probe(scene):
    for link in scene.running.server.fanout.links.values():
        await link.probe()


async def still_open(scene):
    await resume(scene)
    return [(each.step, str(each.error)) for each in await scene.running.server.ceremonies.records(running=True)]


async def without_receipt(scene):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    with refuses(scene, "erase", NO):
        await refusal(destroy(scene, "key-1", 1))


async def forget_epochs(scene):
    await scene.running.server.database.write(lambda session: session.execute(delete(KeyRow)))
