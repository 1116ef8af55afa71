"""Several custodians come back from backups in one roster, and each admin approves once."""

import dataclasses
import io
import shutil
from types import SimpleNamespace

import pytest

from keyquorum.admin.proposals.completion import _asked_admins
from keyquorum_core.backup.checks import BackupCheck
from keyquorum_core.backup.file import BackupReader
from keyquorum_core.backup.records import pack_entries
from keyquorum_core.ceremony.plan import PLAN_TYPE, open_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.revocations import NOTHING
from keyquorum_custodian.backup.records import forget_backups
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.copies import FILE, EntryCopies
from keyquorum_custodian.server.calls.description import CustodianDescriber
from tests.support.ceremonies import Make, Rebuild, refused
from tests.support.custodian import PASSPHRASE, THREE, _make_custodian, equip
from tests.support.data_sets import Scene
from tests.support.restores.custodians import ME, listed, offers, withdrawal
from tests.support.rights.teams import Team
from tests.support.scenes import restoring
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import FIVE, approve, continue_log, knowing_decided, next_roster, serving, vouch

pytestmark = pytest.mark.slow


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path / "cluster", THREE, 2)
    yield made
    made.committee.close()


def back_up(committee, *names):
    return {name: restoring.back_up(committee, name) for name in names or committee.ids}


def restore(committee, backups, **others):
    """Restores these custodians in one roster, which the closed ledger lacks. Returns the last cosigned checkpoint.

    ``others`` are the cards of new custodians."""
    cosigned = committee.ledger.cosigned().encode()
    committee.close()
    committee.clock.now += 10
    cards = {name: restoring.restored(committee, name, backup).card.custodian for name, backup in backups.items()}
    old = committee.roster
    custodians = tuple((cards | others).get(each.id, each) for each in old.custodians)
    place = {"version": old.version + 1, "previous": old.digest, "first_roster": old.cluster_id}
    committee.roster = dataclasses.replace(old, custodians=custodians, **place)
    committee.roster_envelope = sign_roster(committee.roster, [committee.operator.identity])
    (committee.folder / "roster.json").write_bytes(committee.roster_envelope)
    for name, card in cards.items():
        store = Keystore.open(load_config(committee.directory(name)).keystore, PASSPHRASE)
        committee.ledger.witnesses[name] = store.cosigner(card.witness_key.name)
        store.close()
    for name in committee.ids:
        equip(committee.folder, name, committee.owner.name)
        committee.open(name, shown=False)
    return cosigned


def hear(committee, name, cosigned, *authors):
    restoration = committee.nodes[name].restoration
    nonce, _ = restoration.challenge()
    others = authors or [each for each in committee.ids if each != name]
    said = [committee.nodes[each].restoration.testify(name, nonce, {})[0] for each in others]
    restoration.vouch(nonce, said, (), cosigned)


def pending(committee, name):
    return committee.nodes[name].ceremonies.approvals.pending()


def question(committee, name, cosigned, *authors):
    refused(Reason.RESTORED, hear, committee, name, cosigned, *authors)
    (request,) = pending(committee, name)
    return "\n".join(request.difference)


def bring_back(scene, names, cosigned):
    """Each of these admins approves once."""
    committee = scene.committee
    vouch(committee)
    for name in names:
        question(committee, name, cosigned)
        approve(committee.nodes[name], "return")
        hear(committee, name, cosigned)
    committee.ledger.enter(committee.roster_envelope)
    vouch(committee)
    scene.node = committee.nodes[ME]
    scene.evidence = committee.evidence(scene.worker, Identity.generate())


@pytest.mark.quick
def test_two_return_with_one_approval_each_and_get_all_later_epochs(scene):
    committee = scene.committee
    backups = back_up(committee, ME)
    for _ in range(2):
        enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    cosigned = restore(committee, backups | back_up(committee, "no-1"))
    assert not pending(committee, ME)
    # Its own backup is shorter than the ledger of the others.
    assert "knows a newer" in refused(Reason.RESTORED, hear, committee, ME, cosigned).message
    assert not pending(committee, ME)
    vouch(committee)
    assert "by the recovery statement of is-1" in question(committee, ME, b"")
    bring_back(scene, [ME, "no-1"], b"")
    approve(committee.nodes["is-1"], "lost-custodian")
    vouch(committee)
    assert serving(committee) == set(committee.ids)
    for epoch in (2, 3):
        Rebuild(committee, "key-1", epoch, ME, kind=CeremonyKind.REPLACE).restore()
    assert [row.epoch for row in scene.node.keystore.epochs()] == [1, 2, 3]
    assert not any(pending(committee, name) or committee.nodes[name].restore_state.unheard for name in committee.ids)
    assert not scene.node.changes.lost_before


@pytest.mark.quick
def test_one_is_restored_and_one_replaced_and_apply_names_each_admins_only_request(tmp_path, request):
    scene = Scene(tmp_path / "cluster", FIVE, 3)
    committee = scene.committee
    request.addfinalizer(committee.close)
    backups = back_up(committee, "jp-1")
    committee.close()
    shutil.rmtree(committee.directory("no-1"))
    card, cosigner = _make_custodian(
        committee.folder, "no-1", "NO", "demo", int(committee.clock()), quota=1000, metrics=False
    )
    restore(committee, backups, **{"no-1": card})
    committee.ledger.witnesses["no-1"] = cosigner
    committee.ledger.enter(committee.roster_envelope)

    def named():
        """The custodians whose admins `cluster apply` calls. It names exactly their open requests."""
        health = [
            SimpleNamespace(custodian=name, ledger_warnings=node.ledger_warnings(), verified=True)
            for name, node in committee.nodes.items()
        ]
        requests = [(name, each.request_id) for name in committee.nodes for each in pending(committee, name)]
        wanted = [f"The admin of {name} runs: keyquorum-custodian approve {each} --dir DIR" for name, each in requests]
        assert list(_asked_admins(SimpleNamespace(custodians=health))) == wanted
        return sorted(name for name, _ in requests)

    vouch(committee)
    question(committee, "jp-1", b"")
    assert named() == ["ch-1", "ch-2", "is-1", "jp-1"]
    approve(committee.nodes["jp-1"], "return")
    hear(committee, "jp-1", b"")
    vouch(committee)
    assert named() == ["ch-1", "ch-2", "is-1", "no-1"]
    for name in ("ch-1", "ch-2", "is-1"):
        approve(committee.nodes[name], "lost-custodian")
    vouch(committee)
    enter(committee, *offers(committee))
    assert named() == []  # the others' approvals have ended the request of no-1
    assert serving(committee) == set(committee.ids)


@pytest.mark.quick
def test_a_restored_custodian_is_asked_if_another_one_has_left_beside_its_predecessor(scene):
    """That one could decide the restore's roster in another history, with its admin's approval and a corrupt one."""
    committee = scene.committee
    restoring.wreck_and_restore(committee, ME)
    committee.ledger.enter(committee.roster_envelope)
    committee.directory("no-1").rename(committee.folder / "still running")
    next_roster(committee, replace="no-1")
    vouch(committee)
    asked = question(committee, ME, b"")
    assert "the keys of no-1 are gone too" in asked
    assert "lost or stopped permanently" in asked
    vouch(committee)
    assert ME not in knowing_decided(committee, committee.roster_envelope)
    approve(committee.nodes[ME], "return")
    hear(committee, ME, b"")
    vouch(committee)
    assert ME in knowing_decided(committee, committee.roster_envelope)


@pytest.mark.quick
def test_only_the_old_cosignatures_on_the_longest_ledger_show_that_it_is_whole(scene):
    committee = scene.committee
    early = committee.ledger.cosigned().encode()
    grant = listed(scene)
    by_one = committee.ledger.cosigned(by=["no-1"]).encode()
    cosigned = restore(committee, back_up(committee))
    for unproven in (b"", b"no note", early, by_one, committee.ledger.cosigned().encode()):
        assert "HISTORY IS MISSING" in question(committee, ME, unproven)
    shown = question(committee, ME, cosigned)
    assert f"{committee.ledger.size} entries, complete until 2027-01-15 08:00:00 UTC, by the cosignatures" in shown
    assert "MISSING" not in shown
    bring_back(scene, committee.ids, cosigned)
    assert serving(committee) == set(committee.ids)
    scene.node.gate.release(scene.request(grant=grant))


@pytest.mark.quick
@pytest.mark.parametrize(("seconds", "is_missing"), [(60, False), (61, True)])
@pytest.mark.parametrize("is_change_late", [False, True])
def test_a_change_or_a_backup_long_after_the_cosignatures_means_missing_history(
    scene, is_change_late, seconds, is_missing
):
    committee = scene.committee
    early = committee.ledger.cosigned().encode()
    committee.clock.now += seconds if is_change_late else 0
    listed(scene)
    committee.clock.now += 0 if is_change_late else seconds
    restore(committee, back_up(committee))
    vouch(committee)
    assert ("HISTORY IS MISSING" in question(committee, ME, early)) == is_missing


@pytest.mark.quick
def test_missing_history_ends_earlier_grants_also_after_the_next_restore(scene):
    committee = scene.committee
    grant = listed(scene)
    cosigned = restore(committee, back_up(committee))
    question(committee, ME, cosigned)
    (whole,) = pending(committee, ME)
    committee.nodes[ME].ceremonies.approvals.decide(whole.request_id, whole.subject, approve=False)
    assert "HISTORY IS MISSING" in question(committee, ME, cosigned)
    bring_back(scene, committee.ids, cosigned)
    assert "missing history" in scene.refuses(scene.request(grant=grant), "REVOKED").message
    assert any("sign their revocations again" in each for each in scene.node.ledger_warnings())
    scene.node.gate.release(committee.owner_request())
    scene.node.gate.release(scene.request(grant=listed(scene, issued_at=committee.clock.now)))
    lost_before = scene.node.changes.lost_before
    shutil.rmtree(committee.directory(ME).with_name(f"{ME}.old"))
    restore(committee, back_up(committee, ME))
    assert committee.nodes[ME].changes.lost_before == lost_before > 0


@pytest.mark.quick
def test_missing_history_ends_a_delegation_that_a_later_list_only_repeats(tmp_path):
    team = Team(tmp_path / "cluster")
    committee, node = team.committee, team.node
    delegates = node.gate.checks.delegates
    signed = SimpleNamespace(owner="hospital", owner_identity=team.hospital.identity.public)

    def asks():
        return delegates.require(signed, team.alice.delegate, NOTHING, committee.clock.now)

    team.delegate(before := team.person())
    assert asks() == before
    committee.clock.now += 10
    node.changes.lost_before = committee.clock.now
    refused(Reason.REVOKED, asks)
    team.delegate(before, team.ci("decrypt"))
    refused(Reason.REVOKED, asks)
    team.delegate(again := team.person())
    assert asks() == again
    service = SimpleNamespace(name="web", listed=True)
    earlier = SimpleNamespace(**vars(signed), service=service, issued_at=committee.clock.now - 1)
    rights = node.gate.checks.rights
    assert "missing history" in refused(Reason.REVOKED, rights.require_service, earlier, bytes(32)).message
    committee.close()


def test_a_silent_survivor_is_awaited_and_its_decided_change_is_never_omitted(scene):
    committee = scene.committee
    grant = listed(scene)
    backups, size = back_up(committee, ME, "no-1"), committee.ledger.size
    early = committee.ledger.cosigned().encode()
    enter(committee, withdrawal(scene, grant))
    restore(committee, backups)
    assert (
        "waiting for the recovery statement of is-1"
        in refused(Reason.RESTORED, hear, committee, ME, early, "no-1").message
    )
    assert not pending(committee, ME)
    committee.clock.now += 61
    assert "is-1 did not testify" in question(committee, ME, early, "no-1")
    approve(committee.nodes[ME], "return")
    hear(committee, ME, early, "no-1")
    assert (committee.nodes[ME].witness.size, committee.nodes[ME].restore_state.unheard) == (size, ("is-1",))
    committee.ledger.enter(committee.roster_envelope)
    vouch(committee, [ME], keys=["no-1"])
    assert not serving(committee, [ME])


@pytest.mark.quick
def test_a_backup_brings_back_leaves_and_changes_and_a_new_log_must_have_them(scene):
    committee = scene.committee
    listed(scene)
    log, old = committee.nodes[ME].witness.log, committee.ledger
    leaves, changes = list(old.tail(old.size).leaves), committee.nodes[ME].changes.leaves(0)
    copies = EntryCopies(committee.directory(ME) / FILE)
    copies.keep(log, 0, [*leaves, b"after the checkpoint"])
    copies.close()
    backups = back_up(committee)
    restore(committee, backups)
    copies = EntryCopies(committee.directory(ME) / FILE)
    assert copies.read(log, 0) == leaves
    copies.close()
    known = committee.nodes[ME].changes
    assert (known.leaves(0), known.committed_count()) == (changes, len(changes))
    assert known.content_of_entry(ChangeEntry.parse(changes[-1]).content_sha256) == old.contents[max(old.contents)]

    continue_log(committee, old.checkpoint().checkpoint, sorted(old.contents)[:-1])
    vouch(committee)
    error = refused(Reason.LEDGER_UNWITNESSED, committee.nodes[ME].reader.require_complete)
    assert "committed changes" in error.actual

    records = list(BackupReader(io.BytesIO(backups[ME])).records(restoring.KEY))
    at = next(number for number, record in enumerate(records) if record.kind == "change")
    cut = dataclasses.replace(records[-1], data=records[-1].data[:-1])
    too_many = dataclasses.replace(records[-1], data=pack_entries([*leaves, b"more"]))
    for spoilt, problem in (
        ([*records[: at + 1], *records[at + 2 :]], "without its content"),
        ([*records[:at], *records[at + 2 :]], "position of a change"),
        ([*records[: at + 1], records[at + 3]], "content of a change"),
        ([*records[:-1], cut], "ends inside an entry"),
        ([*records[:-1], too_many], "its checkpoint lacks"),
    ):
        with pytest.raises(KeyquorumError, match=problem):
            list(map(BackupCheck("demo", ME).take, spoilt))


@pytest.mark.quick
def test_an_approved_replacement_covers_other_epochs_but_no_other_keys(scene):
    committee = scene.committee
    rosters = [committee.roster_envelope]
    for _ in range(2):
        enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    for _ in range(2):
        committee.close()
        shutil.rmtree(committee.directory("is-1"))
        next_roster(committee, replace="is-1")
        vouch(committee)
        for name in (ME, "no-1"):
            shown = approve(committee.nodes[name], "lost-custodian").difference
            assert committee.roster.custodian("is-1").identity.fingerprint in "".join(shown)
        vouch(committee)
        enter(committee, *offers(committee))
        first, second = (Rebuild(committee, "key-1", epoch, "is-1", kind=CeremonyKind.REPLACE) for epoch in (2, 3))
        first.rosters = second.rosters = rosters
        refused(Reason.APPROVAL, first.propose_one, "is-1")
        approve(committee.nodes["is-1"], "replace")
        first.restore()
        second.restore()
        rosters = [committee.roster_envelope, *rosters]
        assert not any(pending(committee, name) for name in committee.ids)


@pytest.mark.quick
def test_the_description_names_what_the_newest_backup_lacks(scene):
    committee = scene.committee
    description = CustodianDescriber(committee.nodes[ME])
    assert description.describe().HasField("backup")
    assert not description.describe().backup.made_at
    back_up(committee, ME)
    assert (description.describe().backup.made_at, description.describe().backup.lacks) == (committee.clock.now, [])
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    assert description.describe().backup.lacks == ["key-1/2"]
    forget_backups(committee.nodes[ME].keystore, (), 1)
    assert not description.describe().backup.made_at


@pytest.mark.quick
@pytest.mark.parametrize("kind", [CeremonyKind.REPLACE, CeremonyKind.DESTROY])
def test_one_operator_orders_a_replacement_but_no_destruction(scene, kind):
    target = ME if kind is CeremonyKind.REPLACE else ""
    plan = scene.committee.plan("key-1", 1, kind=kind, target=target, certificate="ab" * 32)
    olga = Identity.generate()
    order, operators = (
        sign(olga, PLAN_TYPE, plan.to_payload()),
        {"olga": olga.public, "per": Identity.generate().public},
    )
    if kind is CeremonyKind.REPLACE:
        assert open_plan(order, operators, 2).signers == ("olga",)
    else:
        refused(Reason.SIGNATURE_MISSING, lambda: open_plan(order, operators, 2))
