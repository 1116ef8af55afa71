"""Which rosters verify an honest result after two of three custodians were replaced (docs/reference/limits.md)."""

from dataclasses import replace

import pytest

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.outcomes.verify import verify_release
from keyquorum_core.errors import RefusedError
from keyquorum_core.ledger.tlog_proof import TlogProof
from tests.adversarial.ranks.test_results import Job
from tests.support.custodian import build_committee, new_roster
from tests.support.scenes.gate import Clock


def test_a_result_that_is_fetched_after_the_replacements_needs_both_rosters(tmp_path):
    committee = build_committee(tmp_path, clock=Clock())
    committee.open_all()
    committee.generate()
    job, old = Job(committee), committee.roster
    early = job.release("a", "ab")
    committee.close()

    def fetch_after_replacing(name):
        committee.directory(name).rename(tmp_path / f"old-{name}")
        new_roster(committee, replace=name)
        proof = replace(TlogProof.parse(early.leaf_proof), checkpoint=committee.ledger.cosigned().encode())
        return replace(early, leaf_proof=proof.encode())

    def verify(outcome, roster, of_epoch):
        owner, now = committee.owner.identity.public, int(committee.clock())
        made_for = MadeFor(of_epoch.quorum_of(), of_epoch)
        return verify_release(outcome, job=job.id, owner=owner, roster=roster, made_for=made_for, now=now)

    assert verify(fetch_after_replacing(committee.ids[0]), committee.roster, committee.roster)
    late, new = fetch_after_replacing(committee.ids[1]), committee.roster
    # `job unpack` has one roster, and `job result` has both.
    assert verify(early, old, old)
    with pytest.raises(RefusedError, match="not cosigned"):
        verify(late, old, old)
    with pytest.raises(RefusedError, match="signed that it released"):
        verify(late, new, new)
    assert verify(late, new, old)
