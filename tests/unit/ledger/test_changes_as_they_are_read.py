"""What a custodian does with a repeated change, with one that waits, and when its disk fails while it reads."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum_core.changes import rules, transfers
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.ledger import rival_rosters
from tests.support.logs.roster_decisions import three, withdrawal
from tests.support.scenes.changes import acceptance, enter, show
from tests.support.scenes.transitions import successor

__all__ = ["three"]

ME = "ch-1"


def failing_disk(*_):
    raise UnavailableError(Reason.STORAGE, "the disk has failed")


def assert_fails_with_the_disk(call, *arguments):
    with pytest.raises(UnavailableError, match="the disk has failed") as caught:
        call(*arguments)
    assert caught.value.reason is Reason.STORAGE


def announce_transfer(committee):
    """Only a quorum cosigns it, which does not decide it. Returns its digest."""
    giver = committee.owner
    heir = replace(giver, name="bob", identity=Identity.generate())
    value = transfers.OwnerTransfer(
        giver.name, giver.identity.public, heir.name, heir.identity.public.fingerprint, False
    )
    content = sign_bulletin(value.change(committee.roster, committee.clock.now, ""), [giver.identity])
    enter(committee, content, acceptance(committee, heir, content), names=[ME], cosigners=(ME, "is-1"))
    return name_of(content).digest


@pytest.fixture
def vouching(three):
    """The checks of a custodian that objects to no transfer."""
    checks = three.nodes[ME].vouching
    checks.check_begin = checks.check_continue = lambda change: None
    return checks


@pytest.fixture
def periods(three, vouching):
    return three.nodes[ME].waiting


def test_a_change_that_enters_again_is_void(three):
    change, first = withdrawal(three), three.ledger.size
    enter(three, change, change, names=[ME])
    node = three.nodes[ME]
    assert node.reader.read == first + 2
    assert [each.index for each in node.changes.all_of(name_of(change).topic)] == [first]


@pytest.mark.parametrize(("module", "make"), [(rules, withdrawal), (rival_rosters, successor)], ids=["void", "rival"])
def test_a_failing_disk_gives_no_verdict_on_a_change(three, monkeypatch, module, make):
    change, index, node = make(three), three.ledger.size, three.nodes[ME]
    three.ledger.enter(change)
    with monkeypatch.context() as patched:
        patched.setattr(module, "judge", failing_disk)
        assert_fails_with_the_disk(show, three, [ME])
    assert node.reader.read == index
    show(three, [ME])
    assert node.changes.index_of(name_of(change).digest) == index


def test_a_period_begins_only_when_its_change_is_decided(three, periods):
    digest = announce_transfer(three)
    assert periods.ends([digest]) == {digest: 0}
    three.clock.now += 10
    show(three, [ME])
    assert periods.ends([digest]) == {digest: three.clock.now + three.nodes[ME].config.waiting_period}


def test_a_failing_disk_is_no_objection_to_a_period(three, vouching):
    announce_transfer(three)
    vouching.check_begin = failing_disk
    assert_fails_with_the_disk(show, three, [ME])


def test_a_custodian_checks_its_counts_whenever_it_follows_the_ledger(three, periods, vouching):
    digest = announce_transfer(three)
    show(three, [ME])
    vouching.check_continue = failing_disk
    assert_fails_with_the_disk(periods.follow)
    assert periods.ends([digest])[digest] > 0
    vouching.check_continue = Mock(side_effect=RefusedError(Reason.STATE, "the name has another owner"))
    periods.follow()
    assert periods.ends([digest]) == {digest: 0}
