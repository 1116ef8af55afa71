"""A restriction that a custodian has read counts for its next request, even if applying it failed at first."""

from contextlib import suppress
from dataclasses import replace

import pytest

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import refused
from tests.support.scenes import gate

pytestmark = pytest.mark.slow


def busy():
    raise UnavailableError(Reason.UNAVAILABLE, "a release uses the epoch that must be erased")


def test_a_revocation_counts_for_the_first_request_after_a_listener_has_failed(tmp_path):
    committee = found_committee(tmp_path, clock=Clock())
    try:
        committee.open_all()
        committee.generate()
        node, log, now = committee.nodes["ch-1"], committee.ledger, int(committee.clock())
        entry = {"target": "owner", "subject": committee.owner.identity.public.fingerprint, "reason": "test", "at": 1}
        body = {"revoked": [entry], "lifted": []}
        change = Bulletin("demo", "revocations", 2, now, now + 60, body, cluster_id=committee.roster.cluster_id)
        log.enter(sign_bulletin(change, [committee.operator.identity]))
        envelope = gate.signed(committee)
        request = gate.ReleaseRequest(envelope, b"", committee.leaf(envelope, b"").to_bytes())
        request = replace(request, inclusion=log.append(request.leaf))
        node.changes.listeners.insert(0, busy)
        for cosigned in (None, log.cosigned()):
            with suppress(UnavailableError):
                node.witness.update(log.update(node.witness.size, cosigned=cosigned))
        node.changes.listeners.remove(busy)
        refused(Reason.REVOKED, node.gate.release, request)
    finally:
        committee.close()
