"""Promise: a rotation never takes the key from a running job, and no job begins on a retired epoch.

The dates that decide this are the ledger's and the custodians' own. An owner benefits from an early date in its
manifest, and a hostile coordinator can write any time into a leaf. Neither of the two counts.
"""

from __future__ import annotations

import dataclasses

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_custodian.decide.release.job_starts import START_GRACE
from keyquorum_custodian.decide.release.request import NO_FIRST_LEAF, FirstEntry
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.keys.retired_epochs import DAY, Job, pass_time, served, stop
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow


in_both_sizes = pytest.mark.parametrize("committee", [3, 5], indirect=True)
"""While one custodian is down, four of five still commit entries, and two of three do not."""


@pytest.fixture
def committee(request, tmp_path):
    with open_committee(tmp_path, getattr(request, "param", 3), KeyPolicy(retain_seconds=5 * DAY)) as (opened, _):
        yield opened


def test_a_job_that_began_between_the_order_and_the_rotation_keeps_its_key(committee):
    """The coordinator holds a signed rotation back for a week. Jobs that begin meanwhile are on the active epoch."""
    everyone = set(committee.ids)
    rotation = Make.rotate(committee, "key-1")
    pass_time(committee, DAY)
    job, worker = Job(committee), (RecipientKey.generate(), Identity.generate())
    assert served(committee, job.request()) == everyone
    assert served(committee, job.request(worker)) == everyone
    pass_time(committee, 6 * DAY)
    rotation.activate()
    for days in (0, 1, 20):
        pass_time(committee, days * DAY)
        assert served(committee, job.request(worker)) == everyone
        assert served(committee, job.request()) == everyone


@in_both_sizes
def test_a_custodian_that_was_down_when_the_job_began_serves_it_weeks_after_the_rotation(committee):
    stop(committee, "no-1")
    job = Job(committee)
    others = served(committee, job.request())
    assert others == set(committee.ids) - {"no-1"}
    committee.open("no-1")
    Make.rotate(committee, "key-1").activate()
    pass_time(committee, 20 * DAY)
    # A coordinator of an earlier release shows no first leaf. Custodians that answered the job before need none.
    assert served(committee, dataclasses.replace(job.request(), first=NO_FIRST_LEAF)) == others
    assert served(committee, job.request()) == set(committee.ids)


def test_custodians_that_were_down_after_the_rotation_keep_running_jobs_and_take_no_new_ones(committee):
    """The custodians learn the ledger's size too late.

    With an honest coordinator, the leaf's time still separates old jobs from new ones.
    """
    job, start = Job(committee), committee.clock.now
    Make.rotate(committee, "key-1").activate()
    stop(committee, *committee.ids)
    committee.clock.now += DAY
    late = Job(committee, issued_at=start, not_before=start)
    committee.clock.now += DAY
    committee.open_all()
    pass_time(committee, DAY)
    assert served(committee, job.request()) == set(committee.ids)
    assert served(committee, late.request()) == set()


def test_an_owner_cannot_backdate_a_job_onto_a_retired_epoch(committee):
    Make.rotate(committee, "key-1").activate()
    pass_time(committee, START_GRACE - 10)
    in_time = Job(committee)  # owners learn of the next epoch late
    assert served(committee, in_time.request()) == set(committee.ids)
    pass_time(committee, 10)
    backdated = Job(committee, issued_at=1)
    assert served(committee, backdated.request()) == set()
    assert served(committee, in_time.request()) == set(committee.ids)


def test_a_false_time_in_a_leaf_begins_no_job_on_a_retired_epoch(committee):
    """The owner and the coordinator collude. The leaf's index in the ledger exposes them, also after restarts."""
    before = committee.clock.now - 10
    Make.rotate(committee, "key-1").activate()
    pass_time(committee, START_GRACE)
    backdated = Job(committee, written=before, issued_at=before, not_before=before)
    assert served(committee, backdated.request()) == set()
    stop(committee, *committee.ids)
    committee.open_all()
    pass_time(committee, DAY)
    assert served(committee, backdated.request()) == set()


def test_another_jobs_first_leaf_shows_nothing(committee):
    honest = Job(committee)
    Make.rotate(committee, "key-1").activate()
    pass_time(committee, DAY)
    backdated = Job(committee, issued_at=1)
    gate = committee.nodes["ch-1"].gate
    refused(Reason.WRONG_JOB, gate.release, dataclasses.replace(backdated.request(), first=honest.request().first))
    moved = FirstEntry(backdated.leaf, committee.ledger.inclusion(honest.index))
    refused(Reason.LEDGER_PROOF, gate.release, dataclasses.replace(backdated.request(), first=moved))


@in_both_sizes
def test_a_place_in_a_new_ledger_says_nothing_about_the_one_before(committee):
    """The roster names a new log since the epoch was retired, so every index in that log is later than the
    retirement.
    """
    node = committee.nodes["ch-1"]
    with node.keystore.transaction():
        node.keystore.change("INSERT INTO closed_epochs VALUES ('key-1', 1, 'the log before', 1000000, 0)")
    stop(committee, "ch-1")
    job = Job(committee)
    committee.open("ch-1")
    Make.rotate(committee, "key-1").activate()
    pass_time(committee, DAY)
    assert served(committee, job.request()) == set(committee.ids) - {"ch-1"}


def test_retention_counts_from_the_rotation_and_not_from_its_order(committee):
    """A coordinator that holds a rotation back must not have the old epoch destroyed earlier."""
    rotation = Make.rotate(committee, "key-1")
    committee.clock.now += 6 * DAY
    committee.commit()
    rotation.activate()

    def destruction():
        return Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY)

    refused(Reason.STATE, destruction().propose_one, "ch-1")
    committee.clock.now += 5 * DAY - 1
    committee.commit()
    refused(Reason.STATE, destruction().propose_one, "ch-1")
    committee.clock.now += 1
    destruction().erase()
