"""The full test bed: a coordinator and three custodians over TLS in this process, with ``key-1`` and a client."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import shutil
from contextlib import asynccontextmanager
from functools import cache
from unittest.mock import AsyncMock, Mock, patch

import pytest
from rich.console import Console

import keyquorum.aio
from keyquorum.admin.proposals.completion import Completion
from keyquorum.cli.commands.status.view import view
from keyquorum_coordinator.admin.ceremonies.maintenance import Tending
from keyquorum_coordinator.config import load_config
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators import roster as rosters
from keyquorum_custodian.trust.owners import add_owner
from tests.support.bed.committee import found_committee
from tests.support.custodian import PASSPHRASE, new_roster, save_keys
from tests.support.samples.snapshots import snapshot
from tests.support.scenes.ceremony_scene import CeremonyScene, open_scene
from tests.support.scenes.coordinator import Running, write_roster

ABOUT = {"classification": "internal"}
# A module's fixture can set these two. No other patch may change how the cluster is built, because tests share it.
FURTHER_OWNERS = ()
KEY_POLICY = KeyPolicy()


async def next_roster(scene, **changes):
    """Restart all nodes with the next roster."""
    committee, config = scene.committee, scene.running.config
    (committee.folder / "rosters").mkdir(exist_ok=True)
    shutil.copy(committee.folder / "roster.json", committee.folder / "rosters" / f"{committee.roster.version}.json")
    await scene.stop()
    new_roster(committee, **changes)
    write_roster(config, committee.roster, committee.operator.identity)
    await start_again(scene, config)
    await enter_roster(scene)


def without_previous_rules(monkeypatch):
    """As if the week had passed in which a key still takes new work under the previous rule."""
    monkeypatch.setattr("keyquorum_core.operators.previous_rules.GRACE_SECONDS", -86400)


async def start_again(scene, config, **options):
    for name in scene.committee.ids:
        await scene.up(name)
    scene.running = await Running.again(config, scene.committee, **options)
    scene.operator = scene.running.caller("operator", "olga")


async def enter_roster(scene):
    config = scene.running.config
    await scene.running.server.changes.enter(config.path(config.roster).read_bytes())
    await scene.running.server.changes.take_offers(decide=True)


def _write_profile(scene):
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
    return own


def connect(scene):
    """A new client for the owner alice and the operator olga."""
    return keyquorum.aio.connect(_write_profile(scene), passphrase=PASSPHRASE)


def add_owners(committee, owners):
    for owner in owners:
        save_keys(committee.folder, owner, "owner")
        for name in committee.ids:
            add_owner(committee.directory(name) / "owners", (committee.folder / f"{owner}.pub.json").read_bytes())


async def _found(folder, owners, policy, **settings):
    committee = found_committee(folder / "custodians", **settings)
    add_owners(committee, owners)
    documents = committee.founding
    async with open_scene(committee, folder / "coordinator") as scene:
        await enter_roster(scene)
        config = scene.running.config
        for document in (*documents, (config.directory / config.bulletins / "policy.json").read_bytes()):
            await scene.running.server.changes.enter(document)
        await scene.generate(policy=policy)
    return committee


def without_repairs(monkeypatch):
    """Nothing is repaired or erased by itself, and clients do not pause before they ask again."""
    monkeypatch.setattr(Tending, "forever", AsyncMock())
    monkeypatch.setattr("keyquorum.cluster.keys._RETRIES", 0)
    monkeypatch.setattr("keyquorum.cluster.keys._IMPORT_RETRIES", 0)


@asynccontextmanager
async def copy_of(build, folder, monkeypatch):
    """Runs a copy of the cluster that ``build(folder, owners, policy)`` has left."""
    without_repairs(monkeypatch)
    saved = snapshot(build, FURTHER_OWNERS, KEY_POLICY)
    if not saved.is_built:
        saved.value = await build(saved.folder, FURTHER_OWNERS, KEY_POLICY)
    saved.copy_to(folder)
    scene = CeremonyScene(saved.value.at(folder / "custodians"), folder / "coordinator")
    await start_again(scene, load_config(scene.folder))
    try:
        yield scene
    finally:
        # Some tests change the end of a parsed roster, and the next copy has the same one.
        rosters._parse_once.cache_clear()
        rosters._signed_by.cache_clear()
        await scene.stop()


@pytest.fixture
async def running_cluster(tmp_path, monkeypatch):
    """Other fixtures build on this name, because many modules have a ``scene`` of their own."""
    async with copy_of(_found, tmp_path, monkeypatch) as scene:
        await enter_roster(scene)  # it waits until the coordinator has heard all custodians
        yield scene


async def _found_newest(folder, owners, policy):
    return await _found(folder, owners, policy, oldest_release=rosters.NEWEST_RELEASE)


@pytest.fixture
async def newest_cluster(tmp_path, monkeypatch):
    """As :func:`running_cluster`, with the minimum cluster version of a new cluster."""
    async with copy_of(_found_newest, tmp_path, monkeypatch) as scene:
        await enter_roster(scene)
        yield scene


@cache
def _building(prepare):
    async def build(folder, _owners, _policy):
        with pytest.MonkeyPatch.context() as monkeypatch:
            async with copy_of(_found, folder, monkeypatch) as scene:
                await enter_roster(scene)
                await prepare(scene)
        return scene.committee

    return build


@asynccontextmanager
async def cluster_after(prepare, folder, monkeypatch):
    """Runs a copy of the usual cluster as ``prepare(scene)`` has left it."""
    async with copy_of(_building(prepare), folder, monkeypatch) as scene:
        _write_profile(scene)  # the copied one has the snapshot's paths
        await enter_roster(scene)
        yield scene


@pytest.fixture
def scene(running_cluster):
    return running_cluster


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


def hide_epoch(scene, epoch):
    """The coordinator leaves this epoch out of its lists. Returns the wire's rule."""

    def edit(answer):
        for key in [key for key in answer.keys if key.epoch == epoch]:
            answer.keys.remove(key)

    return scene.wire.rewrite("Keys/ListEpochs", edit)


async def awaited_keys(scene, status):
    """What ``cluster apply --wait`` awaits after this status."""
    roster, inbox = scene.committee.roster, Mock(profile=scene.committee.folder / "profile.toml")
    inbox.view().register.chain = [Mock(digest=roster.digest, roster=roster)]
    inbox.view().register.history.return_value = [
        Mock(digest=key.record.roster_digest, custodians=roster.custodians) for key in status.keys if key.record
    ] + [roster]
    with patch("keyquorum.admin.proposals.completion.status_now", AsyncMock(return_value=status)):
        return await asyncio.to_thread(Completion(inbox, []).keys)
