"""Promise: custodians that missed an epoch, with corrupt ones and the coordinator, can neither hide nor invent one.

Here ``is-1`` is honest and has everything, ``ch-1`` is honest and has missed something, and ``no-1`` is corrupt.
"""

from __future__ import annotations

import asyncio
import dataclasses
import io
import os
from unittest.mock import Mock

import pytest

from keyquorum.admin.rosters import rekeying
from keyquorum.cli.commands.rosters import rekey
from keyquorum.cluster import keys as keyring
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.migration.old_epochs import OlderEpochs
from keyquorum_protos.v1.coordinator_pb2 import ListKeysResponse
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.support.bed.cluster import (
    ABOUT,
    call_newest,
    connect,
    fails,
    hide_epoch,
    next_roster,
    printed,
    without_repairs,
)
from tests.support.bed.lies import rewrite_epoch_list, together, withhold_statements
from tests.support.ceremonies import Make, Rebuild, refused
from tests.support.client_world import job_folder
from tests.support.custodian import build_committee
from tests.support.keys.epochs import call, lose_epoch, never_got
from tests.support.keys.invented_epochs import invent
from tests.support.keys.retired_epochs import Job, pass_time, served
from tests.support.legacy.committees import keep_back_the_list_of, open_older_committee
from tests.support.legacy.older_cluster import older
from tests.support.scenes.ceremony_scene import open_scene
from tests.support.scenes.changes import let_ledger_decide
from tests.support.scenes.transitions import enter_offers, vouch

__all__ = ["older"]
pytestmark = pytest.mark.slow


def deny_the_ledger(scene):
    """``no-1`` lists nothing that it only knows from the ledger."""
    rewrite_epoch_list(scene, "no-1", lambda listed: listed.ClearField("lacking"))


def hide_key(scene, key_id):
    def edit(answer):
        for key in [key for key in answer.keys if key.key_id == key_id]:
            answer.keys.remove(key)

    return together(*(scene.wire.rewrite(rpc, edit) for rpc in ("Keys/List", "Keys/ListEpochs")))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("honest_list", ["entered", "kept back"])
async def test_an_epoch_that_was_retired_before_the_upgrade_takes_no_new_data(
    older, monkeypatch, tmp_path, honest_list
):
    await older.run(await older.plan(CeremonyKind.ROTATE))
    never_got(older, "key-1", 2)
    if honest_list == "kept back":
        keep_back_the_list_of(monkeypatch, "is-1")
    await next_roster(older, oldest_release=RELEASE)
    call_newest(older, monkeypatch, 1)
    withhold_statements(older, "is-1")
    async with connect(older) as client:
        assert (await client.key("key-1")).state == "unconfirmed"
        await fails(Reason.NO_QUORUM, client.data_key("key-1", **ABOUT))
        await fails(Reason.NO_QUORUM, client.encrypt("key-1", io.BytesIO(b"new"), io.BytesIO(), **ABOUT))
        await fails(Reason.NO_QUORUM, client.key_export("key-1"))
        await fails(Reason.NO_QUORUM, client.cipher("key-1", name="secrets", **ABOUT).encrypt(b"new"))
        error = await fails(Reason.NO_QUORUM, client.submit(job_folder(tmp_path / "job"), key="key-1"))
        assert "not confirmed as its newest" in error.message
        assert "Key key-1 takes no new work" in printed(await client.status())
        hide_key(older, "key-1")  # the client then takes the epoch from the custodians' lists
        assert [each.state for each in await client.keys()] == ["unconfirmed"]


async def test_a_quorum_reads_before_the_import_and_writes_after_it(older, monkeypatch):
    stored, read = io.BytesIO(), io.BytesIO()
    async with connect(older) as client:
        await client.encrypt("key-1", io.BytesIO(b"old"), stored, **ABOUT)
    with monkeypatch.context() as patch:
        keep_back_the_list_of(patch, "is-1")
        await next_roster(older, oldest_release=RELEASE)
        async with connect(older) as client:
            with withhold_statements(older, "is-1"):
                await client.decrypt(io.BytesIO(stored.getvalue()), read)
                assert read.getvalue() == b"old"
                assert [each.state for each in await client.key_epochs("key-1")] == ["unconfirmed"]

    honest = keyring.get_key

    async def then_import(*arguments, **options):
        found = await honest(*arguments, **options)
        await older.running.server.changes.take_offers(decide=True)
        return found

    async with connect(older) as client:
        with monkeypatch.context() as patch:
            patch.setattr(keyring, "get_key", then_import)
            patch.setattr(keyring, "_IMPORT_RETRIES", 1)
            await client.key_export("key-1")  # it waits for the import
        assert (await client.status()).not_promised == ()
        withhold_statements(older, "is-1")
        with await client.data_key("key-1", **ABOUT) as key:
            assert key.epoch == 1


async def test_a_rotation_ends_the_false_claim_of_a_later_epoch(older, monkeypatch):
    honest = OlderEpochs._entries

    def entries(own):
        return (
            *honest(own),
            *([f"key-1/9/{'a' * 64}/held"] if own is older.committee.nodes["no-1"].older_epochs else []),
        )

    monkeypatch.setattr(OlderEpochs, "_entries", entries)
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        assert [each.state for each in await client.keys()] == ["unconfirmed"]
        await client.key_rotate("key-1")
        assert [each.state for each in await client.key_epochs("key-1")] == ["active", "retired"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("made", ["before the upgrade", "after the upgrade"])
async def test_those_that_never_got_a_key_or_epoch_do_not_help_to_hide_it(older, made):
    if made == "after the upgrade":
        await next_roster(older, oldest_release=RELEASE)
    await older.generate("hidden")
    await older.generate("short", policy=KeyPolicy(retain_seconds=0))
    for _ in range(2):
        await older.run(await older.plan(CeremonyKind.ROTATE, "short"))
    if made == "before the upgrade":
        await next_roster(older, oldest_release=RELEASE)
    await older.run(await older.plan(CeremonyKind.DESTROY, "short", 1, ordered_by=OrderedBy.POLICY))
    never_got(older, "hidden", 1)
    deny_the_ledger(older)
    with hide_key(older, "hidden"):
        async with connect(older) as client:
            error = await fails(Reason.NO_QUORUM, client.keys())
            assert "key hidden" in str(error.actual)
    async with connect(older) as client:
        assert [each.key_id for each in await client.keys()] == ["hidden", "key-1", "short"]
        with hide_epoch(older, 1):  # an erased epoch need not be listed
            assert [each.epoch for each in await client.key_epochs("short")] == [3, 2]
        never_got(older, "short", 2)
        hide_epoch(older, 2)
        await fails(Reason.NO_QUORUM, client.key_epochs("short"))


async def test_a_custodian_without_an_older_epoch_objects_to_lies_about_it(older, monkeypatch):
    await older.run(await older.plan(CeremonyKind.ROTATE))
    await older.run(await older.plan(CeremonyKind.ROTATE))
    false = {where: invent(older.committee, *where) for where in [("key-1", 2), ("no-key", 2)]}
    await next_roster(older, oldest_release=RELEASE)
    never_got(older, "key-1", 2)
    withhold_statements(older, "is-1")
    ceremonies, liar = older.running.server.ceremonies, older.committee.nodes["no-1"].older_epochs
    real = await ceremonies.key("key-1", 2)
    shown = dataclasses.replace(real, state="destroyed")

    async def key(*_):
        return shown

    monkeypatch.setattr(ceremonies, "key", key)
    monkeypatch.setattr(liar, "has_seeds", lambda _: False)
    async with connect(older) as client:
        assert (await client.key("key-1", 2)).state == "retired"
        for (key_id, epoch), certificate in false.items():
            shown = dataclasses.replace(real, key_id=key_id, certificate=certificate)
            said = f"{epoch}/{peek_certificate(certificate).digest}"
            monkeypatch.setattr(liar, "stated", lambda _, said=said: said)
            await fails(Reason.EPOCH, client.key(key_id, epoch))


async def test_a_destroyed_epoch_does_not_hide_the_later_ones(older):
    """``renew`` spares a destroyed key, so its stolen seeds would stay in use."""
    await next_roster(older, oldest_release=RELEASE)
    await older.generate("short", policy=KeyPolicy(retain_seconds=0))
    await older.run(await older.plan(CeremonyKind.ROTATE, "short"))
    await older.run(await older.plan(CeremonyKind.DESTROY, "short", 1, ordered_by=OrderedBy.POLICY))
    never_got(older, "short", 2, ["no-1"])
    deny_the_ledger(older)
    withhold_statements(older, "is-1")
    shown = ListKeysResponse(keys=[*await older.epochs("key-1"), (await older.epochs("short"))[-1]])
    for rpc in ("Keys/List", "Keys/ListEpochs"):
        older.wire.rewrite(rpc, lambda answer: answer.CopyFrom(shown))
    async with connect(older) as client:
        error = await fails(Reason.NO_QUORUM, client.keys())
        assert "key short, or a later epoch" in str(error.actual)


async def test_a_rotation_cannot_go_back_before_the_imported_epoch(tmp_path, monkeypatch):
    """Release 0.1 has rotated with ``a``, ``d`` and ``e``. The corrupt ``d`` and ``e`` deny that after the import."""
    without_repairs(monkeypatch)
    committee = build_committee(tmp_path / "custodians", [(f"{each}-1", "CH") for each in "abcde"], {"at_least": 3})
    async with open_scene(committee, tmp_path / "coordinator") as scene:
        await scene.generate(policy=KeyPolicy(absent_at_most=1))
        await scene.run(await scene.plan(CeremonyKind.ROTATE, policy=KeyPolicy(absent_at_most=1, lease_seconds=1800)))
        never_got(scene, "key-1", 2, ["b-1", "c-1"])
        await next_roster(scene, oldest_release=RELEASE)
        back = dataclasses.replace(await scene.plan(CeremonyKind.ROTATE, epoch=1), epoch=3)
        async with connect(scene) as client:
            imported = await client.key("key-1")
            assert (imported.epoch, imported.state) == (2, "active")
            made = EpochCertificate(back, tuple(os.urandom(32) for _ in range(committee.quorum.seed_count)), ("a-1",))
            signers = [committee.nodes[name].keystore.identity() for name in made.signers]
            certificate = sign_many(signers, CERTIFICATE_TYPE, made.to_payload())
            assert not await scene.running.server.changes.settle(certificate)
            assert await client.key("key-1") == imported


async def test_a_fresh_epoch_replaces_an_imported_one_that_no_repair_brings_back(older):
    await older.run(await older.plan(CeremonyKind.ROTATE))
    await next_roster(older, oldest_release=RELEASE)
    never_got(older, "key-1", 2, older.committee.ids)
    async with connect(older) as client:
        async with asyncio.timeout(30):
            assert (await client.key_rotate("key-1", renew=True, progress=lambda _: older.approve())).epoch == 3
        with await client.data_key("key-1", **ABOUT) as key:
            assert key.epoch == 3


async def test_one_operator_cannot_replace_an_imported_epoch_whose_policy_a_custodian_cannot_see(older):
    await older.run(await older.plan(CeremonyKind.ROTATE))
    await next_roster(older, oldest_release=RELEASE)
    never_got(older, "key-1", 2)
    plan = dataclasses.replace(await older.plan(CeremonyKind.ROTATE), kind=CeremonyKind.GENERATE)
    context = older.committee.nodes["ch-1"].ceremonies._context
    await check_making(context, plan, ["olga"])
    await fails(Reason.KEY_STATE, check_making(context, plan, []))
    await fails(Reason.KEY_STATE, check_making(context, dataclasses.replace(plan, kind=CeremonyKind.ROTATE), ["olga"]))
    await fails(Reason.KEY_STATE, check_making(context, dataclasses.replace(plan, certificate="ab" * 32), ["olga"]))


async def test_an_erasure_that_reached_only_one_custodian_before_the_upgrade_does_not_count(older, monkeypatch):
    """``is-1`` and ``no-1`` still have the seeds, and they are a quorum."""
    await older.run(await older.plan(CeremonyKind.ROTATE))
    erased, liar = older.committee.nodes["ch-1"], "no-1"
    erased.epochs.remove("key-1", 1)
    DestroyParticipant(erased.ceremonies._context)._erase("key-1", 1, None)
    await next_roster(older, oldest_release=RELEASE)
    async with connect(older) as client:
        with (
            monkeypatch.context() as patch,
            older.wire.rewrite("Keys/Get", lambda key: setattr(key, "state", "destroyed")),
            withhold_statements(older, "is-1"),
        ):
            patch.setattr(older.committee.nodes[liar].older_epochs, "has_seeds", lambda _: False)
            assert (await client.key("key-1", 1)).state == "retired"
    async with connect(older) as client, asyncio.timeout(30):
        await client.key_destroy("key-1", 1, progress=lambda _: older.approve())
        assert (await client.key("key-1", 1)).state == "destroyed"


@pytest.mark.parametrize("shown", ["retired", "unconfirmed"])
def test_rekey_spares_no_key_for_an_epoch_that_may_be_invented(monkeypatch, shown):
    """The invented epoch has a committee without the custodian, so the key seems to need no rotation."""
    quorum = Mock(ids=("is-1", "no-1"))
    invented = keyring.KeyRecord("key-1", 1, "", "", 0, (), (), 3, quorum, "", KeyPolicy(), shown)
    spared, ended = (dataclasses.replace(invented, key_id=each, state=each) for each in ("active", "destroyed"))
    later = RefusedError(Reason.EPOCH, "custodians have a later one")
    client, found, said = Mock(), {}, []
    client.keys.return_value = spared, ended, invented
    client.key.side_effect = ended, later if shown == "retired" else invented
    monkeypatch.setattr(rekey, "_wait", Mock(return_value={}))
    monkeypatch.setattr(rekeying, "remaining", Mock(return_value=[]))
    rekey._go_on(client, Mock(after=Mock(id="ch-1")), found, (), (), wait=False, say=said.append)
    assert found["stage"] == "rotate"
    assert [each.split(":")[:2] for each in said] == [["  key-1", " NOT ROTATED"]]


def endorse(node, epoch):
    return call(node, "Endorse", EndorseRequest(key_id="key-1", epoch=epoch))


@pytest.mark.quick
@pytest.mark.parametrize("others", ["list the epoch", "deny it", "are kept back"])
def test_a_custodian_that_missed_a_rotation_endorses_no_sealing_key_after_the_upgrade(tmp_path, others):
    with open_older_committee(tmp_path) as (committee, _):
        Make.rotate(committee, "key-1").activate()
        lose_epoch(committee, "key-1", 2, ["ch-1", "no-1"] if others == "deny it" else ["ch-1"])
        let_ledger_decide(committee)
        enter_offers(committee, *(["ch-1"] if others == "are kept back" else committee.ids))
        vouch(committee)
        refused(
            Reason.KEY_STATE if others == "list the epoch" else Reason.NO_QUORUM, endorse, committee.nodes["ch-1"], 1
        )
        if others == "list the epoch":
            assert endorse(committee.nodes["is-1"], 2)
            pass_time(committee, 3600)
            assert served(committee, Job(committee).request()) == set()


def test_a_repair_does_not_make_an_epoch_active_that_is_older_than_the_imported_one(tmp_path):
    with open_older_committee(tmp_path) as (committee, _):
        Make.rotate(committee, "key-1").activate()
        for epoch in (2, 1):
            lose_epoch(committee, "key-1", epoch, ["no-1"])
        let_ledger_decide(committee)
        enter_offers(committee, *committee.ids)
        vouch(committee)
        Rebuild(committee, "key-1", 1, "no-1").restore()
        assert committee.nodes["no-1"].epochs.active("key-1", 1).state == "retired"
