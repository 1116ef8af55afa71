"""The promises hold where a roster changes under running work."""

import asyncio
import shutil
from dataclasses import replace

import pytest

import keyquorum.aio
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import sign_roster
from keyquorum_gpu_worker.cluster.epochs import confirm, rules_of
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.support.bed.cluster import (
    ABOUT,
    connect,
    next_roster,
    running_cluster,
    scene,
    without_previous_rules,
)
from tests.support.boards.profiles import follow, program
from tests.support.ceremonies import refused
from tests.support.custodian import PASSPHRASE
from tests.support.keys.earlier_quorums import forge, stub, zeros
from tests.support.keys.epochs import DAY, call, committee
from tests.support.keys.invented_epochs import WorkerLink
from tests.support.scenes.transitions import enter_offers, vouch

__all__ = ["committee", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("history", ["not copied", "late", "never"])
async def test_a_running_client_reads_data_of_a_roster_that_its_copied_profile_skips(scene, history):
    folder = scene.committee.folder
    async with program(scene) as client:
        await next_roster(scene)
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        async with connect(scene) as other:
            secret = await other.cipher("key-1", **ABOUT).encrypt(b"x")
        await next_roster(scene, rule={"at_least": 3})
        if history != "not copied":
            (folder / "copy").mkdir()
            shutil.copy(folder / "roster.json", folder / "copy")
            text = connect(scene).profile.path.read_text()
            client.profile.path.write_text(text.replace("roster.json", "copy/roster.json"))
        await client.status()
        if history == "late":
            shutil.copytree(folder / "rosters", folder / "copy/rosters")
            async with keyquorum.aio.connect(client.profile.path, passphrase=PASSPHRASE) as command:
                assert await command.cipher("key-1", **ABOUT).decrypt(secret) == b"x"
            await asyncio.sleep(1.1)
        assert await client.cipher("key-1", **ABOUT).decrypt(secret) == b"x"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", [{"rule": {"at_least": 3}}, {"add": ("ch-2", "CH"), "rule": {"at_least": 3}}])
async def test_an_honest_job_on_a_retired_epoch_outlasts_a_new_committee(scene, change):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    true = (await scene.running.server.ceremonies.key("key-1", 2)).certificate
    rules = rules_of(pb.Job(certificate=true), peek_certificate(true).plan, scene.committee.roster)
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await next_roster(scene, **change)
    link = WorkerLink(scene)
    await confirm(link, rules, scene.committee.roster, patience=3)
    assert link.calls


async def test_a_dropped_limit_is_not_reported_although_an_equal_one_was_decided_before(scene):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))

    def enter_first_again(request):
        request.content = first.setdefault("content", request.content)

    async with program(scene) as client:
        cipher, first = client.cipher("key-1", **ABOUT), {}
        with scene.wire.rewrite_requests("Changes/Enter", enter_first_again):
            await cipher.set_oldest(2)
        await cipher.set_oldest(1)
        await next_roster(scene)
        follow(scene, client.profile.path)
        with scene.wire.rewrite_requests("Changes/Enter", enter_first_again), pytest.raises(keyquorum.KeyquorumError):
            await cipher.set_oldest(2)
        assert (await cipher.state()).oldest == 1
        await cipher.set_oldest(2)  # the coordinator is honest again
        assert (await cipher.state()).oldest == 2


def test_restarts_and_one_liars_cosignatures_do_not_extend_a_view(committee):
    enter_offers(committee, *committee.ids)
    vouch(committee)
    request = EndorseRequest(key_id="key-1", epoch=1)
    call(committee.nodes["ch-1"], "Endorse", request)
    for _ in range(3):
        committee.clock.now += DAY // 2
        committee.close()
        committee.open("ch-1", shown=False)
        vouch(committee, ["ch-1"], keys=["no-1"])
    refused(Reason.LEDGER_UNWITNESSED, call, committee.nodes["ch-1"], "Endorse", request)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("reuse", ["0s", "1h"])
async def test_an_invented_slot_takes_no_data_after_a_stricter_roster(scene, monkeypatch, reuse):
    """Three liars stand in for the stolen keys of a hidden roster's predecessor."""
    without_previous_rules(monkeypatch)
    monkeypatch.setattr("tests.support.keys.earlier_quorums.LIARS", scene.committee.ids)
    async with program(scene) as client:
        cipher, rule = client.cipher("key-1", reuse=reuse, **ABOUT), scene.committee.quorum
        await cipher.prepare()
        await next_roster(scene, rule={"at_least": 3})
        zeros(scene, stub(client), rule, 1)
        await cipher.encrypt(b"the stated limit")
        await cipher.decrypt(forge(cipher._scope, 1, b"the stated limit"))
        follow(scene, client.profile.path)
        await client.status()
        with pytest.raises(keyquorum.KeyquorumError, match="QUORUM_RULE"):
            await cipher.encrypt(b"new")


def write_into(profile, scene, roster):
    (scene.committee.folder / "other.json").write_bytes(sign_roster(roster, [scene.committee.operator.identity]))
    text = profile.path.read_text().replace("pinned.json", "other.json")
    profile.path.write_text(text.replace(profile.roster.digest, roster.digest))
    assert keyquorum.load_profile(profile.path).roster == roster


@pytest.mark.sampled(1)
@pytest.mark.parametrize("other", ["earlier", "foreign"])
async def test_a_running_client_takes_no_earlier_or_foreign_roster_from_its_file(scene, other):
    before = scene.committee.roster
    await next_roster(scene)
    true = scene.committee.roster
    async with program(scene) as client:
        foreign = replace(true, version=9, first_roster="ab" * 32, previous="cd" * 32)
        write_into(client.profile, scene, before if other == "earlier" else foreign)
        assert (await client.status()).roster.digest == true.digest


@pytest.mark.sampled(1)
@pytest.mark.parametrize("date", [253402300799, 2**53 - 1])
async def test_service_returns_after_a_replayed_certificate_with_a_far_date(scene, date):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    server = scene.running.server
    old = (await server.ceremonies.key("key-1", 2)).certificate
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await server.changes.contents.keep(old)
    await server.sequencer.append(ledger_entry_of(old, date).to_bytes(), b"hostile")
    async with program(scene) as client:
        await next_roster(scene)
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        cipher = client.cipher("key-1", **ABOUT)
        assert await cipher.prepare() == 4
        await cipher.set_oldest(4)
        assert await cipher.decrypt(await cipher.encrypt(b"x")) == b"x"
