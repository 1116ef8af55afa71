"""A command says "failed" only of a change that never takes effect (docs/concepts/ledger.md)."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.keys.outcomes import NewEpoch
from keyquorum.cluster.changes import Reading
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.ceremonies import Make
from tests.support.keys.epochs import five
from tests.support.logs.lying_answers import stated
from tests.support.logs.revocations import coordinator
from tests.support.scenes.changes import ask, enter, owners_change

__all__ = ["coordinator", "five"]
pytestmark = pytest.mark.slow

NOT_KNOWN = "is not known to be in the ledger"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["a liar denies it", "an honest custodian is behind"])
def test_a_decided_rotation(five, monkeypatch, lie):
    topic, (behind, *others) = key_topic("key-1"), five.ids
    enter(five, Make.rotate(five, "key-1").confirm().certificate)
    for epoch in (3, 4):
        certificate = Make.rotate(five, "key-1", present=others, epoch=epoch).confirm().certificate
        enter(five, certificate, names=others, cosigners=others)
    made, denial = peek_certificate(certificate), {"applied": (), "decided": ()}
    assert ask(five, [topic]).committed(topic).digest == made.digest
    edits = {others[0]: denial, others[1]: {}, others[2]: {}}
    if lie == "an honest custodian is behind":
        denial["topics"] = five.nodes[behind].changes.states_of([topic.tag])
        edits = {others[0]: denial, others[1]: denial, behind: {}}
    reading = Reading(stated(five, Question("0" * 32, (topic.tag,), (made.digest,)), edits), {})
    changes = Mock(ask=AsyncMock(return_value=reading))
    monkeypatch.setattr("keyquorum.admin.keys.outcomes.ClusterChanges", lambda *_: changes)
    with pytest.raises(KeyquorumError, match=NOT_KNOWN):
        asyncio.run(NewEpoch(Mock(), Mock(roster=five.roster))._require_committed(made))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("entered", [True, False])
def test_a_push_whose_last_attempt_comes_too_late(coordinator, entered):
    """The coordinator can enter the first attempt, and hide the statements about it. The client then signs again."""
    committee, attempts, digest = coordinator.committee, [], "a" * 64

    async def hand_in(content, *, restricts=False):
        change, names = peek_bulletin(content), committee.ids
        attempts.append(change)
        if entered and len(attempts) == 1:
            enter(committee, content)
            names = []
        else:
            committee.clock.now = change.last_moment + 1
            other = Withdrawal(**coordinator.who, ends=("0" * 32,), service="")
            enter(committee, owners_change(committee, committee.owner.identity, other))
        statements = ask(committee, (), [change.digest], names)
        return statements.confirmation(change.digest, restricts=restricts, last_moment=change.last_moment)

    coordinator.enter = hand_in
    with pytest.raises(KeyquorumError) as caught:
        coordinator.name(digest)
    assert not entered or coordinator.means() == {digest}
    assert (NOT_KNOWN if entered else "has failed") in caught.value.message
