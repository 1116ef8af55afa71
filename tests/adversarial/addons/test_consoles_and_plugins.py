"""A console keeps the roster that it has followed, and a KMS plugin's status follows the custodians in time."""

import asyncio
import shutil
import time
from contextlib import asynccontextmanager
from unittest.mock import Mock

import grpc
import pytest

from keyquorum.addons.gateway.config import Options
from keyquorum.addons.gateway.process import serving
from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_protos.v1 import kubernetes_kms_pb2 as kms
from keyquorum_protos.v1.coordinator_pb2 import GetKeyRequest
from keyquorum_protos.v1.kubernetes_kms_pb2_grpc import KeyManagementServiceStub
from tests.support.bed.cluster import ABOUT, connect, next_roster, running_cluster, scene
from tests.support.custodian import PASSPHRASE
from tests.support.jobs.ciphers import five, start
from tests.support.keys.earlier_quorums import LIARS, approved, grow, text_of
from tests.support.processes.console import console_of
from tests.support.processes.gateway import allow

__all__ = ["five", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def read_only_profile(scene, monkeypatch):
    """Modes do not stop root. So the state's folder is below a file, and writing the profile raises the error."""
    async with connect(scene) as client:
        path = client.profile.path
    shutil.copy(path.with_name("roster.json"), path.with_name("own.json"))
    text = path.read_text().replace('"roster.json"', '"own.json"').replace('"state"', '"own.json/state"')
    (path := path.with_name("read-only.toml")).write_text(text)
    error = UnavailableError(Reason.STORAGE, "read-only file system")
    monkeypatch.setattr("keyquorum.cluster.profile.replace_file", Mock(side_effect=error))
    return path


async def page(console, view):
    return text_of(Mock(body=(await console.text(view)).encode()))


def is_verified_as_active(epoch, text):
    return f"key-1 epoch {epoch} active" in text and f"key-1 epoch {epoch} active unverified" not in text


async def test_a_console_with_a_read_only_profile_believes_no_earlier_quorum(scene, monkeypatch):
    path, first = await read_only_profile(scene, monkeypatch), scene.committee.roster
    folders = [scene.folder, *map(scene.committee.directory, LIARS)]
    await scene.stop()
    for each in folders:
        shutil.copytree(each, f"{each}.old")
    await start(scene, scene.committee.ids)
    await grow(scene)
    async with console_of(path, PASSPHRASE) as console:
        assert is_verified_as_active(2, await page(console, "keys"))
        # The coordinator and two custodians of five go on with their disks from "2 of 3".
        await scene.stop()
        for each in folders:
            shutil.rmtree(each)
            shutil.move(f"{each}.old", each)
        scene.committee.roster = first
        await start(scene, LIARS)
        await asyncio.sleep(3)  # the console connects again
        assert not is_verified_as_active(1, await page(console, "keys"))
        assert f"Version {first.version + 2} " in await page(console, "cluster")


async def test_a_console_with_a_read_only_profile_audits_under_the_followed_roster(scene, monkeypatch):
    path = await read_only_profile(scene, monkeypatch)
    await next_roster(scene, rule={"at_least": 3})
    opening = Mock(side_effect=UnavailableError(Reason.UNAVAILABLE, "the log is not needed"))
    monkeypatch.setattr("keyquorum.addons.console.reports.open_source", opening)
    async with console_of(path, PASSPHRASE) as console:
        while not opening.called:
            await page(console, "activity")
    assert opening.call_args.args[0].roster.digest == scene.committee.roster.digest


async def test_a_console_with_a_read_only_profile_ends_with_the_followed_roster(scene, monkeypatch):
    path, end = await read_only_profile(scene, monkeypatch), scene.committee.roster.expires_at
    await next_roster(scene, expires_at=end + 100)
    async with console_of(path, PASSPHRASE) as console:
        assert is_verified_as_active(1, await page(console, "keys"))
        for later, has_ended in ((50, False), (100, True)):
            for module in ("addons.console.caller", "cluster.profile"):
                monkeypatch.setattr(f"keyquorum.{module}.time", Mock(wraps=time, time=Mock(return_value=end + later)))
            assert ("the roster has expired" in (await page(console, "keys")).lower()) is has_ended


@asynccontextmanager
async def plugin(client, folder, key="key-1", others=0):
    """Yields a function that waits until `Status` names a version, or gives an "error"."""
    allow(folder / "g.toml", "app", key, *(f"other-{each}" for each in range(others)), **ABOUT)
    own = {"kubernetes_socket": folder / "s", "kubernetes_key": key, "timeout": 4, "check_every": 1}
    options = Options(config=folder / "g.toml", listen="", tls=None, metrics_listen="", **own)
    async with serving(options, client) as urls, grpc.aio.insecure_channel(urls["kubernetes"]) as channel:

        async def becomes(wanted):
            for _ in range(60):  # more than twice the time for one pause and one check
                try:
                    found = (await KeyManagementServiceStub(channel).Status(kms.StatusRequest())).key_id.split(":")[1]
                except grpc.aio.AioRpcError:
                    found = "error"
                if found == wanted:
                    break
                await asyncio.sleep(0.25)
            assert found == wanted

        await becomes("v1")
        yield becomes


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", ["rotation", "erasure"])
async def test_slow_checks_of_other_keys_do_not_keep_the_kms_status(scene, tmp_path, monkeypatch, change):
    honest, held = ClientConnection.unary, asyncio.Event()

    async def unary(self, method, request, **options):
        if isinstance(request, GetKeyRequest) and request.key_id.startswith("other"):
            held.set()
            await asyncio.Event().wait()
        return await honest(self, method, request, **options)

    async with connect(scene) as client, connect(scene) as operator, plugin(client, tmp_path, others=60) as becomes:
        monkeypatch.setattr(ClientConnection, "unary", unary)
        await held.wait()
        await asyncio.sleep(6)
        if change == "rotation":
            await operator.key_rotate("key-1")
            await becomes("v2")
        else:
            await approved(scene, operator.key_destroy("key-1", 1))
            await becomes("error")
