"""No fork lasts while the quorum rule shrinks."""

import itertools
from contextlib import closing

import pytest

from keyquorum_core.errors import Reason
from tests.support.logs.continuations import GRANT, withdrawal
from tests.support.logs.releases import lines, made, release, request_in, revocation
from tests.support.scenes.transitions import DAY, FIVE, knowing_decided, next_roster, serving, vouch

pytestmark = pytest.mark.slow


def attempt(c, name, corrupt, log):
    request = request_in(c, log)
    return release(c, name, request, log, log.cosigned(by=corrupt).with_signatures(*lines(c, name, log)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("cut_off", "has_leaf", "remove"), [*itertools.product((1, 2), (False, True), ("", "no-1"))])
def test_no_fork_lasts_while_the_rule_shrinks(tmp_path, cut_off, has_leaf, remove):
    with closing(made(tmp_path, FIVE, {"at_least": 3})) as c:
        corrupt, before = ["jp-1", remove] if remove else ["jp-1"], c.ledger.size
        next_roster(c, rule={"at_least": 2}, remove=remove)
        honest = [each for each in c.ids if each not in corrupt]
        fork = c.ledger.fork(before + has_leaf)
        if has_leaf:
            vouch(c, honest, corrupt)
        else:
            fork.enter(c.roster_envelope)
        sides = (honest[:cut_off], fork), (honest[cut_off:], c.ledger)
        changes = withdrawal(c, ends=(GRANT,)), revocation(c)
        fork.enter(changes[0]), c.ledger.enter(changes[1])
        for _ in range(3):
            c.clock.now += DAY // 2
            for names, log in sides:
                vouch(c, names, corrupt, log)
        assert not all(knowing_decided(c, each) for each in changes)
        assert sum(bool(serving(c, names)) for names, _ in sides) <= 1
        if knowing_decided(c, changes[1]):
            assert attempt(c, honest[0], corrupt, fork) == Reason.LEDGER_UNWITNESSED
