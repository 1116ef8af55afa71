"""A coordinator and three custodians over TLS in this process, with ``key-1``, and their client."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import shutil
from unittest.mock import AsyncMock, Mock, patch

import pytest
from rich.console import Console

import keyquorum.aio
from keyquorum.admin.inbox.completion import Completion
from keyquorum.cli.ui.cluster import view
from keyquorum.cluster.keys import fetch_epochs
from keyquorum_coordinator.ceremonies.maintenance import Tending
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import RELEASE
from tests.support.custodian import PASSPHRASE, build_committee, new_roster
from tests.support.scenes.ceremony_scene import open_scene
from tests.support.scenes.coordinator import Running, write_roster

ABOUT = {"classification": "internal"}


async def next_roster(scene, **changes):
    """Restart all nodes with the next roster."""
    committee, config = scene.committee, scene.running.config
    (committee.folder / "rosters").mkdir(exist_ok=True)
    shutil.copy(committee.folder / "roster.json", committee.folder / "rosters" / f"{committee.roster.version}.json")
    await scene.stop()
    new_roster(committee, **changes)
    write_roster(config, committee.roster, committee.operator.identity)
    for name in committee.ids:
        await scene.up(name)
    scene.running = await Running.again(config, committee)
    scene.operator = scene.running.caller("operator", "olga")
    await scene.running.server.changes.enter(config.path(config.roster).read_bytes())
    await scene.running.server.changes.take_offers(decide=True)


def connect(scene):
    """A new client for the owner alice and the operator olga."""
    committee, config = scene.committee, scene.running.config
    text = (
        f'cluster = "demo"\ncoordinator = "{config.listen}"\ncoordinator_name = "main"\nroster = "roster.json"\n'
        f'roster_sha256 = "{committee.roster.digest}"\noperators = "operators.json"\nstate_dir = "state"\n'
    )
    for role, name in (("owner", "alice"), ("operator", "olga")):
        scene.running.caller(role, name)
        tls = config.directory / "callers" / role / name
        text += f'[{role}]\nname = "{name}"\nkey = "{name}.key.json"\n'
        text += f'tls_certificate = "{tls}-cert.pem"\ntls_key = "{tls}-key.pem"\n'
    (committee.folder / "profile.toml").write_text(text)
    # With a shared file, an open client would get each roster from there, and not from the custodians.
    (own := committee.folder / f"profile-{committee.roster.version}.toml").write_text(text)
    return keyquorum.aio.connect(own, passphrase=PASSPHRASE)


@pytest.fixture
async def older(tmp_path, monkeypatch):
    """A cluster with ``key-1``, whose roster names no oldest release. Nothing is repaired or erased by itself."""

    async def never(self):
        pass

    monkeypatch.setattr(Tending, "forever", never)
    monkeypatch.setattr("keyquorum.cluster.keys._PAUSES", ())
    monkeypatch.setattr("keyquorum.cluster.keys._IMPORT_PAUSES", ())
    async with open_scene(build_committee(tmp_path / "custodians"), tmp_path / "coordinator") as scene:
        await scene.generate()
        async with connect(scene) as client:  # an upgrade keeps only the policies that nodes have used
            (await client.data_key("key-1", **ABOUT)).close()
        yield scene


@pytest.fixture
async def scene(older):
    await next_roster(older, oldest_release=RELEASE)
    return older


async def fails(reason, call):
    with pytest.raises(KeyquorumError) as caught:
        await call
    assert caught.value.reason is reason, caught.value
    return caught.value


def call_newest(scene, monkeypatch, epoch):
    """The coordinator says that ``epoch`` is the newest one, and active."""
    ceremonies = scene.running.server.ceremonies
    honest = ceremonies.key

    async def key(key_id, number=0):
        return dataclasses.replace(await honest(key_id, number or epoch), state="active", retired_at=0)

    monkeypatch.setattr(ceremonies, "key", key)


def printed(status):
    console = Console(width=200, file=io.StringIO())
    console.print(view(status))
    return console.file.getvalue()


def hide_epoch(monkeypatch, epoch):
    honest = fetch_epochs

    async def shorter(*arguments):
        return tuple(each for each in await honest(*arguments) if each.epoch != epoch)

    monkeypatch.setattr("keyquorum.cluster.keys.fetch_epochs", shorter)


async def awaited_keys(scene, status):
    """What ``cluster apply --wait`` awaits after this status."""
    roster, inbox = scene.committee.roster, Mock(profile=scene.committee.folder / "profile.toml")
    inbox.view().register.chain = [Mock(digest=roster.digest, roster=roster)]
    inbox.view().register.history.return_value = [
        Mock(digest=key.record.roster_digest, custodians=roster.custodians) for key in status.keys if key.record
    ] + [roster]
    with patch("keyquorum.admin.inbox.completion.status_now", AsyncMock(return_value=status)):
        return await asyncio.to_thread(Completion(inbox, []).keys)
