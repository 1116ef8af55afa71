"""Promise: a confirmed registration keeps its epoch, also at custodians that read the ledger again later."""

from unittest.mock import Mock

import pytest

from keyquorum.cluster.changes import Reading
from keyquorum.data import notices
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.owners import Notice, Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER, DataNotice
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_custodian.trust.owners import add_owner
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.custodian import save_keys
from tests.support.keys.epochs import by_policy, epochs, notice
from tests.support.keys.notices import FILE, SLOTS, committee, keeping, tell, undecided, waited
from tests.support.logs.continuations import continue_with
from tests.support.scenes.changes import ask, enter, owners_change, show
from tests.support.scenes.restoring import wreck_and_restore
from tests.support.scenes.transitions import DAY, continue_log, vouch, withhold_decisions

__all__ = ["committee"]
pytestmark = pytest.mark.slow


def continue_ledger(committee):
    continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
    assert not vouch(committee)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("files", "released"), [(FILE, FILE), (FILE, ()), (SLOTS, SLOTS)])
def test_a_release_from_the_future_does_not_undo_a_later_registration_in_a_continued_ledger(committee, files, released):
    tell(committee, DEREGISTER, released, ahead=999 * DAY)
    committee.clock.now += 600
    tell(committee, REGISTER, files)
    assert keeping(committee) == set(committee.ids)
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    committee.clock.now += 31 * DAY
    continue_ledger(committee)
    for name in committee.ids:
        refused(Reason.STATE, Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one, name)


def test_a_restored_custodian_knows_that_an_epoch_is_kept(committee):
    tell(committee, DEREGISTER, (), ahead=999 * DAY)
    committee.clock.now += 600
    tell(committee, REGISTER, FILE)
    tell(committee, REGISTER, SLOTS)
    committee.clock.now += 600
    wreck_and_restore(committee, "ch-1")
    committee.ledger.enter(committee.roster_envelope)
    committee.open_all()
    show(committee)
    assert [each.files for each in dependents(committee.nodes["ch-1"].keystore, "key-1", 1)] == [2]


@pytest.mark.parametrize("released", [FILE, ()])
def test_a_registration_counts_after_a_release_from_a_faster_clock_and_can_be_released(committee, released):
    tell(committee, DEREGISTER, released, ahead=120)
    tell(committee, REGISTER, FILE)
    assert keeping(committee) == set(committee.ids)
    tell(committee, DEREGISTER, released, ahead=-60)  # the coordinator has kept an older release
    assert keeping(committee) == set(committee.ids)
    committee.clock.now += 600
    tell(committee, DEREGISTER, released)
    assert not keeping(committee)
    continue_ledger(committee)
    assert not keeping(committee)


def kept_until(committee):
    found = (dependents(node.keystore, "key-1", 1) for node in committee.nodes.values())
    return {each[0].keep_until if each else 0 for each in found}


def test_a_withdrawal_from_the_future_does_not_undo_a_later_postponement_in_a_continued_ledger(committee):
    until = committee.clock.now + 100 * DAY
    tell(committee, POSTPONE, (), ahead=999 * DAY)
    committee.clock.now += 600
    tell(committee, POSTPONE, (), until=until)
    assert kept_until(committee) == {until}
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    committee.clock.now += 31 * DAY
    continue_ledger(committee)
    for name in committee.ids:
        refused(Reason.STATE, Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one, name)
    committee.clock.now += 600
    tell(committee, POSTPONE, ())
    assert kept_until(committee) == {0}


def test_notices_that_the_coordinator_has_kept_do_not_end_a_later_postponement(committee):
    until = committee.clock.now + 100 * DAY
    tell(committee, POSTPONE, (), until=until)
    tell(committee, POSTPONE, (), ahead=-120, until=until + DAY)
    tell(committee, POSTPONE, (), ahead=-60)
    assert min(kept_until(committee)) >= until


async def test_a_cipher_whose_clock_is_ahead_is_told_so(committee):
    async def entered(content, restricts):
        enter(committee, content)
        digest = name_of(content).digest
        return ask(committee, changes=[digest]).confirmation(digest)

    async def read(topics):
        return Reading(ask(committee, topics), {})

    said = DataNotice("demo", "key-1", 1, "alice", (committee.clock.now + 600) * 1000, REGISTER, SLOTS)
    with pytest.raises(RefusedError, match="date in the future"), notices.notice_report() as report:
        await notices._enter(report, Mock(enter=entered, read=read), said, committee.owner, committee.roster.cluster_id)


def only_read(committee, content):
    """The others know that it is decided, but ``ch-1`` does not."""
    enter(committee, content, names=["is-1", "no-1"])
    witness = committee.nodes["ch-1"].witness
    witness.update(committee.ledger.update(witness.size))


def test_a_postponement_that_was_only_read_stops_an_erasure_in_a_new_log(committee):
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    committee.clock.now += 31 * DAY
    erasure, changes = merge(list(by_policy(committee).propose().consents.values())), list(committee.ledger.contents)
    withhold_decisions(committee)
    enter(committee, notice(committee, POSTPONE))
    continue_with(committee, changes)
    enter(committee, erasure)
    assert {epochs(committee, name)[0] for name in committee.ids} == {(1, "retired")}


def read(committee, change, files, ahead=0, until=0):
    committee.clock.now += 1
    owner = committee.owner.identity
    said = DataNotice("demo", "key-1", 1, "alice", (committee.clock.now + ahead) * 1000, change, files, until)
    value = Notice(owner="alice", identity=owner.public, notice=said)
    undecided(committee, owners_change(committee, owner, value, replaces=""))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("where", ["in this log", "in a new log without that notice"])
@pytest.mark.parametrize("ahead", [0, 120])
@pytest.mark.parametrize(("release", "keep", "files"), [(POSTPONE, POSTPONE, ()), (DEREGISTER, REGISTER, FILE)])
def test_a_release_that_is_decided_late_does_not_undo_a_later_notice_that_was_only_read(
    committee, release, keep, files, ahead, where
):
    log, witness = committee.ledger, committee.nodes["ch-1"].witness
    read(committee, release, files, ahead)
    of_the_release, changes = log.cosigned(), list(log.contents)
    read(committee, keep, files, until=committee.clock.now + 100 * DAY if keep == POSTPONE else 0)
    if where == "in this log":
        witness.update(log.update(witness.size, cosigned=of_the_release))
        assert committee.nodes["ch-1"].changes.committed_size == log.size - 1
    else:
        continue_with(committee, changes)
    assert keeping(committee) == set(committee.ids)
    committee.clock.now += 600
    tell(committee, release, files)
    assert not keeping(committee)


@pytest.mark.parametrize("where", ["in this log", "in a new log without that notice"])
def test_a_waiting_period_whose_end_is_decided_late_does_not_undo_a_later_registration(committee, where):
    log, witness = committee.ledger, committee.nodes["ch-1"].witness
    tell(committee, DEREGISTER, SLOTS, ahead=999 * DAY, ends=False)
    for word in waited(committee):
        undecided(committee, word)
    of_the_end, changes = log.cosigned(), list(log.contents)
    read(committee, REGISTER, SLOTS)
    assert keeping(committee) == set(committee.ids)
    if where == "in this log":
        witness.update(log.update(witness.size, cosigned=of_the_end))
    else:
        continue_with(committee, changes)
    assert keeping(committee) == set(committee.ids)


def test_a_date_is_not_shortened_before_that_is_decided(committee):
    until = committee.clock.now + 100 * DAY
    tell(committee, POSTPONE, (), until=until)
    committee.clock.now += 1
    only_read(committee, notice(committee, POSTPONE))
    assert max(kept_until(committee)) == until > min(kept_until(committee))
    show(committee)
    assert max(kept_until(committee)) < until


def test_a_cancelled_release_does_not_take_effect_in_a_log_without_the_cancellation(committee):
    tell(committee, REGISTER, SLOTS)
    tell(committee, DEREGISTER, SLOTS, ahead=999 * DAY, ends=False)
    withhold_decisions(committee)
    words, changes = waited(committee), list(committee.ledger.contents)
    tell(committee, REGISTER, SLOTS)
    continue_with(committee, changes)
    committee.clock.now += 1
    enter(committee, *words)
    assert keeping(committee) == set(committee.ids)
    committee.clock.now += 600
    tell(committee, DEREGISTER, SLOTS)
    assert not keeping(committee)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("lost", ["a removal", "a withdrawal", "something else"])
def test_a_former_member_releases_no_epoch_in_a_log_that_still_lists_it(committee, tmp_path, lost):
    owner, bob = committee.owner.identity, save_keys(tmp_path, "bob", "owner").identity
    for name in committee.ids:
        add_owner(committee.directory(name) / "owners", (tmp_path / "bob.pub.json").read_bytes())
    who, rights = {"owner": "alice", "identity": owner.public}, {"actions": (STORE,), "nonce": "ab" * 16}
    member = Delegation(name="bob", fingerprint=bob.public.fingerprint, not_after=committee.clock.now + DAY, **rights)
    enter(committee, owners_change(committee, owner, Delegations(**who, delegations=(member,))), notice(committee))
    withhold_decisions(committee)
    changes, ended = list(committee.ledger.contents), member.id if lost == "a withdrawal" else "cd" * 16
    value = Delegations(**who) if lost == "a removal" else Withdrawal(**who, ends=(ended,))
    enter(committee, owners_change(committee, owner, value))
    continue_with(committee, changes)
    said = DataNotice("demo", "key-1", 1, "alice", committee.clock.now * 1000, DEREGISTER, ())
    release = Notice(**who, notice=said, delegate=Delegate("bob", bob.public))
    enter(committee, owners_change(committee, bob, release, replaces=""))
    assert keeping(committee) == (set() if lost == "something else" else set(committee.ids))


def test_a_withheld_withdrawal_does_not_end_a_postponement_that_was_only_read(committee):
    changes, until = list(committee.ledger.contents), committee.clock.now + 100 * DAY
    read(committee, POSTPONE, (), until=until)
    continue_with(committee, changes)
    tell(committee, POSTPONE, (), ahead=-120)
    assert kept_until(committee) == {until}
