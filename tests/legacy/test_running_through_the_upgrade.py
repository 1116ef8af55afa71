"""Clients and a restored coordinator in a running cluster, before its upgrade and across it."""

import asyncio

import pytest
from sqlalchemy import update

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import RELEASE, sign_roster
from keyquorum_core.release.ciphertext import epoch_of
from tests.support.bed.cluster import ABOUT, connect, fails, next_roster
from tests.support.client_world import job_folder
from tests.support.keys.held_requests import rotate
from tests.support.legacy.older_cluster import older
from tests.support.restores.data import _destroy
from tests.support.rights.stored_data import announced, seal

__all__ = ["announced", "older"]
pytestmark = pytest.mark.slow


async def test_an_older_cluster_cancels_with_a_warning(older, tmp_path, caplog):
    async with connect(older) as client:
        job = await client.submit(job_folder(tmp_path / "job"), key="key-1")
        assert (await client.cancel(job.id)).state == "cancelled"
    assert "only under `oldest_release: 0.4`" in caplog.text


async def test_a_kept_key_ends_with_the_destruction_of_a_later_imported_epoch(older):
    """The coordinator refuses every look-up after the order."""

    def refuse_look_ups(_progress):
        older.wire.drop("Keys/Get", error=RefusedError(Reason.STATE, "busy"))

    await older.run(await older.plan(CeremonyKind.ROTATE))
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        assert epoch_of(await cipher.encrypt(b"before")) == 2
        erasure = asyncio.create_task(client.key_destroy("key-1", 2, progress=refuse_look_ups))
        while not erasure.done():
            older.approve()
            await asyncio.sleep(0.1)
        await erasure
        await fails(Reason.STATE, cipher.encrypt(b"no one could open this"))


async def deny_erasure(older, claimed):
    await _destroy(older, 1)
    await next_roster(older, oldest_release=RELEASE)
    lie = update(KeyRow).filter_by(epoch=1).values(state=claimed)
    await older.running.server.database.write(lambda session: session.execute(lie))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("claimed", ["retired", "active"])
async def test_an_erasure_from_before_the_upgrade_cannot_be_denied(older, tmp_path, announced, claimed):
    async with connect(older) as client:
        file = seal(older, await client.key_export("key-1"), tmp_path)
    if claimed == "retired":
        await rotate(older)
    await deny_erasure(older, claimed)
    async with connect(older) as client:
        assert (await client.key("key-1", epoch=1)).state != "active"
        await fails(Reason.NO_QUORUM, client.data_push(file))
    assert not announced


@pytest.mark.sampled(1)
@pytest.mark.parametrize("envelope", ["stranger", "padded"])
async def test_a_spoiled_envelope_in_the_ledger_hides_no_roster(older, monkeypatch, envelope):
    backup, honest = older.backup(), ChangeRecorder.append

    async def append(self, content, *given, **named):
        if b"keyquorum.roster.v3" in content:
            content = spoiled.setdefault(
                0,
                sign_roster(older.committee.roster, [Identity.generate()])
                if envelope == "stranger"
                else content + b" " * (7 << 20),
            )
        return await honest(self, content, *given, **named)

    spoiled = {}
    with monkeypatch.context() as patch:
        patch.setattr(ChangeRecorder, "append", append)
        await next_roster(older, oldest_release=RELEASE)
    assert older.committee.nodes["ch-1"].changes.content(older.committee.roster.digest) == spoiled[0]
    await rotate(older)
    await next_roster(older)
    await older.restore(backup)
    await older.running.server.tending.look()
    async with connect(older) as client:
        with await client.data_key("key-1", **ABOUT) as key:
            assert key.epoch == 2
