"""A coordinator cuts a custodian off, so that a retired epoch stays open for new jobs there (G9)."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from keyquorum_custodian.decide.release.job_starts import START_GRACE
from tests.support.ceremonies import Make
from tests.support.keys.epochs import five
from tests.support.keys.retired_epochs import DAY, Job, served, stop
from tests.support.logs.continuations import last
from tests.support.scenes.changes import enter, show
from tests.support.scenes.transitions import approve, continue_log, vouch, withhold_decisions

__all__ = ["five"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("reads_it", [False, True])
def test_a_custodian_that_was_cut_off_serves_only_the_jobs_from_before_the_rotation(five, reads_it):
    others, began, honest = five.ids[1:], int(five.clock()), Job(five)
    present = five.ids if reads_it else others
    enter(five, Make.rotate(five, "key-1", present=present).confirm().certificate, names=present, cosigners=present)
    for seconds in (START_GRACE + 1, 20 * DAY):
        five.clock.now += seconds
        show(five, others, others)
    late = Job(five), Job(five, written=began)
    for seconds in (0, START_GRACE + 1, 5 * DAY):
        five.clock.now += seconds
        show(five)
        assert [served(five, each.request()) for each in late] == [set(), set()]
        assert served(five, honest.request()) == set(five.ids)
        stop(five, five.ids[0])
        five.open(five.ids[0])


def test_custodians_that_read_a_rotation_at_once_give_the_grace(five):
    enter(five, Make.rotate(five, "key-1").confirm().certificate)
    job = Job(five)
    for seconds in (START_GRACE + 1, DAY):
        five.clock.now += seconds
        show(five)
    assert served(five, job.request()) == set(five.ids)


def test_a_rotation_that_was_held_back_keeps_the_jobs_from_before_it(five):
    certificate = Make.rotate(five, "key-1").confirm().certificate
    five.clock.now += 3 * DAY
    job = Job(five)
    enter(five, certificate)
    assert served(five, job.request()) == set(five.ids)
    assert served(five, Job(five).request()) == set()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("trick", ["none", "cosignatures before leaves", "early roster"])
def test_a_continuation_does_not_open_a_retired_epoch(five, trick):
    """The coordinator passes on no cosignatures after the rotation. A new job is the first thing in the next log."""
    began, old = int(five.clock()), five.ledger
    enter(five, Make.rotate(five, "key-1").confirm().certificate)
    early = 20 * DAY if trick == "early roster" else 0
    five.clock.now += 20 * DAY - early
    continue_log(five, last(old), [], entered=False, late_by=early)
    log, late = five.ledger, Job(five, written=began)
    for index, content in old.contents.items():
        log.contents[log.size] = content
        log.append(old.tail(old.size).leaves[index])
    log.enter(five.roster_envelope)
    if trick == "cosignatures before leaves":
        update = log.update(0, cosigned=log.cosigned(by=five.ids[1:]))
        five.nodes[five.ids[0]].witness.update(replace(update, tail=None))
    assert not vouch(five)
    assert served(five, late.request()) == set()
    assert served(five, Job(five, epoch=2).request()) == set(five.ids)


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("repeated", [False, True])
def test_a_continuation_that_loses_the_certificate_does_not_open_the_epoch(five, repeated):
    began, old, before = int(five.clock()), five.ledger, list(five.ledger.contents)
    certificate = Make.rotate(five, "key-1").confirm().certificate
    withhold_decisions(five)
    enter(five, certificate)
    five.clock.now += 20 * DAY
    continue_log(five, last(old), before)
    late = Job(five, written=began)
    if repeated:
        five.ledger.enter(certificate)
    vouch(five)
    for node in five.nodes.values():
        approve(node, "continuation")
    assert not vouch(five)
    assert served(five, late.request()) == set()


def test_a_late_rotation_in_a_later_log_keeps_the_jobs_from_before_it(five):
    continue_log(five, last(five.ledger), list(five.ledger.contents))
    assert not vouch(five)
    test_a_rotation_that_was_held_back_keeps_the_jobs_from_before_it(five)


def test_a_first_rotation_that_skips_numbers_also_closes_the_epoch(five):
    others, honest = five.ids[1:], Job(five)
    rotation = Make.rotate(five, "key-1", present=others, epoch=3)
    enter(five, rotation.confirm().certificate, names=others, cosigners=others)
    five.clock.now += 20 * DAY
    assert served(five, Job(five).request()) == set()
    assert served(five, honest.request()) == set(five.ids)


def test_closing_many_epochs_at_once_does_not_read_their_history_for_each(five):
    """A restored custodian closes all retired epochs, on the thread that releases keys."""
    count, changes = 12, five.nodes[five.ids[0]].changes
    for _ in range(count):
        enter(five, Make.rotate(five, "key-1").confirm().certificate)
    five.clock.now += DAY
    with patch.object(changes, "at", wraps=changes.at) as reads:
        show(five)
    assert reads.call_count <= 2 * count
