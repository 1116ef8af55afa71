"""A coordinator cuts a custodian off, so that a retired epoch stays open for new jobs there (G9)."""

import pytest

from keyquorum_custodian.release.job_starts import START_GRACE
from tests.adversarial.promises import test_epochs_in_the_ledger
from tests.adversarial.promises.test_retired_epochs import DAY, Job, served, stop
from tests.support.ceremonies import Make
from tests.support.scenes.changes import enter, show

five = test_epochs_in_the_ledger.five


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
