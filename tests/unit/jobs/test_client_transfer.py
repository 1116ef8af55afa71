"""Tests that slow transfers are allowed, and that a stalled transfer or a full store is retried while time remains."""

from __future__ import annotations

import asyncio
import hashlib
import io
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

import keyquorum
import keyquorum.jobs.transfer
from keyquorum.cluster.connection import ClientConnection
from keyquorum.cluster.progress import Progress, silent
from keyquorum.jobs.folders.bundling import EncryptedFolder
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.transfer import download, upload
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.artifact import HEADER_BYTES, DecryptingReader, binding
from keyquorum_core.job.bundle import read_bundle
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.client_world import PASSPHRASE, job_folder, the_world
from tests.support.fake_coordinator import FakeCoordinator, serving
from tests.support.faults.deceit import deceived

pytestmark = pytest.mark.slow

DATA = os.urandom(3 << 20)
SHA256 = hashlib.sha256(DATA).digest()
STALL = 0.4


class Held:
    size, sha256 = len(DATA), SHA256

    def resume(self, offset):
        return offset

    def piece(self, offset):
        return DATA[offset : offset + (1 << 20)]


def into(file):
    async def write(data):
        file.write(data)

    return write


class Store(FakeCoordinator):
    """A store with one artifact, for any job and kind.

    ``moods`` sets how each call behaves, in order. Later calls succeed.
    """

    def __init__(self, *moods: str) -> None:
        super().__init__(the_world())
        self.moods = list(moods)
        self.held = bytearray()
        self.whole = False

    async def misbehave(self, mood: str, context: Any) -> None:
        if mood.startswith("full"):
            raise UnavailableError(Reason.STORAGE, "the artifact store failed", actual="No space left on device")
        if mood.startswith("hang"):
            await asyncio.sleep(30)
        await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "a proxy's limit")

    async def Stat(self, request: pb.StatArtifactRequest, context: Any) -> pb.ArtifactState:
        return pb.ArtifactState(committed=len(self.held), complete=self.whole, size=len(self.held), sha256=SHA256)

    async def Upload(self, request_iterator: Any, context: Any) -> pb.ArtifactState:
        mood = self.moods.pop(0) if self.moods else ""
        for chunk in [each async for each in request_iterator]:  # gRPC can lose an error that crosses a write
            self.whole = chunk.HasField("finish")
            if mood.endswith("at once"):
                await self.misbehave(mood, context)
            self.held += chunk.data
            if mood and chunk.data:
                await self.misbehave(mood, context)
        return await self.Stat(pb.StatArtifactRequest(), context)

    async def Download(self, request: pb.DownloadRequest, context: Any) -> AsyncIterator[pb.DownloadChunk]:
        mood = self.moods.pop(0) if self.moods else ""
        if mood.endswith("at once"):
            await self.misbehave(mood, context)
        for start in range(request.offset, len(DATA), 1 << 19):
            yield pb.DownloadChunk(data=DATA[start : start + (1 << 19)])
            if mood == "slow":
                await asyncio.sleep(STALL / 2)
            elif mood:
                await self.misbehave(mood, context)


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyquorum.jobs.transfer, "STALL_SECONDS", STALL)
    monkeypatch.setattr(keyquorum.jobs.transfer, "PATIENCE_SECONDS", 3 * STALL)


@asynccontextmanager
async def connected(store: Store, folder: Path) -> AsyncIterator[ClientConnection]:
    async with serving(store) as address:
        profile = store.world.write_profile(folder / "profile", address)
        async with keyquorum.aio.connect(profile, passphrase=PASSPHRASE) as client:
            yield client._session.connection("owner")


def side_by_side(*moods):
    """Runs the test for all these moods at the same time, because it mostly waits."""

    def decorate(test):
        async def run(tmp_path):
            async with asyncio.TaskGroup() as group:
                for mood in moods:
                    (tmp_path / mood).mkdir()
                    group.create_task(test(tmp_path / mood, mood))

        return run

    return decorate


async def test_a_slow_download_that_moves_on_takes_longer_than_the_stall_timer(tmp_path: Path) -> None:
    out = io.BytesIO()
    async with connected(Store("slow"), tmp_path) as connection:
        began = time.monotonic()
        await download(connection, "j", "result", into(out), len(DATA), SHA256, silent)
    assert time.monotonic() - began > 2 * STALL
    assert out.getvalue() == DATA


@side_by_side("hang", "deadline")
async def test_a_download_that_stood_still_goes_on_from_where_it_was(tmp_path: Path, mood: str) -> None:
    out = io.BytesIO()
    store = Store(mood, mood, mood)
    async with connected(store, tmp_path) as connection:
        await download(connection, "j", "result", into(out), len(DATA), SHA256, silent)
    assert out.getvalue() == DATA
    assert not store.moods


@side_by_side("hang at once", "deadline at once")
async def test_a_download_that_never_moves_is_given_up(tmp_path: Path, mood: str) -> None:
    store = Store(*[mood] * 9)
    async with connected(store, tmp_path) as connection:
        with pytest.raises(UnavailableError) as caught:
            await download(connection, "j", "result", into(io.BytesIO()), len(DATA), SHA256, silent)
    assert caught.value.reason is Reason.TIMEOUT
    assert store.moods


@side_by_side("hang", "deadline")
async def test_an_upload_that_stood_still_goes_on_from_what_is_stored(tmp_path: Path, mood: str) -> None:
    store = Store(mood, mood)
    async with connected(store, tmp_path) as connection:
        await upload(connection, "j", "bundle", Held(), silent)
    assert bytes(store.held) == DATA
    assert not store.moods


@side_by_side("hang at once", "deadline at once")
async def test_an_upload_of_which_the_store_takes_nothing_is_given_up(tmp_path: Path, mood: str) -> None:
    store = Store(*[mood] * 9)
    async with connected(store, tmp_path) as connection:
        with pytest.raises(UnavailableError) as caught:
            await upload(connection, "j", "bundle", Held(), silent)
    assert caught.value.reason is Reason.TIMEOUT
    assert store.moods


@pytest.mark.quick
async def test_a_complete_upload_is_not_sent_again(tmp_path):
    store = Store("full at once")
    store.held, store.whole = bytearray(DATA), True
    async with connected(store, tmp_path) as connection:
        await upload(connection, "j", "bundle", Held(), silent)
    assert store.moods


@pytest.mark.parametrize("size", [10, 9 << 20])
@pytest.mark.parametrize("change", ["other bytes", "longer", "shorter", "deleted"])
async def test_a_file_that_changes_during_the_submit_is_refused(tmp_path, size, change):
    file = job_folder(tmp_path / "job", {"data": bytes(size)}) / "data"

    class Slow(FakeCoordinator):
        async def Submit(self, request, context):
            file.write_bytes(b"x" * (size + (change == "longer") - (change == "shorter")))
            if change == "deleted":
                file.unlink()
            return await super().Submit(request, context)

    async with deceived(Slow(the_world().honest()), tmp_path) as client:
        with pytest.raises(keyquorum.KeyquorumError, match=r"data (changed|can't be read)") as caught:
            await client.submit(file.parent, key="demo")
    assert caught.value.reason is (Reason.STORAGE if change == "deleted" else Reason.BUNDLE)


def test_an_old_large_file_that_is_written_while_it_is_read_is_refused(tmp_path):
    folder = replace(read_folder(job_folder(tmp_path, {"data": bytes(9 << 20)})), read_at=time.time() + 100)

    def touch(report):
        os.utime(tmp_path / "data", (folder.read_at, folder.read_at))

    def read(progress):
        bundle, data = EncryptedFolder(folder, folder.subjects(), "j", bytes(32), progress), bytearray()
        while piece := bundle.piece(len(data)):
            data += piece
        files = read_bundle(DecryptingReader(bytes(32), io.BytesIO(data), binding("j", "bundle")))
        return [hashlib.sha256(file.reader.readall()).hexdigest() for file in files]

    assert read(silent) == [each.sha256 for each in folder.subjects()]
    with pytest.raises(RefusedError, match="data changed"):
        read(touch)


@pytest.mark.parametrize("lost", [1 << 19, 11 << 20])
async def test_a_store_that_asks_for_old_bytes_again_never_gets_a_nonce_twice(tmp_path, monkeypatch, lost):
    monkeypatch.setattr("keyquorum.jobs.folders.bundling.KEPT_BYTES", 8 << 20)
    monkeypatch.setattr(keyquorum.jobs.transfer, "STALL_SECONDS", 60)
    attempts = []

    class Forgetful(FakeCoordinator):
        async def Upload(self, request_iterator, context):
            state = await super().Upload(request_iterator, context)
            (job,) = self.jobs.values()
            attempts.append(bytes(job.artifacts["bundle"]))
            if len(attempts) == 1:
                del job.artifacts["bundle"][-lost:], job.complete["bundle"]
                raise StateError(Reason.STATE, "another offset", details={"committed": str(state.size - lost)})
            return state

    async with deceived(Forgetful(the_world().honest()), tmp_path) as client:
        job = await client.submit(job_folder(tmp_path / "job", {"main.py": 4 * DATA}), key="demo")
        assert await client.wait(job) == "completed"
    first, second = attempts
    assert first == second if lost < 8 << 20 else first[:HEADER_BYTES] != second[:HEADER_BYTES]


@side_by_side("full", "full at once")
async def test_a_full_store_is_waited_for_until_the_jobs_time_is_over(tmp_path: Path, mood: str) -> None:
    reports: list[Progress] = []
    store = Store(*[mood] * 3)
    until = time.time() + 60
    async with connected(store, tmp_path) as connection:
        await upload(connection, "j", "bundle", Held(), reports.append, until=until)
        assert bytes(store.held) == DATA
        assert any("STORAGE" in each.detail and "No space left" in each.detail for each in reports)
        store.moods = [mood] * 3
        out = io.BytesIO()
        await download(connection, "j", "result", into(out), len(DATA), SHA256, silent, until=until)
        assert out.getvalue() == DATA
        store.held.clear()
        store.whole, store.moods = False, ["full at once"] * 99
        with pytest.raises(UnavailableError, match="store failed"):
            await upload(connection, "j", "bundle", Held(), silent, until=time.time())
