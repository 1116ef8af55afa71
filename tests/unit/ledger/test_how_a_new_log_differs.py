"""What a custodian finds when it compares a new log with the one that it has followed."""

from types import SimpleNamespace

from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.errors import Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_custodian.ledger.witness import CheckpointUpdate
from tests.support.logs.continuations import committee, continue_with, last, withdrawal
from tests.support.scenes import transitions
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transitions import asked, continue_log, vouch, withhold_decisions

__all__ = ["committee"]

ME = "ch-1"


def refusal(committee):
    """The reason and the differences with which the custodian refuses to cosign."""
    error = vouch(committee, [ME])[ME]
    assert error.message == "the new ledger does not continue what this custodian knows of the old one"
    return error.reason, error.actual


def test_no_approval_helps_a_new_log_with_the_origin_of_an_earlier_one(committee, monkeypatch):
    first = committee.ledger
    continue_with(committee, first.contents)
    same_origin = SimpleNamespace(generate=lambda _: LogSigner.generate(first.signer.origin))
    monkeypatch.setattr(transitions, "LogSigner", same_origin)
    continue_log(committee, last(committee.ledger), committee.ledger.contents)
    words = "it has the origin of an earlier ledger, so the next one needs an unused --origin"
    assert refusal(committee) == (Reason.LEDGER_UNWITNESSED, words)
    assert not asked(committee.nodes[ME], "continuation")


def test_a_continuation_of_a_larger_tree_cannot_be_compared(committee):
    old, size = committee.ledger, committee.ledger.size
    old.fill(1)
    continue_log(committee, last(old), old.contents)
    words = f"it continues after {size + 1} entries; this custodian has {size}, and cannot compare them"
    assert refusal(committee) == (Reason.LEDGER_ROLLBACK, words)


def test_a_continuation_of_another_tree_of_the_same_size_is_a_rollback(committee):
    old = committee.ledger
    continue_log(committee, last(old.fork(old.size - 1)), old.contents)
    words = f"it continues another history of {old.size} entries than this custodian has accepted"
    assert refusal(committee) == (Reason.LEDGER_ROLLBACK, words)


def test_a_new_log_with_the_undecided_changes_in_another_order_is_refused(committee):
    old = committee.ledger
    withhold_decisions(committee)
    enter(committee, *(withdrawal(committee, ends=(each * 16,)) for each in ("ab", "cd")), names=[ME])
    *decided, first, second = old.contents
    continue_log(committee, last(old), [*decided, second, first])
    words = "it lacks changes or has them in another order, which can undo a revocation or cancellation"
    assert refusal(committee) == (Reason.LEDGER_UNWITNESSED, words)


def test_a_new_log_is_refused_if_the_last_leaves_of_the_old_one_were_withheld(committee):
    old, witness = committee.ledger, committee.nodes[ME].witness
    old.fill(2)
    witness.update(CheckpointUpdate(witness.size, old.consistency(witness.size), old.checkpoint().encode()))
    continue_log(committee, last(old), old.contents)
    words = "this custodian has not read the last 2 entries of the old ledger, so changes may be missing"
    assert refusal(committee) == (Reason.LEDGER_UNWITNESSED, words)


def test_a_predecessor_with_a_later_date_does_not_end_a_kept_change(committee):
    owner = committee.owner
    about = {"owner": owner.name, "identity": owner.identity.public, "key_id": "key-1", "name": "cards"}
    older, newer = (CipherValue(**about, oldest=each) for each in (2, 3))
    enter(committee, owners_change(committee, owner.identity, older, issued_at=committee.clock.now + 3600))
    decided = dict(committee.ledger.contents)
    withhold_decisions(committee)
    enter(committee, owners_change(committee, owner.identity, newer))
    continue_with(committee, decided)
    assert [each.value for each in committee.nodes[ME].changes.restricting(newer.topic)] == ["2", "3"]
