"""Promise: a client believes only custodians about keys and their health. The coordinator here is real, and lies."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import io
import os
import re
from unittest.mock import patch

import pytest
from sqlalchemy import delete, func, select

from keyquorum.addons.console.followed_jobs import FollowedJobs
from keyquorum.addons.console.views import ConsolePages
from keyquorum.admin.keys.outcomes import NewEpoch
from keyquorum.cli import run
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.keys import record
from keyquorum.cluster.profile import load_profile
from keyquorum.jobs.packed.committee import fetch_committee, open_committee
from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver, StepAnswers
from keyquorum_coordinator.data.sealing_tables import EndorsementRow
from keyquorum_coordinator.storage.database import KeyRow
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_protos.v1.coordinator_pb2 import Key, ListKeysResponse
from keyquorum_runtime.tls.connections import MAX_MESSAGE
from tests.support.bed.cluster import (
    ABOUT,
    awaited_keys,
    call_newest,
    connect,
    fails,
    hide_epoch,
    next_roster,
    printed,
    running_cluster,
    scene,
    without_previous_rules,
)
from tests.support.bed.console import browser_request, console_user
from tests.support.bed.lies import (
    withhold_statements,
)
from tests.support.client_world import job_folder
from tests.support.keys.retired_epochs import refuses_new_work_under_epoch_1
from tests.support.scenes.ceremony_scene import refusal

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def hang(*_):
    await asyncio.Event().wait()


async def test_a_rotation_that_never_entered_the_ledger_is_not_reported_as_done(scene, monkeypatch):
    honest = CeremonyDriver.ask

    async def nothing(*_):
        pass

    async def ask(self, step, *arguments, **options):
        return StepAnswers({}, {}) if step is CeremonyStep.ACTIVATE else await honest(self, step, *arguments, **options)

    monkeypatch.setattr(CeremonyDriver, "decide", nothing)
    monkeypatch.setattr(CeremonyDriver, "ask", ask)
    async with connect(scene) as client:
        error = await fails(Reason.LEDGER_UNWITNESSED, client.key_rotate("key-1"))
        assert "is not known to be in the ledger" in error.message
        await fails(Reason.EPOCH, client.key("key-1"))
        await fails(Reason.LEDGER_UNWITNESSED, client.key_create("key-2"))
        await fails(Reason.EPOCH, client.keys())
        shown = {(each.key_id, each.epoch): (each.state, each.verified) for each in (await client.status()).keys}
        assert shown["key-1", 1] == ("active", True)
        assert not shown["key-1", 2][1]


async def test_statements_that_come_with_a_rotation_count_only_if_all_are_there_and_fresh(scene, monkeypatch):
    asked, honest, replayed = [], NewEpoch._require_committed, {}

    async def ask_again(self, made):
        asked.append(made.plan.epoch)
        await honest(self, made)

    def edit(event):
        if not event.statements:
            return
        if not replayed:
            replayed.update(event.statements)
        if lie == "one is missing":
            del event.statements["no-1"]
        if lie == "older":
            event.statements.update(replayed)

    monkeypatch.setattr(NewEpoch, "_require_committed", ask_again)
    scene.wire.rewrite("Keys/RunCeremony", edit)
    async with connect(scene) as client:
        for lie in ("none", "one is missing", "older", "late"):
            monkeypatch.setattr("keyquorum.admin.keys.outcomes._EARLY_SECONDS", -1 if lie == "late" else 3600)
            await client.key_rotate("key-1")
    assert asked == [3, 4, 5]


async def test_nothing_new_goes_under_a_retired_epoch(scene, monkeypatch, tmp_path):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    await refuses_new_work_under_epoch_1(scene, monkeypatch, tmp_path)


async def test_a_client_that_knows_the_old_epoch_moves_to_the_new_one(scene):
    async with connect(scene) as client, connect(scene) as operator:
        with await client.data_key("key-1", **ABOUT) as before:
            assert before.epoch == 1
        assert (await operator.key_rotate("key-1")).epoch == 2
        with await client.data_key("key-1", **ABOUT) as after:
            assert after.epoch == 2


@pytest.mark.quick
@pytest.mark.parametrize("coordinator", ["honest", "takes the job", "hides the new epoch"])
async def test_a_job_that_begins_under_the_last_known_epoch_gets_no_files_if_it_is_retired(
    scene, tmp_path, monkeypatch, coordinator
):
    monkeypatch.setattr("keyquorum.jobs.newest_epoch._LAST_CALL_SECONDS", 600)
    folder = job_folder(tmp_path / "job")
    async with connect(scene) as client, connect(scene) as operator:
        earlier = {(await client.submit(folder, key="key-1")).id for _ in range(2)}
        await operator.key_rotate("key-1")
        if coordinator != "honest":
            monkeypatch.setattr("keyquorum_coordinator.api.requests.jobs.is_retired", lambda *_: False)
        if coordinator == "hides the new epoch":
            call_newest(scene, monkeypatch, 1)
            await fails(Reason.EPOCH, client.submit(folder, key="key-1"))
        else:
            assert (await client.submit(folder, key="key-1")).job.epoch == 2
    stored, _ = await scene.running.server.jobs.of_owner("alice", 10, "", 1 << 20)
    found = sorted((job.epoch, job.state, bool(job.opening)) for job in stored if job.job_id not in earlier)
    stray, good = (1, "cancelled", False), (2, "ready", True)
    assert found == {"honest": [good], "takes the job": [stray, good], "hides the new epoch": [stray]}[coordinator]


async def test_a_job_under_an_epoch_that_is_not_confirmed_does_not_wait_for_the_coordinator(
    scene, tmp_path, monkeypatch
):
    monkeypatch.setattr("keyquorum.jobs.newest_epoch._LAST_CALL_SECONDS", 0)
    async with connect(scene) as client, connect(scene) as operator:
        await client.key("key-1")
        await operator.key_rotate("key-1")
        call_newest(scene, monkeypatch, 1)
        scene.wire.rewrite_requests("Jobs/Submit", hang)
        await fails(Reason.EPOCH, client.submit(job_folder(tmp_path / "job"), key="key-1"))


async def test_a_quorum_confirms_a_known_epoch_and_all_are_asked_if_it_does_not(scene, tmp_path, monkeypatch):
    changes, folder, heard = scene.running.server.changes, job_folder(tmp_path / "job"), []
    honest = changes.ask

    async def ask(question, *, quorum_only=False, **_):
        answer = await honest(question, quorum_only=quorum_only)
        if question.keys:
            if quorum_only and heard:
                del answer.statements[min(answer.statements)]
            heard.append(len(answer.statements))
        return answer

    monkeypatch.setattr("keyquorum_coordinator.ledger.changes._LOOK_UP_SECONDS", 60)
    async with connect(scene) as client:
        await client.key("key-1")
        monkeypatch.setattr(changes, "ask", ask)
        jobs = [await client.submit(folder, key="key-1") for _ in range(2)]
        assert {each.id for each in await client.jobs()} == {each.id for each in jobs}
    quorum, short, everyone = heard
    assert short < quorum < everyone == len(scene.committee.ids)


async def test_a_custodian_that_hangs_does_not_delay_a_look_up(scene):
    scene.wire.rewrite_requests("LedgerCopies/State", hang, at="no-1")
    async with connect(scene) as client:
        assert (await client.key("key-1")).epoch == 1
        assert [each.serving for each in (await client.status()).custodians] == [True, True, False]


async def test_an_error_about_the_sealing_key_selects_no_other_format(scene):
    async with connect(scene) as client:
        for reason in (Reason.UNSUPPORTED, Reason.NO_QUORUM):
            out = io.BytesIO()
            with scene.wire.drop("Sealing/GetKey", error=UnavailableError(reason, "no sealing key")):
                error = await fails(reason, client.encrypt("key-1", io.BytesIO(b"new"), out, **ABOUT))
            assert not out.getvalue()
        assert "--data-key" in error.next_step
        assert (await client.encrypt("key-1", io.BytesIO(b"new"), out, data_key=True, **ABOUT)).sealed is None


async def test_a_notice_that_overtakes_an_erasure_cancels_its_ceremony(scene, monkeypatch):
    await scene.generate("short", policy=KeyPolicy(retain_seconds=0))
    await scene.run(await scene.plan(CeremonyKind.ROTATE, "short"))
    honest = CeremonyDriver.decide
    async with connect(scene) as client:

        async def decide(self, *arguments):
            await client.data_register("short", 1, ["ab" * 32])
            await honest(self, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(CeremonyDriver, "decide", decide)
            error = await refusal(
                scene.run(await scene.plan(CeremonyKind.DESTROY, "short", 1, ordered_by=OrderedBy.POLICY))
            )
        assert "came too late" in error.message
        assert (await scene.ceremonies("short"))[0].step == "cancelled"
        await client.data_deregister("short", 1, None)
        await scene.run(await scene.plan(CeremonyKind.DESTROY, "short", 1, ordered_by=OrderedBy.POLICY))
        call_newest(scene, monkeypatch, 2)
        assert (await client.key("short", 1)).state == "destroyed"
        await fails(Reason.KEY_STATE, client.data_register("short", 1, ["cd" * 32]))


async def test_the_status_shows_what_custodians_signed(scene):
    server = scene.running.server
    async with connect(scene) as client:
        before = await server.status_reporter.status()
        await client.key_rotate("key-1")
        await client.key_create("key-2")
        scene.wire.rewrite("Cluster/Status", lambda answer: answer.CopyFrom(before))
        with scene.wire.record("Keys/ListEpochs") as fetched:
            status = await client.status()
        assert not fetched, "no certificate is needed"
        rows = [(each.key_id, each.epoch, each.state, each.verified) for each in status.keys]
        assert rows == [("key-1", 2, "active", True), ("key-1", 1, "retired", True), ("key-2", 1, "active", True)]
        assert status.keys[0].record == await client.key("key-1")
        assert (status.healthy, status.not_promised) == (True, ())
        assert (await client.status()).keys is status.keys, "an unchanged list is not read again"

        await scene.down("no-1")
        status = await client.status()
        assert [(each.serving, each.verified) for each in status.custodians] == [(True, True)] * 2 + [(False, False)]
        assert "no signed statement" in printed(status)
        assert status.keys[0].survival.losses == 0

        await scene.down("is-1")
        before.ClearField("epochs")
        before.ClearField("keys_digest")
        assert not (await client.status()).healthy


async def test_no_invented_outage_is_marked_as_verified(scene):
    """All custodians serve, and sign that. The coordinator says that it has paused them."""

    def call_paused(status):
        for custodian in status.custodians:
            custodian.health.circuit = "open"

    async with console_user(scene) as user:
        views, client = ConsolePages(user, FollowedJobs()), await user.client()

        async def unverified():
            page = re.sub(r"<[^>]*>", "", (await views.cluster(browser_request())).body.decode())
            marked = "|".join(re.findall(r"(.*) unverified\s", page))
            return [each for each in facts if each in marked]

        facts = ["no quorum", "are available", "paused", "Readiness"]
        assert await unverified() == []
        scene.wire.rewrite("Cluster/Status", call_paused)
        assert await unverified() == facts
        assert "failures*" in printed(await client.status())


async def test_the_list_of_keys_has_what_the_coordinator_left_out(scene):
    await scene.generate("key-2")
    earlier = ListKeysResponse(keys=await scene.epochs("key-1"))
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    scene.wire.rewrite("Keys/List", lambda answer: answer.CopyFrom(earlier))
    async with connect(scene) as client:
        assert [(each.key_id, each.epoch) for each in await client.keys()] == [("key-1", 2), ("key-2", 1)]
        await scene.down("no-1")
        scene.committee.nodes["is-1"].epochs.remove("key-2", 1)  # it helps to hide the key
        await fails(Reason.NO_QUORUM, client.keys())


async def test_one_quorum_confirms_active_epochs_and_all_are_asked_if_it_does_not(scene, monkeypatch):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    changes, asked, silent = scene.running.server.changes, [], []
    honest = changes.ask

    async def ask(question, *handles, quorum_only=False, **how):
        answer = await honest(question, *handles, **how)
        if question.keys or question.status:
            asked.append(quorum_only)
            if quorum_only and silent:
                answer.ClearField("statements")
        return answer

    monkeypatch.setattr(changes, "ask", ask)
    async with connect(scene) as client:
        found = await client.keys(), await client.key("key-1", 2)
        assert asked == [True, True]
        silent.append(True)
        assert (await client.keys(), await client.key("key-1", 2)) == found
        call_newest(scene, monkeypatch, 2)
        silent.clear()
        assert (await client.key("key-1", 1)).state == "retired"


async def test_decrypt_signs_nothing_unless_a_quorum_confirms_the_epoch(scene, tmp_path):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    async with connect(scene) as client:
        assert (await client.encrypt("key-1", b"data", tmp_path / "sealed", **ABOUT)).sealed
    withhold_statements(scene, *scene.committee.ids)
    async with connect(scene) as client:
        with scene.wire.record("Keys/Derive") as signed_requests:
            await fails(Reason.NO_QUORUM, client.decrypt(tmp_path / "sealed", tmp_path / "plain"))
    assert not signed_requests
    assert not (tmp_path / "plain").exists()


async def test_a_coordinator_cannot_change_what_a_custodian_attached(scene):
    def edit(answer):
        for digest, data in list(answer.contents.items()):
            answer.contents[digest] = data.replace(b"key-1", b"key-9")

    scene.wire.rewrite("Changes/State", edit)
    async with connect(scene) as client:
        status = await client.status()
    assert (status.healthy, [each.key_id for each in status.keys]) == (False, ["key-1"])


async def test_the_status_names_a_key_that_takes_no_new_work(scene, monkeypatch):
    without_previous_rules(monkeypatch)
    await next_roster(scene, rule={"at_least": 3})
    async with connect(scene) as client:
        status = await client.status()
    assert not status.healthy
    assert re.match(r"failing: key \S+ takes no new work", printed(status))
    assert "keyquorum key rotate key-1 --fresh" in printed(status)


async def test_a_quorum_of_an_earlier_roster_cannot_make_its_receipts_count(scene):
    committee, before = scene.committee, scene.committee.quorum
    await scene.generate("key-3")
    plan = committee.plan(
        "key-2", 2, kind=CeremonyKind.ROTATE, certificate="0" * 64, policy=KeyPolicy(absent_at_most=1)
    )
    made_up = EpochCertificate(plan, tuple(os.urandom(32) for _ in range(before.seed_count)), ("no-1",))
    liars = [committee.nodes[name].keystore.identity() for name in made_up.signers]
    forged = sign_many(liars, CERTIFICATE_TYPE, made_up.to_payload())
    await next_roster(scene, rule={"at_least": 3})
    async with connect(scene) as client:
        await client.key_create("key-2")
        assert (await client.key_rotate("key-2")).quorum != before

    def forge(key):
        if key.key_id == "key-2":
            key.certificate = forged

    forgery = scene.wire.rewrite("Keys/Get", forge)
    async with connect(scene) as client:
        session, connection = client._session, client._session.connection("owner")
        await fails(Reason.EPOCH, session.made_for(connection, "key-2", 2))
        for earlier in ("key-1", "key-3"):
            assert (await session.made_for(connection, earlier, 1)).quorum == before
            job = JobBinding("a" * 26, bytes(32), earlier, 1)  # the same for a reader without a network
            proof = await fetch_committee(connection, client.profile, job)
            assert open_committee(proof, job, committee.roster).quorum == before
        job = JobBinding("a" * 26, bytes(32), "key-2", 2)
        await fails(Reason.EPOCH, fetch_committee(connection, client.profile, job))
    forgery.end()
    withhold_statements(scene, *committee.ids)  # today's committee needs no statements
    async with connect(scene) as client:
        assert (await client._session.made_for(client._session.connection("owner"), "key-2", 2)).quorum != before
        assert await fetch_committee(client._session.connection("owner"), client.profile, job) is None


async def test_a_huge_answer_of_one_custodian_is_not_passed_on(scene):
    huge = bytes(MAX_MESSAGE - 16)
    scene.wire.rewrite("LedgerCopies/State", lambda answer: setattr(answer, "statement", huge), at="no-1")
    async with connect(scene) as client:
        found = (await client._session.changes("owner").about_owner("alice")).statements.fingerprint_of("alice")
    assert found == scene.committee.owner.identity.public.fingerprint


async def test_one_custodian_neither_hides_a_certificate_nor_fills_the_database(scene):
    server = scene.running.server
    real = (await server.ceremonies.key("key-1", 1)).certificate
    false = sign_many([Identity.generate()], CERTIFICATE_TYPE, peek_certificate(real).to_payload())
    liar = next(iter(server.fanout.links))
    await server.sealing_keys.get("key-1", 1)  # honest answers fit
    scene.wire.rewrite("Custodian/Endorse", lambda answer: setattr(answer, "endorsement", bytes(4 << 20)), at=liar)
    with contextlib.suppress(KeyquorumError):  # the others may be too few to decide
        await server.sealing_keys.get("key-1", 1)
    largest = select(func.max(func.length(EndorsementRow.answer)))
    stored = await server.database.read(lambda session: session.scalar(largest))

    scene.wire.rewrite("Ceremonies/GetCertificate", lambda answer: setattr(answer, "certificate", false), at=liar)
    await server.database.write(lambda session: session.execute(delete(KeyRow)))
    await server.tending._learning._learn_one("key-1", 1)
    learned = await server.database.read(lambda session: session.scalar(select(KeyRow.certificate)))
    assert (learned == real, 0 < stored < 1 << 20) == (True, True)


async def test_a_profile_that_advances_verifies_certificates_again(scene):
    """Replaced keys can sign a certificate that names a roster which the profile does not have yet."""
    committee = scene.committee
    async with connect(scene):
        profile = load_profile(committee.folder / "profile.toml")
    real = peek_certificate((await scene.epochs())[0].certificate)
    stolen = [committee.nodes[name].keystore.identity() for name in committee.ids]
    first, *others = committee.roster.custodians
    renewed = dataclasses.replace(first, identity=Identity.generate().public)
    later = dataclasses.replace(
        committee.roster,
        version=committee.roster.version + 1,
        previous=committee.roster.digest,
        first_roster=committee.roster.cluster_id,
        custodians=(renewed, *others),
    )
    false = dataclasses.replace(real, plan=dataclasses.replace(real.plan, roster_digest=later.digest))
    message = Key(key_id="key-1", epoch=1, certificate=sign_many(stolen, CERTIFICATE_TYPE, false.to_payload()))
    record(message, profile)
    profile.advance([sign_roster(later, [committee.operator.identity])])
    with pytest.raises(KeyquorumError, match="sign"):
        record(message, profile)


async def test_keys_are_not_called_ready_because_the_coordinator_hides_them(scene):
    """``cluster apply --wait`` ends with "Every key is ready for new work" when nothing is awaited."""
    async with connect(scene) as client:
        honest = dataclasses.replace(await client.status(), roster_pinned=True)  # the scene signs its roster twice
    assert await awaited_keys(scene, honest) == ""
    # After the roster has grown, a key's custodians are no quorum of it. The coordinator can then leave the key out.
    assert "key-1" in await awaited_keys(scene, dataclasses.replace(honest, keys=()))
    silent = tuple(dataclasses.replace(each, why="no signed statement", holds={}) for each in honest.custodians)
    assert "not serving" in await awaited_keys(scene, dataclasses.replace(honest, keys=(), custodians=silent))


async def test_a_hidden_epoch_is_listed_released_and_kept_again(scene):
    """``rekey`` takes from the list of epochs which of them a stolen folder still decrypts."""

    async def listed():
        return [(epoch.epoch, epoch.state, epoch.roster_digest) for epoch in await client.key_epochs("key-1")]

    async with connect(scene) as client:
        cipher = client.cipher("key-1", name="secrets", **ABOUT)
        await cipher.encrypt(b"secret")
        await client.key_rotate("key-1")
        before = await listed()
        assert [row[:2] for row in before] == [(2, "active"), (1, "retired")]
        with hide_epoch(scene, 1):
            assert await listed() == before
            assert [(epoch.epoch, epoch.kept) for epoch in (await cipher.state()).epochs] == [(2, False), (1, True)]
            await cipher.set_oldest(2)
            assert await cipher.release_epochs() == (1,)
        with hide_epoch(scene, 1) as calls:
            await cipher.set_oldest(1)
        assert calls
        first = (await cipher.state()).epochs[-1]
        assert (first.epoch, first.kept, first.release_at) == (1, True, None)


@pytest.mark.parametrize("oldest", [1, 2])
async def test_a_withheld_release_does_not_end_an_epoch_that_may_decrypt_again(scene, monkeypatch, oldest):
    """The coordinator reports that ``secret release`` has failed, and enters it after ``secret oldest``.

    With 2, that command raises the limit, because the coordinator has entered only the limit of an earlier one."""
    committee, withheld = scene.committee, []

    async def withhold(_, content, **how):
        withheld.append(content)
        raise KeyquorumError(Reason.UNAVAILABLE, "it failed")

    async with connect(scene) as client:
        cipher = client.cipher("key-1", name="secrets", **ABOUT)
        for _ in range(oldest):
            await cipher.encrypt(b"secret")
            await client.key_rotate("key-1")
        await cipher.set_oldest(oldest + 1)
        with monkeypatch.context() as lying:
            lying.setattr(ClusterChanges, "enter", withhold)
            with pytest.raises(KeyquorumError, match="it failed"):
                await cipher.release_epochs()
        release = withheld[oldest - 1]
        if oldest == 2:
            with monkeypatch.context() as lying:
                lying.setattr("keyquorum.secrets.epochs.notify", lambda *_, **how: withhold(None, b""))
                with pytest.raises(KeyquorumError, match="it failed"):
                    await cipher.set_oldest(1)
        await cipher.set_oldest(oldest)
        await client._session.changes("owner").enter(release)
    # This is what each custodian does at the end of the waiting period.
    for node in committee.nodes.values():
        node.data_notices.keep_entered(Notice.read(peek_bulletin(release)), node.reader.read)
        assert dependents(node.keystore, "key-1", oldest)


async def test_an_old_card_is_not_taken_for_a_finished_rekey(scene, capsys):
    """The card could be exchanged on its way for one with the stolen keys, which the roster has already."""
    committee = scene.committee
    name, card = committee.ids[0], committee.folder / "old-card.json"
    entry = EnrolmentCard("demo", committee.roster.custodian(name), int(committee.clock()))
    card.write_bytes(make_card(entry, committee.nodes[name].keystore.identity()))
    async with connect(scene):
        line = ["rekey", str(card), "--no-wait", "--profile", str(committee.folder / "profile.toml")]
    with patch("keyquorum.admin.rosters.rekeying.unready", return_value={}):  # the scene signs its roster twice
        status = await asyncio.to_thread(run, line)
    shown = capsys.readouterr()
    assert (status, "useless" in shown.out, "has no new keys" in shown.err) == (1, False, True), shown
