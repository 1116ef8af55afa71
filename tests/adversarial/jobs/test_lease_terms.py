"""Promise: less than a quorum of custodians cannot change how long a worker may hold a key. Any that try are named."""

from __future__ import annotations

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.job import manifest
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.protocol import NO_LEASE, LeaseTerms
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow

POLICY = KeyPolicy(lease_seconds=1200, reattest_seconds=400)
RIGHT = LeaseTerms(1200, 400)
SHORT = KeyPolicy(lease_seconds=5, reattest_seconds=1)
LONG = KeyPolicy(lease_seconds=604800, reattest_seconds=604800)


class Worker:
    """Asks for a job's key, and hears the custodians in an order that the coordinator chooses."""

    def __init__(self, committee, terms):
        self.committee = committee
        signing, recipient = Identity.generate(), RecipientKey.generate()
        envelope = manifest.sign_manifest(committee.manifest(), committee.owner.identity)
        self.request = committee.worker_request(committee.evidence(recipient, signing), envelope, signing)
        _, payload = manifest.open_manifest(envelope, committee.owner.identity.public)
        job = JobBinding(manifest.job_id(payload), manifest.subject(payload), "key-1", 1)
        self.answers = Answers(
            job, committee.roster, committee.quorum, recipient, "worker", clock=committee.clock, terms=terms
        )
        self.answers.ask(evidence=self.request.evidence)
        self.answers.take_entry(self.request.leaf, committee.ledger.shown(self.request.leaf))

    def hear(self, *names):
        for name in names:
            node = self.committee.nodes[name]
            self.answers.take(node.gate.release(self.request), node.windows.current().statement)
        return self.answers.combination(confirmed=False)


def corrupt(committee, policies):
    for name, policy in policies.items():
        committee.nodes[name].epochs.active("key-1", 1).policy = policy


@pytest.mark.parametrize("lie", [SHORT, LONG], ids=["short", "long"])
@pytest.mark.parametrize("terms", [RIGHT, None], ids=["certified", "without a certificate"])
@pytest.mark.parametrize(("size", "liars"), [(3, ["is-1"]), (5, ["ch-1"]), (5, ["ch-2", "is-1"])])
def test_a_lease_is_that_of_the_policy_and_liars_are_named(tmp_path, size, liars, terms, lie):
    with open_committee(tmp_path, size, POLICY) as (committee, _):
        corrupt(committee, dict.fromkeys(liars, lie))
        worker = Worker(committee, terms)
        honest = [name for name in committee.ids if name not in liars]
        assert worker.hear(*liars) is None
        assert worker.hear(*honest) is not None
        assert worker.answers.lease() == RIGHT
        assert set(worker.answers.blamed) == set(liars)


def test_a_key_without_a_lease_that_a_quorum_states_is_not_used(tmp_path):
    """The terms are not certified. The coordinator lets two liars answer first, each with different terms."""
    with open_committee(tmp_path, 5, POLICY) as (committee, _):
        corrupt(committee, {"ch-1": SHORT, "ch-2": LONG})
        worker = Worker(committee, None)
        assert worker.hear("ch-1", "ch-2", "is-1", "jp-1") is None
        assert worker.answers.lease() == NO_LEASE
        error = worker.answers.failure()
        assert error.reason is Reason.BLAME
        assert "ch-1: a lease of 5 s" in error.actual
        assert worker.hear("no-1") is not None
        assert (worker.answers.lease(), worker.answers.blamed) == (RIGHT, ("ch-1", "ch-2"))


def test_not_even_a_quorum_changes_certified_terms(tmp_path):
    with open_committee(tmp_path, 3, POLICY) as (committee, _):
        corrupt(committee, {"ch-1": LONG, "is-1": LONG})
        worker = Worker(committee, RIGHT)
        assert worker.hear(*committee.ids) is None
        assert worker.answers.blamed == ("ch-1", "is-1")
