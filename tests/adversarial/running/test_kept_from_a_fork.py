"""A change that only a fork had gives nothing after a continuation."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.meaning import require_meant
from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from tests.adversarial.coordinator.test_nothing_to_change import FIRST, SECOND, Coordinator
from tests.adversarial.ledger.test_continuations import last
from tests.adversarial.ledger.test_documents_in_ledger import Cluster
from tests.adversarial.reports.test_across_continuations import release, request_in, revocation, with_witness
from tests.support.scenes.changes import ask, owners_change
from tests.support.scenes.transitions import DAY, approve, continue_log, vouch

CUT_OFF, LIAR, HONEST = "ch-1", "no-1", "is-1"


def is_meant(c, digest, names):
    coordinator = Coordinator(c)
    coordinator.names, header = names, coordinator.header(digest)
    header.description.owner = "alice"
    session = SimpleNamespace(changes=lambda _: coordinator, unlocked=AsyncMock(return_value=c.owner))
    try:
        asyncio.run(require_meant(session, header))
    except KeyquorumError:
        return False
    return True


def push(c, digest):
    value = DataSetValue(owner="alice", identity=c.owner.identity.public, name="cohort", digest=digest)
    return owners_change(c, c.owner.identity, value)


@pytest.fixture
def c(tmp_path):
    made = with_witness(tmp_path)
    yield made
    made.close()


def decide_beside_a_fork(c, change, withheld):
    """The ledger decides ``change``, and one honest custodian reads ``withheld``. Then the ledger is continued."""
    fork, digest = c.ledger.fork(c.ledger.size), name_of(change).digest
    c.ledger.enter(change)
    vouch(c, [HONEST], [LIAR, "w1"])
    assert digest in ask(c, (), [digest], [HONEST]).valid[HONEST].decided
    fork.enter(withheld)
    vouch(c, [CUT_OFF, LIAR], log=fork)
    c.clock.now += 60
    continue_log(c, last(c.ledger), c.ledger.contents)
    vouch(c)
    for name in (CUT_OFF, LIAR):
        approve(c.nodes[name], "continuation")
    vouch(c)
    c.clock.now += 3 * DAY
    vouch(c)
    assert ask(c, (), [digest]).confirmation(digest).outcome == "decided"


@pytest.mark.parametrize("decided", [SECOND, ""], ids=["push", "removal"])
def test_a_forks_push_does_not_displace_a_decided_change(c, decided):
    withheld = push(c, FIRST)
    c.clock.now += 60
    decide_beside_a_fork(c, push(c, decided), withheld)
    assert not is_meant(c, FIRST, c.ids)


def test_the_next_push_gives_the_name_a_meaning_again(c):
    decide_beside_a_fork(c, push(c, SECOND), push(c, FIRST))
    Coordinator(c).name(SECOND)
    assert is_meant(c, SECOND, c.ids)


def test_a_forks_lift_does_not_end_a_decided_revocation(c):
    change, body = revocation(c), Cluster.body_revoking(FIRST, lifted=[c.owner.identity.public.fingerprint])
    lift = sign_bulletin(replace(peek_bulletin(change), version=5, body=body), [c.operator.identity])
    decide_beside_a_fork(c, change, lift)
    request = request_in(c, c.ledger)
    assert release(c, CUT_OFF, request, c.ledger, c.ledger.cosigned()) is Reason.REVOKED
