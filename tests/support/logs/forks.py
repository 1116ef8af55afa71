"""Changes that are decided while one custodian follows a fork."""

import pytest

from keyquorum_core.changes.owners import DataSetValue
from keyquorum_core.changes.rules import name_of
from tests.support.logs.continuations import continue_with, last
from tests.support.logs.releases import with_witness
from tests.support.scenes.changes import ask, owners_change
from tests.support.scenes.transitions import DAY, approve, continue_log, vouch

CUT_OFF, LIAR, HONEST = "ch-1", "no-1", "is-1"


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


def lose(c, change):
    """Every custodian reads the change in a fork that no one decides. Then the ledger is continued without it."""
    fork = c.ledger.fork(c.ledger.size)
    fork.enter(change)
    for name in c.ids:
        vouch(c, [name], log=fork)
    continue_with(c, c.ledger.contents)


def rival_update(ledger):
    """An update to another history of the same size, which proves a fork to a custodian that has seen this one."""
    return ledger.fork(ledger.size - 1).update(ledger.size)
