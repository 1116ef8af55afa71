"""Promise: the coordinator can neither hide, revive nor invent an epoch from before the migration.

That holds with the help of malicious custodians, and of honest ones that have missed the epoch. Among three custodians,
``is-1`` is honest and has everything, ``ch-1`` is honest and has missed something, and the third is malicious.
"""

import io
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keyquorum.admin.rosters import rekeying
from keyquorum.cli.commands.rosters import rekey
from keyquorum.cluster import keys
from keyquorum.cluster.profile import Profile
from keyquorum.sync import Client
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.epochs import epoch_topic, key_topic
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import UPGRADED
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.migration.epoch_lists import IMPORTED, KIND, OldEpochs, old_key
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum
from keyquorum_custodian.decide.ceremonies.making import check_making
from keyquorum_custodian.offload import at_once
from keyquorum_protos.v1.coordinator_pb2 import Key
from tests.support import ceremonies
from tests.support.bed.cluster import ABOUT, call_newest, fails, hide_epoch, printed, without_repairs
from tests.support.bed.lies import rewrite_epoch_list, together, withhold_statements
from tests.support.ceremonies import Destroy, Make, Rebuild, certificate_of, refused
from tests.support.client_world import job_folder
from tests.support.keys.epochs import epochs, invented, is_valid, lose_epoch
from tests.support.keys.invented_epochs import invent
from tests.support.keys.retired_epochs import Job, pass_time, served
from tests.support.migration.clusters import list_kept_back, migrated_cluster, take_offers_until
from tests.support.migration.committees import import_epochs, migrated
from tests.support.processes.two_owners import KEY
from tests.support.scenes.changes import enter, signed_statements

pytestmark = pytest.mark.slow
WITHOUT_IS_1 = ("ch-1", "no-1")


@pytest.fixture
def rotated(tmp_path):
    """Epochs 1 and 2 are from before the migration, and are not imported yet."""
    with migrated("three-rotated", tmp_path) as committee:
        yield committee


def verified_state(committee, certificate, claimed, answering=None):
    """The state that a client gives an epoch if the coordinator claims this one, and passes on these statements."""
    roster, key_id, epoch = committee.roster, certificate.plan.key_id, certificate.plan.epoch
    tags = sorted(topic.tag for topic in (key_topic(key_id), epoch_topic(key_id, epoch), old_key(key_id)))
    question = Question("ab" * 16, tuple(tags), (certificate.digest,), keys=(key_id, f"{key_id}/{epoch}"))
    statements = LedgerStatements(roster, question, signed_statements(committee, question, answering), {})
    profile = Mock(spec=Profile, quorum=committee.quorum)
    profile.roster_of.return_value = committee.first
    profile.has_ended.return_value = False
    record = keys.record_of(Key(key_id=key_id, epoch=epoch, state=claimed), certificate)
    return keys.KeyStates(profile).as_stated(record, statements)[0].state


def certificate(committee, epoch):
    return certificate_of(committee, "key-1", epoch)[1]


def miss(committee, epoch, names):
    """These custodians lack the epoch. The restart discards the lists that they have signed already."""
    lose_epoch(committee, "key-1", epoch, names)
    committee.close()
    committee.open_all()


@pytest.mark.quick
def test_a_retired_epoch_is_not_shown_as_active_although_only_one_custodian_lists_its_successor(rotated):
    miss(rotated, 2, WITHOUT_IS_1)
    assert verified_state(rotated, certificate(rotated, 1), "active", WITHOUT_IS_1) == "unconfirmed"
    import_epochs(rotated)
    assert verified_state(rotated, certificate(rotated, 1), "active", WITHOUT_IS_1) == "unconfirmed"


@pytest.mark.quick
def test_a_custodian_without_an_imported_epoch_objects_to_lies_about_it(rotated, monkeypatch):
    import_epochs(rotated)
    lose_epoch(rotated, "key-1", 1, ["ch-1"])
    liar = rotated.nodes["no-1"].older_epochs
    monkeypatch.setattr(liar, "has_seeds", lambda _: False)
    assert verified_state(rotated, certificate(rotated, 1), "destroyed", WITHOUT_IS_1) == "retired"
    earlier_quorum = replace(rotated, roster=rotated.first)
    for key_id, epoch in [("key-1", 2), ("key-1", 3), ("no-key", 2)]:
        false = peek_certificate(invent(earlier_quorum, key_id, epoch))
        monkeypatch.setattr(liar, "stated", lambda _, said=f"{epoch}/{false.digest}": said)
        refused(Reason.EPOCH, verified_state, rotated, false, "retired", WITHOUT_IS_1)


@pytest.mark.quick
def test_an_erasure_that_reached_only_one_custodian_does_not_count(tmp_path, monkeypatch):
    """is-1 and no-1 still have the seeds, and they are a quorum."""
    with migrated("three-erased-at-one", tmp_path) as committee:
        assert epochs(committee)[0] == (1, "destroyed")
        import_epochs(committee)
        with monkeypatch.context() as patch:
            patch.setattr(committee.nodes["no-1"].older_epochs, "has_seeds", lambda _: False)
            assert verified_state(committee, certificate(committee, 1), "destroyed", WITHOUT_IS_1) == "retired"
        Destroy(committee, "key-1", 1).approve().erase()
        assert verified_state(committee, certificate(committee, 1), "destroyed") == "destroyed"


@pytest.mark.quick
def test_a_custodian_that_missed_a_rotation_starts_no_job_under_the_retired_epoch(rotated):
    miss(rotated, 2, ["ch-1"])
    import_epochs(rotated)
    lose_epoch(rotated, "key-1", 2, ["no-1"])
    assert verified_state(rotated, certificate(rotated, 1), "active", WITHOUT_IS_1) == "retired"
    pass_time(rotated, 3600)
    assert served(rotated, Job(rotated).request()) == set()


def test_a_repair_does_not_make_an_epoch_active_that_is_older_than_the_imported_one(rotated):
    for epoch in (2, 1):
        miss(rotated, epoch, ["no-1"])
    import_epochs(rotated)
    Rebuild(rotated, "key-1", 1, "no-1").restore()
    assert rotated.nodes["no-1"].epochs.active("key-1", 1).state == "retired"


@pytest.mark.quick
@pytest.mark.parametrize("is_imported", [True, False], ids=["imported", "the limit without an import"])
def test_a_rotation_cannot_go_back_before_the_imported_epoch(tmp_path, is_imported):
    """Two custodians have missed epoch 2, and two malicious ones deny it. All four sign a successor of epoch 1."""
    with migrated("five-half-activated", tmp_path) as committee:
        if is_imported:
            import_epochs(committee)
        signers = {name: committee.nodes[name].identity for name in committee.ids[:4]}
        _, envelope, _ = invented(committee, committee.roster, 3, signers)
        enter(committee, envelope)
        assert is_valid(committee, envelope) is not is_imported


@pytest.mark.quick
def test_only_a_fresh_epoch_replaces_an_imported_one_that_no_repair_brings_back(rotated):
    import_epochs(rotated)
    successor = Make.rotate(rotated, "key-1").plan
    lose_epoch(rotated, "key-1", 2, rotated.ids)
    fresh = replace(successor, kind=CeremonyKind.GENERATE)
    for plan in (successor, replace(fresh, certificate="ab" * 32)):
        refused(Reason.KEY_STATE, Make(rotated, plan).propose_one, "ch-1")
    # Fewer operators than the threshold could weaken the policy of an epoch that this custodian cannot see.
    refused(Reason.KEY_STATE, at_once, check_making(rotated.nodes["ch-1"].ceremonies._context, fresh, []))
    make = Make(rotated, fresh)
    for name in rotated.ids:
        ceremonies.approve(rotated, name, make.envelope)
    assert verified_state(rotated, peek_certificate(make.activate()), "active") == "active"


def test_a_rotation_ends_the_false_claim_of_a_later_epoch(tmp_path):
    with migrated("three", tmp_path) as committee:
        enter(committee, false_list(committee, "no-1", f"key-1/9/{'a' * 64}/held"))
        import_epochs(committee)
        assert verified_state(committee, certificate(committee, 1), "active") == "unconfirmed"
        Make.rotate(committee, "key-1").activate()
        states = [verified_state(committee, certificate(committee, epoch), "active") for epoch in (1, 2)]
        assert states == ["retired", "active"]


def false_list(committee, name, entry):
    roster, now = committee.roster, int(committee.clock())
    body = write_members(OldEpochs(name, roster.digest, (entry,)))
    change = Bulletin(roster.cluster, KIND, 1, now, now + 1, body, cluster_id=roster.cluster_id)
    return sign_bulletin(change, [committee.nodes[name].identity])


@pytest.mark.quick
@pytest.mark.parametrize("shown", ["retired", "unconfirmed"])
def test_rekey_spares_no_key_for_an_epoch_that_may_be_invented(monkeypatch, shown):
    """The invented epoch has a committee without the custodian, so the key seems to need no rotation."""
    quorum = Mock(spec=Quorum, ids=("is-1", "no-1"))
    false = keys.KeyRecord("key-1", 1, "", "", 0, (), (), 3, quorum, "", KeyPolicy(), shown)
    spared, erased = (replace(false, key_id=state, state=state) for state in ("active", "destroyed"))
    client, result, lines = Mock(spec=Client, profile=Mock(spec=Profile, roster=Mock(spec=Roster))), {}, []
    client.keys.return_value = spared, erased, false
    client.key.side_effect = erased, RefusedError(Reason.EPOCH, "there is a later one") if shown == "retired" else false
    monkeypatch.setattr(rekeying, "unready", lambda *_: {})
    monkeypatch.setattr(rekeying, "remaining", lambda *_: [])
    change = SimpleNamespace(after=SimpleNamespace(id="ch-1"))
    rekey._go_on(client, change, result, (), (), wait=False, say=lines.append)
    assert result["stage"] == "rotate"
    assert [line.split(":")[:2] for line in lines] == [["  key-1", " NOT ROTATED"]]


def hide_key(scene):
    def edit(answer):
        for key in [key for key in answer.keys if key.key_id == KEY]:
            answer.keys.remove(key)

    return together(*(scene.wire.rewrite(rpc, edit) for rpc in ("Keys/List", "Keys/ListEpochs")))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_imported", [False, True], ids=["list kept back", "list entered"])
async def test_an_epoch_that_was_retired_before_the_migration_takes_no_new_data(tmp_path, monkeypatch, is_imported):
    without_repairs(monkeypatch)
    with nullcontext() if is_imported else list_kept_back("is-1"):
        async with migrated_cluster(tmp_path / "release", monkeypatch, stale=("ch-1", "de-1")) as scene:
            await take_offers_until(scene, IMPORTED if is_imported else UPGRADED)
            call_newest(scene, monkeypatch, 1)
            withhold_statements(scene, "is-1")
            client = scene.client
            assert (await client.key(KEY)).state == "unconfirmed"
            for new_work in (
                lambda: client.data_key(KEY, **ABOUT),
                lambda: client.encrypt(KEY, io.BytesIO(b"new"), io.BytesIO(), **ABOUT),
                lambda: client.key_export(KEY),
                lambda: client.cipher(KEY, name="secrets", **ABOUT).encrypt(b"new"),
                lambda: client.submit(job_folder(tmp_path / "job"), key=KEY),
            ):
                assert "not confirmed as its newest" in (await fails(Reason.NO_QUORUM, new_work())).message
            assert f"Key {KEY} takes no new work" in printed(await client.status())
            hide_key(scene)  # the client then takes the epoch from the custodians' lists
            assert {key.key_id: key.state for key in await client.keys()}[KEY] == "unconfirmed"


@pytest.mark.parametrize("work", ["a sealing key", "a packed job"])
async def test_a_quorum_reads_before_the_import_and_new_work_waits_for_it(tmp_path, monkeypatch, work):
    async def import_after_this_answer(*arguments, **options):
        record = await get_key(*arguments, **options)
        states.append(record.state)
        keeping_back.close()
        await take_offers_until(scene)
        return record

    get_key, states = keys.get_key, []
    with ExitStack() as keeping_back:
        keeping_back.enter_context(list_kept_back("is-1"))
        async with migrated_cluster(tmp_path / "release", monkeypatch) as scene:
            await take_offers_until(scene, UPGRADED)
            client, facts = scene.client, scene.data.facts
            with withhold_statements(scene, "is-1"), await client.result(facts["finished"]) as result:
                assert dict(result.files) == {"mean": b"40.0"}
            monkeypatch.setattr(keys, "get_key", import_after_this_answer)
            if work == "a sealing key":
                assert (await client.key_export(KEY)).epoch == 2
            else:
                assert (await client.submit_packed(scene.data.folder / "files" / "job.kqj")).id == facts["packed"]
            assert (states[0], states[-1]) == ("unconfirmed", "active")


async def test_custodians_that_lack_an_imported_key_or_epoch_do_not_help_to_hide_it(tmp_path, monkeypatch):
    """The tasks of ``rekey`` and the state of a small secret come from these two lists."""
    without_repairs(monkeypatch)
    async with migrated_cluster(tmp_path / "release", monkeypatch) as scene:
        await take_offers_until(scene)
        client = scene.client
        rewrite_epoch_list(scene, "de-1", lambda listed: listed.ClearField("lacking"))
        lose_epoch(scene.committee, KEY, 1, ("ch-1", "de-1"))
        assert [record.epoch for record in await client.key_epochs(KEY)] == [2, 1]
        with hide_epoch(scene, 1):
            await fails(Reason.NO_QUORUM, client.key_epochs(KEY))
        lose_epoch(scene.committee, KEY, 2, ("ch-1", "de-1"))
        with hide_key(scene):
            assert f"key {KEY}" in str((await fails(Reason.NO_QUORUM, client.keys())).actual)
