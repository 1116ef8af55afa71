"""A change that only a fork had gives nothing after a continuation."""

import asyncio
from dataclasses import replace

import pytest

from keyquorum.data.name_resolution import require_meant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from tests.support.bed.direct_client import DirectSession
from tests.support.logs.documents import Cluster
from tests.support.logs.forks import CUT_OFF, c, decide_beside_a_fork, push
from tests.support.logs.releases import release, request_in, revocation
from tests.support.logs.revocations import FIRST, SECOND, Coordinator

__all__ = ["c"]
pytestmark = pytest.mark.slow


def is_meant(c, digest):
    try:
        asyncio.run(require_meant(DirectSession(c), Coordinator(c).header(digest)))
    except KeyquorumError:
        return False
    return True


@pytest.mark.sampled(1)
@pytest.mark.parametrize("decided", [SECOND, ""], ids=["push", "removal"])
def test_a_forks_push_does_not_displace_a_decided_change(c, decided):
    withheld = push(c, FIRST)
    c.clock.now += 60
    decide_beside_a_fork(c, push(c, decided), withheld)
    assert not is_meant(c, FIRST)


def test_the_next_push_gives_the_name_a_meaning_again(c):
    decide_beside_a_fork(c, push(c, SECOND), push(c, FIRST))
    Coordinator(c).name(SECOND)
    assert is_meant(c, SECOND)


def test_a_forks_lift_does_not_end_a_decided_revocation(c):
    change, body = revocation(c), Cluster.body_revoking(FIRST, lifted=[c.owner.identity.public.fingerprint])
    lift = sign_bulletin(replace(peek_bulletin(change), version=5, body=body), [c.operator.identity])
    decide_beside_a_fork(c, change, lift)
    request = request_in(c, c.ledger)
    assert release(c, CUT_OFF, request, c.ledger, c.ledger.cosigned()) is Reason.REVOKED
