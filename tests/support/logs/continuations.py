"""Logs that continue a lost one, with or without its last changes."""

from types import SimpleNamespace

import pytest

from keyquorum.cluster import keys
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.epochs import epoch_topic, key_topic
from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.migration.epoch_lists import old_key
from keyquorum_core.operators.roster import peek_roster
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from keyquorum_protos.v1.coordinator_pb2 import Key
from tests.support.bed.committee import found_committee
from tests.support.scenes.changes import owners_change, signed_statements
from tests.support.scenes.restoring import all_say
from tests.support.scenes.transitions import (
    Clock,
    approve,
    asked,
    continue_log,
    serving,
    vouch,
    withhold_decisions,
)

GRANT = "ab" * 16


@pytest.fixture
def committee(tmp_path):
    made = found_committee(tmp_path, clock=Clock())
    made.open_all()
    yield made
    made.close()


def withdrawal(committee, **members):
    owner = committee.owner
    value = Withdrawal(owner=owner.name, identity=owner.identity.public, **members)
    return owners_change(committee, owner.identity, value)


def revoke(committee):
    change = withdrawal(committee, ends=(GRANT,), service="api")
    committee.ledger.enter(change)
    vouch(committee)
    return change


def last(log, size=-1):
    return log.checkpoint(size).checkpoint


def leave_out_last_change(committee, **how):
    contents = committee.ledger.contents
    *others, _ = (index for index, each in contents.items() if name_of(each).topic != ROSTER)
    rosters = [index for index, each in contents.items() if name_of(each).topic == ROSTER]
    lose_changes_after(committee, sorted([*others, *rosters]), **how)


def lose_changes_after(committee, earlier, *, decided=True):
    continue_log(committee, last(committee.ledger), earlier)
    if not decided:
        withhold_decisions(committee)
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    assert not vouch(committee)


def shown(committee, certificate, note_end=lambda *_: None):
    """The state that a client gives this epoch, if the coordinator calls it active."""
    roster, plan = committee.roster, certificate.plan
    found = keys.record_of(Key(key_id=plan.key_id, epoch=plan.epoch, state="active"), certificate)
    topics = key_topic(plan.key_id), epoch_topic(plan.key_id, plan.epoch), old_key(plan.key_id)
    tags, names = tuple(sorted(each.tag for each in topics)), (plan.key_id, f"{plan.key_id}/{plan.epoch}")
    question = Question("ab" * 16, tags, (certificate.digest,), keys=names)
    statements = LedgerStatements(roster, question, signed_statements(committee, question), {})
    profile = SimpleNamespace(quorum=roster.quorum_of(), roster_of=lambda _: roster)
    profile.has_ended, profile.note_end = lambda *_: False, note_end
    return keys._as_stated(found, statements, profile)[0].state


def continue_with(committee, changes, *, entered=True):
    """Continue the log with only these changes. Every admin who is asked approves."""
    continue_log(committee, committee.ledger.checkpoint().checkpoint, changes, entered=entered)
    vouch(committee)
    for node in committee.nodes.values():
        if asked(node, "continuation"):
            approve(node, "continuation")
    assert not vouch(committee)


def bring_back(c, disk):
    """Continue the real log, with the disk on which ch-1 has read the fork."""
    c.close()
    for each in c.directory("ch-1").glob("keystore*"):
        each.unlink()
    moved = [each.rename(c.directory("ch-1") / each.name) for each in disk.glob("keystore*")]
    assert moved
    c.roster = peek_roster(c.roster_envelope)
    continue_with(c, c.ledger.contents)


def show_false_log(c, before, contents, name="ch-1"):
    """Only this custodian reads a log that goes back to the changes ``before``. Returns the real log."""
    real = c.ledger
    real.enter(c.roster_envelope)
    continue_log(c, last(real, real.size - 1), before, entered=False)
    vouch(c, [name])
    c.nodes[name].reader.require_complete()
    for each in contents:
        c.ledger.enter(each)
    vouch(c, [name])
    return real


def continue_real_log(c, real, monkeypatch, name="ch-1"):
    """The admins approve what they must, and the custodian returns."""
    monkeypatch.setattr(AdminRequests, "approved", lambda *_: True)
    real.signer, c.ledger = c.ledger.signer, real
    real.enter(c.roster_envelope)
    continue_log(c, last(real), real.contents)
    vouch(c)
    node = c.nodes[name]
    if node.restore_state.restored:
        nonce, _ = node.restoration.challenge()
        node.restoration.vouch(nonce, all_say(c, name, nonce))
    vouch(c)
    assert name in serving(c)
    return node
