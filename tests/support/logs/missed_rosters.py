"""Committees in which some custodians have missed a roster."""

import pytest

from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import LedgerStatement, Question
from tests.support.bed.committee import found_committee
from tests.support.logs.roster_decisions import later, withhold
from tests.support.scenes.changes import signed_statements
from tests.support.scenes.transitions import FIVE, Clock, add_witness, approve, asked, enter_offers, next_roster, vouch

CORRUPT, DECEIVED = ("ch-1", "is-1"), "no-1"


@pytest.fixture
def three(tmp_path):
    committee = found_committee(tmp_path, clock=Clock())
    committee.open_all()
    yield committee
    committee.close()


@pytest.fixture
def five(tmp_path):
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    committee.open_all()
    yield committee
    committee.close()


def others(committee):
    return [name for name in committee.ids if name != DECEIVED]


@pytest.fixture(params=["2 of 4", "2 of 3 with a witness"])
def grown(three, request):
    """All five have installed "3 of 5", and no one is corrupt yet. Gives the fork of no-1, and the witnesses' names."""
    witnesses = (add_witness(three),) if "witness" in request.param else ()
    keys = [each.name for each in witnesses]
    next_roster(three, witnesses=witnesses, add=None if witnesses else ("jp-1", "JP"))
    vouch(three, keys=keys)
    fork = three.ledger.fork(three.ledger.size)
    if witnesses:
        next_roster(three, witnesses=witnesses, add=("jp-1", "JP"))
    next_roster(three, witnesses=witnesses, add=("se-1", "SE"), rule={"at_least": 3})
    vouch(three, others(three), keys)
    return fork, keys


def outcome(committee, change, corrupt):
    """What a caller with the newest roster concludes, if the corrupt custodians repeat the statement of no-1."""
    digest = name_of(change).digest
    question = Question("0" * 32, (), (digest,))
    envelopes = signed_statements(committee, question, [DECEIVED])
    for name in corrupt:
        envelopes[name] = LedgerStatement.peek(envelopes[DECEIVED]).sign(committee.nodes[name].keystore.identity())
    return LedgerStatements(committee.roster, question, envelopes, {}).confirmation(digest).outcome


def run_both(committee, fork, keys):
    for _ in range(3):
        later(committee, fork, committee.ledger)
        vouch(committee, others(committee), keys)
        vouch(committee, [DECEIVED], CORRUPT, fork)


def restart_with(committee, names, envelope):
    committee.close()
    withhold(committee, names, envelope)
    for name in committee.ids:
        committee.open(name, shown=False)


def settle(committee, names=None):
    """An honest coordinator, and admins that approve."""
    names, keys = names or committee.ids, [each.name for each in committee.roster.independent]
    for _ in range(3):
        vouch(committee, names, keys)
        for name in names:
            for kind in ("continuation", "lost-custodian"):
                if asked(committee.nodes[name], kind):
                    approve(committee.nodes[name], kind)
        enter_offers(committee, *names)
    vouch(committee, names, keys)
