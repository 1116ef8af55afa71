"""Each check of a custodian's ceremony steps refuses by itself.

Some checks repeat an earlier one, because the ledger can change the keystore while a step waits. Their tests call the
step directly.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, COMMITMENTS_TYPE, Commitments
from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.plan import OrderedBy, new_ceremony_id
from keyquorum_core.ceremony.rebuild import REBUILD_REQUEST_TYPE, RebuildRequest
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.epochs import Erasure
from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.signing import peek_payload, sign, sign_many
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.operators.roster import sign_roster
from keyquorum_custodian.ceremonies.destroy import DestroyParticipant
from keyquorum_custodian.ceremonies.make import MakeParticipant
from keyquorum_custodian.ceremonies.rebuild import RebuildParticipant
from keyquorum_custodian.keystore.restore_state import RestoreRecord
from keyquorum_custodian.offload import at_once
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, found_committee
from tests.support.ceremonies import Destroy, Make, Rebuild, certificate_of, leave_behind, order, refused
from tests.support.scenes.changes import owners_change
from tests.support.scenes.transitions import FIVE

DIGEST = "cd" * 32
OTHER_SUITE = next(str(each) for each in Suite if each is not Suite.MLKEM768_X25519)
RESTORED = RestoreRecord("backup", "statement", "request", restored_at=1)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    built = found_committee(tmp_path_factory.mktemp("steps"), clock=Clock())
    built.generate()
    built.close()
    return built


@pytest.fixture
def committee(template, tmp_path):
    copied = template.copy(tmp_path)
    copied.open_all()
    yield copied
    copied.close()


@pytest.fixture(scope="module")
def unchanged(template, tmp_path_factory):
    """For tests in which every request is refused."""
    copied = template.copy(tmp_path_factory.mktemp("unchanged"))
    copied.open_all()
    yield copied
    copied.close()


def steps(committee, name="ch-1"):
    return committee.open(name).ceremonies


def change_disk(committee, statement, name="ch-1"):
    keystore = committee.open(name).keystore
    with keystore.transaction():
        keystore.change(statement)


def destroy_here(committee):
    """Erase epoch 1 at ch-1, as the ledger does."""
    DestroyParticipant(steps(committee)._context).carry_out(
        Erasure("key-1", 1, DIGEST, OrderedBy.OPERATORS, new_ceremony_id(), DIGEST)
    )


def lose_here(committee):
    change_disk(committee, "DELETE FROM epochs")


def show_uncommitted(committee, name, change):
    committee.ledger.enter(change)
    witness = committee.open(name).witness
    witness.update(committee.ledger.update(witness.size))


def other_rule(committee):
    return replace(committee.roster, quorum={"at_least": 3}).quorum_of()


# -- plans -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "fault", "message"),
    [
        (CeremonyKind.DESTROY, {"cluster": "pilot"}, "another cluster"),
        (CeremonyKind.DESTROY, {"certificate": DIGEST}, "another certificate"),
        (CeremonyKind.DESTROY, {"quorum": other_rule}, "another certificate"),
        (CeremonyKind.REPAIR, {"cluster": "pilot"}, "another cluster"),
        (CeremonyKind.REPAIR, {"certificate": DIGEST}, "another certificate"),
        (CeremonyKind.REPAIR, {"key_id": "key-2"}, "another key"),
        (CeremonyKind.REPAIR, {"epoch": 2}, "another epoch"),
        (CeremonyKind.REPAIR, {"suite": OTHER_SUITE}, "another suite"),
    ],
)
def test_a_plan_that_does_not_fit_its_epoch(unchanged, kind, fault, message):
    envelope, certificate = certificate_of(unchanged, "key-1", 1)
    plan = unchanged.plan(
        kind=kind, certificate=certificate.digest, target="no-1" if kind is CeremonyKind.REPAIR else ""
    )
    plan = replace(plan, **{name: value(unchanged) if callable(value) else value for name, value in fault.items()})
    assert message in refused(Reason.CEREMONY, steps(unchanged).propose, order(unchanged, plan), envelope).message


def test_a_key_that_is_not_here_is_neither_rotated_nor_shown(unchanged):
    plan = unchanged.plan("key-2", 2, kind=CeremonyKind.ROTATE, certificate=DIGEST)
    assert refused(Reason.KEY_STATE, steps(unchanged).propose, order(unchanged, plan)).details["stale"] == "ch-1"
    refused(Reason.UNKNOWN_KEY, steps(unchanged).certificate, "key-2", 1)


def test_a_key_cannot_become_a_canary(unchanged):
    policy = replace(unchanged.plan().policy, canary=True)
    refused(Reason.CANARY, Make.rotate(unchanged, "key-1", policy=policy).propose_one, "ch-1")


def test_an_invented_earlier_roster_is_refused(unchanged):
    repair = Rebuild(unchanged, "key-1", 1, "no-1")
    repair.rosters = [sign_roster(replace(unchanged.roster, committee="invented"), [unchanged.operator.identity])]
    refused(Reason.ROSTER, repair.propose_one, "ch-1")


def test_seeds_in_a_hardware_module_are_not_given_and_may_not_rotate(unchanged, monkeypatch):
    rotation, repair = Make.rotate(unchanged, "key-1"), Rebuild(unchanged, "key-1", 1, "no-1")
    monkeypatch.setattr(unchanged.open("ch-1").keystore, "token_seeds", SimpleNamespace(hashes=False))
    assert "cannot hash" in refused(Reason.KEY_STATE, rotation.propose_one, "ch-1").message
    refused(Reason.UNSUPPORTED, repair.propose_one, "ch-1")


def test_a_withheld_epoch_is_not_given(unchanged, monkeypatch):
    mark = replace(RESTORED, proved_at=2, withheld={("key-1", 1): ("is-1",)})
    monkeypatch.setattr(unchanged.open("ch-1").restore_state, "mark", mark)
    assert "withheld" in refused(Reason.KEY_STATE, Rebuild(unchanged, "key-1", 1, "no-1").propose_one, "ch-1").message


def test_a_custodian_cannot_help_with_a_committed_epoch_that_it_lacks(committee):
    leave_behind(committee, "ch-1")
    assert (
        "cannot help" in refused(Reason.KEY_STATE, Rebuild(committee, "key-1", 2, "no-1").propose_one, "ch-1").message
    )


def test_an_epoch_that_is_not_in_the_ledger_is_not_repaired(unchanged):
    _, real = certificate_of(unchanged, "key-1", 1)
    other = replace(real, plan=replace(real.plan, ceremony_id=new_ceremony_id()))
    signers = [node.keystore.identity() for node in unchanged.nodes.values()]
    plan = unchanged.plan(kind=CeremonyKind.REPAIR, certificate=other.digest, target="no-1")
    envelope = sign_many(signers, CERTIFICATE_TYPE, other.to_payload())
    error = refused(Reason.LEDGER_UNWITNESSED, steps(unchanged).propose, order(unchanged, plan), envelope)
    assert error.actual == "not a valid change here"


def test_a_restored_custodian_begins_no_ceremony_and_continues_none(committee):
    begun = Make(committee, committee.plan("key-2")).propose()
    committee.open("ch-1").restore_state.change(RESTORED)
    refused(Reason.RESTORED, begun.share_one, "ch-1")
    refused(Reason.RESTORED, Make(committee, committee.plan("key-3")).propose_one, "ch-1")


def test_a_destroyed_epoch_is_not_rotated(committee):
    rotation = Make.rotate(committee, "key-1")
    destroy_here(committee)
    assert "cannot be rotated" in refused(Reason.KEY_STATE, rotation.propose_one, "ch-1").message


def test_a_custodian_that_lacks_an_epoch_consents_only_if_it_is_past_and_unneeded(committee):
    def consent(epoch):
        plan = committee.plan(epoch=epoch, kind=CeremonyKind.DESTROY, certificate=DIGEST, ordered_by=OrderedBy.POLICY)
        steps(committee).propose(order(committee, plan))

    def registration(file):
        notice = DataNotice("demo", "key-1", 1, "alice", 1000 * committee.clock(), REGISTER, (file,))
        alice = committee.owner.identity
        return owners_change(committee, alice, Notice(owner="alice", identity=alice.public, notice=notice), replaces="")

    Make.rotate(committee, "key-1").activate()
    assert "knows no epoch" in refused(Reason.STATE, consent, 3).message
    committee.commit(registration(DIGEST))
    change_disk(committee, "DELETE FROM epochs WHERE epoch = 1")
    assert "1 file of alice" in str(refused(Reason.STATE, consent, 1))
    show_uncommitted(committee, "ch-1", registration("ab" * 32))
    assert "notice" in refused(Reason.LEDGER_UNWITNESSED, consent, 1).message


def test_a_custodian_that_lacks_the_ledgers_newest_epoch_does_not_rotate_it(committee):
    leave_behind(committee, "no-1")
    assert refused(Reason.KEY_STATE, Make.rotate(committee, "key-1").propose_one, "no-1").details["stale"] == "no-1"


def test_an_epoch_that_the_ledger_has_erased_is_not_repaired(committee):
    leave_behind(committee, "no-1")
    begun = Rebuild(committee, "key-1", 2, "no-1").give()
    show_uncommitted(committee, "no-1", Destroy(committee, "key-1", 2).approve().propose().erasure)
    again = Rebuild(committee, "key-1", 2, "no-1")
    assert "was destroyed" in refused(Reason.KEY_STATE, again.propose_one, "no-1").message
    last_step = RebuildParticipant(steps(committee, "no-1")._context).restore(begun.id, begun.certificate, begun.gifts)
    assert "was destroyed" in refused(Reason.KEY_STATE, at_once, last_step).message


def test_an_epoch_that_the_ledger_has_erased_is_not_activated(committee):
    """The coordinator withholds the certificate from no-1 until the erasure is in the ledger too."""
    rotation, ledger, late = Make.rotate(committee, "key-1").confirm(), committee.ledger, committee.open("no-1")
    ledger.enter(rotation.certificate)
    ledger.bring(committee.open("ch-1").witness, committee.open("is-1").witness)
    committed = ledger.cosigned()
    show_uncommitted(committee, "no-1", Destroy(committee, "key-1", 2).approve().propose().erasure)
    late.witness.update(ledger.update(late.witness.size, cosigned=committed))
    assert "was destroyed" in refused(Reason.KEY_STATE, rotation.activate_one, "no-1").message


def test_a_decided_epoch_is_activated_when_the_disk_has_room_again(committee, monkeypatch):
    def full(*_):
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    certificate, node = Make(committee, committee.plan("key-2")).confirm().certificate, committee.open("ch-1")
    with monkeypatch.context() as patch:
        patch.setattr(type(node.keystore), "insert_epoch", full)
        refused(Reason.STORAGE, committee.commit, certificate)
    node.reader.require_complete()
    assert node.epochs.active("key-2", 1).state == "active"


def test_under_another_rule_there_is_no_rotation_and_no_gift_without_shared_seeds(committee):
    change_roster(committee, rule={"at_least": 3})
    refused(Reason.QUORUM_RULE, Make.rotate(committee, "key-1").propose_one, "ch-1")
    committee.generate("key-2")
    repair = Rebuild(committee, "key-2", 1, "no-1")
    repair.propose_one("ch-1")
    repair.request = request_of(repair)
    assert "shares no seeds" in refused(Reason.CEREMONY, repair.give_one, "ch-1").message


# -- making an epoch ---------------------------------------------------------------------------------------------------


def test_no_custodian_has_two_keys_and_no_stranger_adds_parts(committee):
    make = Make(committee, committee.plan("key-2")).propose()
    keys = [*make.keys.values(), make.keys["is-1"]]
    assert "two ceremony keys" in refused(Reason.CEREMONY, steps(committee).share, make.id, keys).message
    parts = [*make.share().parts("ch-1"), SealedPart("xx-1", "ch-1", b"known to the coordinator")]
    assert (
        refused(Reason.CEREMONY, steps(committee).deliver, make.id, make.headers, parts).details["custodians"] == "xx-1"
    )
    change_disk(committee, "DELETE FROM ceremony_steps WHERE step = 'share'")
    refused(Reason.STATE, make.deliver_one, "ch-1")


@pytest.mark.parametrize("lose", [destroy_here, lose_here])
def test_a_rotation_stops_if_its_epoch_goes_away_during_the_step(committee, lose):
    make = Make.rotate(committee, "key-1").share()
    lose(committee)
    step = MakeParticipant(steps(committee)._context).deliver(make.id, make.headers, make.parts("ch-1"))
    assert refused(Reason.KEY_STATE, at_once, step).details["stale"] == "ch-1"


def test_a_custodian_does_not_certify_seeds_that_it_does_not_hold(committee, monkeypatch):
    make = Make(committee, committee.plan("key-2")).deliver()
    changed = dict.fromkeys(committee.quorum.indices_of("ch-1"), bytes(32))
    monkeypatch.setattr(type(committee.open("ch-1").keystore), "seeds_in_pieces", lambda *_: [changed])
    assert "is not the one in the epoch certificate" in refused(Reason.CEREMONY, make.confirm_one, "ch-1").message


def test_a_custodian_does_not_certify_that_it_was_absent(tmp_path):
    five = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    try:
        five.generate()
        make, without_it = Make.rotate(five, "key-1").deliver(), []
        for name in five.ids[1:]:
            said = Commitments.parse(peek_payload(make.commitments[name], COMMITMENTS_TYPE, "commitments"))
            said = replace(said, headers={each: said.headers[each] for each in five.ids[1:]})
            without_it.append(sign(five.open(name).keystore.identity(), COMMITMENTS_TYPE, said.to_payload()))
        error = refused(Reason.CEREMONY, steps(five).confirm, make.id, without_it)
        assert error.message == "the commitments of ch-1 are missing"
    finally:
        five.close()


def test_only_the_confirmed_certificate_of_kept_seeds_is_activated(committee):
    make = Make(committee, committee.plan("key-2")).confirm()
    another, _ = certificate_of(committee, "key-1", 1)
    assert "not the certificate that" in refused(Reason.CEREMONY, steps(committee).activate, make.id, another).message
    cancel = "UPDATE ceremonies SET state = 'cancelled', cancelled_from = 'delivered' WHERE key_id = 'key-2'"
    change_disk(committee, cancel, "is-1")
    refused(Reason.STATE, make.activate_one, "is-1")
    committee.commit(make.certificate)
    lose_here(committee)
    assert "lost epoch 1" in refused(Reason.KEY_STATE, make.activate_one, "ch-1").message


# -- repairing and destroying ------------------------------------------------------------------------------------------


def request_of(repair):
    """The target's request, even if the target would not make one."""
    committee = repair.committee
    request = RebuildRequest(repair.plan.digest, repair.target, RecipientKey.generate().public, committee.clock())
    return sign(committee.open(repair.target).keystore.identity(), REBUILD_REQUEST_TYPE, request.to_payload())


@pytest.mark.parametrize("lose", [destroy_here, lose_here])
def test_nothing_is_given_if_the_epoch_goes_away_during_the_step(committee, lose):
    repair = Rebuild(committee, "key-1", 1, "no-1")
    repair.propose_one("ch-1")
    lose(committee)
    step = RebuildParticipant(steps(committee)._context).give(repair.id, request_of(repair))
    assert "no longer holds" in refused(Reason.KEY_STATE, at_once, step).message


def test_gifts_are_compared_only_with_the_plans_certificate(committee):
    leave_behind(committee, "no-1")
    repair = Rebuild(committee, "key-1", 2, "no-1").give()
    another, _ = certificate_of(committee, "key-1", 1)
    step = RebuildParticipant(steps(committee, "no-1")._context).restore(repair.id, another, repair.gifts)
    assert refused(Reason.CEREMONY, at_once, step).message == "this is not the plan's certificate"


def test_there_is_no_receipt_before_the_erasure(committee):
    destruction = Destroy(committee, "key-1", 1).approve().propose()
    context = steps(committee)._context
    refused(Reason.STATE, DestroyParticipant(context).finish, context.row(destruction.id))


@pytest.mark.parametrize("epoch", [2**63, 2**64 - 1])
def test_an_epoch_that_is_too_large_for_the_keystore_is_refused_as_unknown(unchanged, epoch):
    node = unchanged.nodes["ch-1"]
    refused(Reason.UNKNOWN_KEY, lambda: node.ceremonies.certificate("key-1", epoch))
    refused(Reason.EPOCH, lambda: node.epochs.active("key-1", epoch))
