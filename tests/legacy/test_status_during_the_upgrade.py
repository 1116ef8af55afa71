"""What a client believes about epochs from before the upgrade, while the coordinator or a custodian lies."""

import dataclasses
import io
import re
from unittest.mock import AsyncMock

import pytest

from keyquorum.admin.status import cluster
from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver
from keyquorum_coordinator.ledger.changes import ChangeRecorder as CoordinatorChanges
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.migration.old_epochs import OlderEpochs
from tests.support.bed.cluster import (
    ABOUT,
    awaited_keys,
    call_newest,
    connect,
    fails,
    next_roster,
    printed,
    without_repairs,
)
from tests.support.bed.lies import (
    is_about_status,
    rewrite_epoch_list,
    rewrite_status_statements,
)
from tests.support.custodian import build_committee
from tests.support.keys.retired_epochs import refuses_new_work_under_epoch_1
from tests.support.legacy.older_cluster import older
from tests.support.scenes.ceremony_scene import open_scene
from tests.support.scenes.transitions import FIVE

__all__ = ["older"]
pytestmark = pytest.mark.slow


def withhold_import(monkeypatch):
    """The coordinator enters none of the changes that custodians offer, such as their lists of older epochs."""
    monkeypatch.setattr(CoordinatorChanges, "take_offers", AsyncMock(spec=CoordinatorChanges.take_offers))


@pytest.fixture(params=["three", "five"])
async def sized(request, tmp_path, monkeypatch):
    """Like ``older``, with three or five custodians."""
    without_repairs(monkeypatch)
    how = (FIVE, {"at_least": 3}) if request.param == "five" else ()
    async with open_scene(build_committee(tmp_path / "custodians", *how), tmp_path / "coordinator") as scene:
        await scene.generate()
        async with connect(scene) as client:
            (await client.data_key("key-1", **ABOUT)).close()
        yield scene


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["none", "hide", "liar"])
async def test_the_status_lists_a_withheld_import(older, monkeypatch, lie):
    withhold_import(monkeypatch)
    if lie == "liar":
        rewrite_epoch_list(older, "no-1", lambda listed: listed.ClearField("epochs"))
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        await client.status()
    told = await older.running.server.status_reporter.status()
    if lie != "none":
        del told.epochs[:]
    if lie == "liar":
        await older.down("ch-1")
    older.wire.rewrite("Cluster/Status", lambda answer: answer.CopyFrom(told))
    async with connect(older) as client:
        assert (await client.status()).import_due


async def test_a_key_whose_import_is_withheld_is_not_called_ready(older, monkeypatch):
    withhold_import(monkeypatch)
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        with pytest.raises(KeyquorumError):
            await client.data_key("key-1", **ABOUT)
        assert "key-1" in await awaited_keys(older, dataclasses.replace(await client.status(), roster_pinned=True))


async def test_the_import_is_due_while_the_ledger_lacks_the_roster_of_the_upgrade(older, monkeypatch):
    for name in ("take_offers", "enter", "append"):
        monkeypatch.setattr(CoordinatorChanges, name, AsyncMock(spec=getattr(CoordinatorChanges, name)))
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        assert (await client.status()).import_due


async def test_the_import_is_due_unless_statements_confirm_it(older):
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        assert not (await client.status()).not_promised
        older.wire.rewrite("Changes/State", lambda answer: is_about_status(answer) or answer.statements.clear())
        status = await client.status()
    assert status.import_due
    assert not any(key.verified for key in status.keys)


async def hide_a_rotation(scene, monkeypatch):
    """is-1 misses the last step of a rotation, and no-1 and jp-1 deny it. Then the cluster is upgraded.

    Returns the coordinator's status, with the epochs from before the rotation."""
    withhold_import(monkeypatch)
    before = list((await scene.running.server.status_reporter.status()).epochs)

    def deny_rotation(listed):
        del listed.epochs[1:]
        listed.epochs[0].retired_at = 0

    ask = CeremonyDriver.ask

    async def cut_off(self, step, *arguments, **options):
        if step is CeremonyStep.ACTIVATE:
            await scene.down("is-1")
        return await ask(self, step, *arguments, **options)

    async with connect(scene) as client:
        with monkeypatch.context() as patch:
            patch.setattr(CeremonyDriver, "ask", cut_off)
            await client.key_rotate("key-1")
    for liar in ("no-1", "jp-1"):
        rewrite_epoch_list(scene, liar, deny_rotation)
    await next_roster(scene, oldest_release=RELEASE)
    async with connect(scene) as client:
        await client.status()
    told = await scene.running.server.status_reporter.status()
    del told.epochs[:]
    told.epochs.extend(before)
    scene.wire.rewrite("Cluster/Status", lambda answer: answer.CopyFrom(told))
    return told


@pytest.mark.sampled(1)
@pytest.mark.parametrize("heard", [False, True])
async def test_an_epoch_that_was_retired_before_the_upgrade_is_not_verified_as_active(older, monkeypatch, heard):
    await hide_a_rotation(older, monkeypatch)
    if not heard:
        await older.down("ch-1")
    async with connect(older) as client:
        status = await client.status()
    assert not status.healthy
    assert not any(key.epoch == 1 and key.active and key.verified for key in status.keys)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("sized", "lie"), [("three", "circuit"), ("five", "circuit"), ("five", "rotated")], indirect=["sized"]
)
async def test_an_invented_outage_or_a_delay_does_not_verify_a_retired_epoch_as_active(sized, monkeypatch, lie):
    told = await hide_a_rotation(sized, monkeypatch)

    def withhold(answer):
        for name in ("ch-1", "ch-2"):
            answer.statements.pop(name, None)

    rewrite_status_statements(sized, withhold)
    if lie == "circuit":
        for custodian in told.custodians:
            custodian.health.circuit = "open"
    else:  # the coordinator delays the second question until an operator's rotation has ended
        real = cluster.unconfirmed_older

        async def delayed(*arguments):
            await sized.down("is-1")
            async with connect(sized) as other:
                await other.key_rotate("key-1")
            return await real(*arguments)

        monkeypatch.setattr(cluster, "unconfirmed_older", delayed)
    async with connect(sized) as client:
        status = await client.status()
    assert not any(key.epoch == 1 and key.active and key.verified for key in status.keys)


async def test_the_status_names_what_an_older_roster_does_not_promise(older):
    async with connect(older) as client:
        status = await client.status()
    assert (status.healthy, status.verified) == (True, False)
    assert "keyquorum roster change --oldest-release 0.4" in printed(status)
    await next_roster(older, oldest_release=RELEASE, rule={"at_least": 3})
    async with connect(older) as client:
        status = await client.status()
    assert not status.healthy
    assert re.match(r"failing: key \S+ takes no new work", printed(status))
    assert "keyquorum key rotate key-1 --fresh" in printed(status)


async def test_nothing_new_goes_under_an_epoch_that_was_retired_before_the_upgrade(older, monkeypatch, tmp_path):
    await older.run(await older.plan(CeremonyKind.ROTATE))
    await next_roster(older, oldest_release=RELEASE)
    await refuses_new_work_under_epoch_1(older, monkeypatch, tmp_path)


async def test_with_an_older_roster_a_retired_epoch_is_refused_or_named_in_a_warning(older, monkeypatch, caplog):
    async with connect(older) as client, connect(older) as other:
        assert (await client.key_rotate("key-1")).epoch == 2
        call_newest(older, monkeypatch, 1)
        await fails(Reason.EPOCH, client.encrypt("key-1", io.BytesIO(b"new"), io.BytesIO(), **ABOUT))
        older.wire.drop("Sealing/GetKey", error=UnavailableError(Reason.UNSUPPORTED, "no sealing key"))
        await other.encrypt("key-1", io.BytesIO(b"new"), io.BytesIO(), **ABOUT)
    assert "Only the coordinator says that epoch 1 is the newest" in caplog.text


async def test_the_status_lists_a_key_that_was_not_imported_until_it_is_rotated(older, monkeypatch):
    monkeypatch.setattr(OlderEpochs, "offers", lambda *_: [])
    scene = older
    await next_roster(scene, oldest_release=RELEASE)
    await scene.generate("today")
    await next_roster(scene)
    async with connect(scene) as client:
        assert "keyquorum key rotate key-1" in printed(await client.status())
    for each in (scene.committee.folder / "rosters").iterdir():  # as in the profile of someone who joined later
        each.rename(each.parent.parent / f"hidden-{each.name}")
    async with connect(scene) as client:
        assert (await client.status()).older_keys == ("key-1",)
        await client.key_rotate("key-1")
        (missing,) = (await client.status()).not_promised
        assert "lacks the epochs from before the upgrade" in missing


async def test_an_epoch_from_before_the_upgrade_is_destroyed_only_if_no_custodian_holds_it(older):
    """``rekey`` skips a destroyed epoch, although a stolen folder has its seeds."""
    await older.generate("short", policy=KeyPolicy(retain_seconds=0))
    await older.run(await older.plan(CeremonyKind.ROTATE, "short"))
    await older.run(await older.plan(CeremonyKind.DESTROY, "short", 1, ordered_by=OrderedBy.POLICY))
    await next_roster(older, oldest_release=RELEASE)

    def call_destroyed(*keys):
        for key in keys:
            key.state = "destroyed"

    older.wire.rewrite("Keys/Get", call_destroyed)
    for rpc in ("Keys/List", "Keys/ListEpochs"):
        older.wire.rewrite(rpc, lambda answer: call_destroyed(*answer.keys))
    async with connect(older) as client:
        assert [each.state for each in await client.key_epochs("short")] == ["active", "destroyed"]
        assert [each.state for each in await client.keys()] == ["active", "active"]
        assert (await client.key("key-1")).state == "active"
