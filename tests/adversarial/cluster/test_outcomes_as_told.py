"""What a command says of its changes stays true when the coordinator hides an attempt, or a later change (G9)."""

import asyncio
import json
from contextlib import nullcontext, suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.addons.console import signing
from keyquorum.cli.commands.revocations import revoke
from keyquorum.cluster.change_outcomes import newest_outcome, not_known
from keyquorum_core.changes.delegations import in_ledger
from keyquorum_core.changes.owners import ListedService, ServiceValue, Withdrawal, ended
from keyquorum_core.changes.topics import Topic
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from tests.support.bed.clock import START
from tests.support.bed.direct_client import DirectSession
from tests.support.bed.scripted_client import BlockingClient
from tests.support.logs import revocations as test_nothing_to_change
from tests.support.logs.revocations import coordinator
from tests.support.scenes.changes import ask, enter, owners_change

__all__ = ["coordinator"]
pytestmark = pytest.mark.slow

OLD, FIRST, SECOND = (each * 32 for each in "123")
CAVEAT = "does not cover a change that was committed after"


def hide_next_attempt(coordinator, meanwhile=None):
    """The next change enters the ledger, but no statement says so. The client then signs it again."""
    honest = coordinator.enter

    async def hiding(content, *, restricts):
        coordinator.enter = honest
        await honest(content, restricts=restricts)
        if meanwhile:
            await meanwhile()
        return not_known("custodians", "no statement")

    coordinator.enter = hiding


@pytest.mark.sampled(1)
@pytest.mark.parametrize("overtaken", [True, False], ids=["the second ends first", "the first ends first"])
def test_two_updates_do_not_end_each_other(coordinator, overtaken):
    manifest, one, other = Mock(issued_at=START, not_after=START + 3600), coordinator.listing(), coordinator.listing()
    manifest.service.name = "model"

    async def second_update():
        assert await other.service(manifest, SECOND)
        if overtaken:
            await other.end_versions("model", {FIRST}, SECOND)

    hide_next_attempt(coordinator, second_update)
    with suppress(KeyquorumError) if overtaken else nullcontext():
        assert asyncio.run(one.service(manifest, FIRST))
        asyncio.run(one.end_versions("model", (), FIRST))
    if not overtaken:
        asyncio.run(other.end_versions("model", {FIRST}, SECOND))
    assert [each.id for each in asyncio.run(one.services("model"))] == [SECOND]


def test_a_grant_names_what_its_hidden_attempt_has_replaced(coordinator):
    header = coordinator.header("a" * 64)
    header.description.owner = "alice"
    about = {"data_sha256": header.digest, "to": "bob", "issued_at": START, "not_after": START + 3600}
    old, new = (Grant(**about, nonce=each) for each in (OLD, FIRST))
    asyncio.run(coordinator.listing().grant(header, old))
    hide_next_attempt(coordinator)
    assert asyncio.run(coordinator.listing().grant(header, new)) == (True, (old.id,))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("meanwhile", ["nothing", "team remove", "team add"])
def test_a_delegation_that_has_ended_is_not_listed_again(coordinator, meanwhile):
    first, other = test_nothing_to_change.BOB, coordinator.listing()
    second = replace(first, nonce=SECOND)
    commands = {"team remove": lambda: other.end_delegation("bob"), "team add": lambda: other.delegate(second)}
    hide_next_attempt(coordinator, commands.get(meanwhile))
    with pytest.raises(KeyquorumError, match="REVOKED") if meanwhile in commands else nullcontext():
        assert asyncio.run(coordinator.listing().delegate(first))
    listed = asyncio.run(other.delegations())[1].find("bob")
    if listed is not None:
        for node in coordinator.committee.nodes.values():
            assert in_ledger(node.changes, **coordinator.who, name="bob") == listed
    assert listed == {"nothing": first, "team remove": None, "team add": second}[meanwhile]


def test_an_end_that_is_in_force_is_not_called_failed(coordinator):
    """The withdrawal enters. Only the shorter list comes too late."""
    committee, honest = coordinator.committee, coordinator.enter
    coordinator.list_services(*(ListedService(each, START + 3600) for each in (OLD, FIRST)))

    async def delaying(content, *, restricts):
        change = peek_bulletin(content)
        if change.kind != ServiceValue.KIND:
            return await honest(content, restricts=restricts)
        committee.clock.now = change.last_moment + 1
        other = Withdrawal(**coordinator.who, ends=("0" * 32,), service="")
        enter(committee, owners_change(committee, committee.owner.identity, other))
        return ask(committee, (), [change.digest]).confirmation(change.digest, last_moment=change.last_moment)

    coordinator.enter = delaying
    with pytest.raises(KeyquorumError) as caught:
        asyncio.run(coordinator.listing().end_versions("model", {OLD}, FIRST))
    assert coordinator.stated(ended(coordinator.who["identity"], OLD)).digest
    assert caught.value.message.startswith("a part of the end of the earlier versions of service model has failed")
    assert "Other parts can be in force" in caught.value.message


@pytest.fixture
def revoke_list(coordinator, monkeypatch, capsys):
    """Returns the command's text and its JSON, if the coordinator shows this document."""

    def run(document=b""):
        session = DirectSession(coordinator.committee, names=coordinator.names)
        session.direct.shown_revocations = document
        monkeypatch.setattr("keyquorum.cli.ui.output.client_of", lambda *_: BlockingClient(session))
        revoke.show()
        text = capsys.readouterr().out
        revoke.show(as_json=True)
        return text, json.loads(capsys.readouterr().out)

    return run


def test_the_list_of_revocations_says_that_a_stale_quorum_can_hide_a_lift(coordinator, revoke_list):
    text, facts = revoke_list(test_nothing_to_change.revoke_and_lift(coordinator))
    assert CAVEAT in text
    assert 0 < facts["as_of"] <= coordinator.committee.clock()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("outcome", ["decided", "not known yet"])
def test_a_stale_quorum_cannot_confirm_that_nothing_is_revoked(coordinator, revoke_list, outcome):
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    assert revoke_list()[0] == "There are no revocations yet.\n"
    body = {"revoked": [{"target": "owner", "subject": "a" * 64, "reason": "test", "at": 1}], "lifted": []}
    made = Bulletin(committee.cluster, "revocations", 1, START, START + 9, body, cluster_id=committee.roster.cluster_id)
    enter(committee, sign_bulletin(made, [committee.operator.identity]), names=[ahead])
    if outcome == "decided":
        coordinator.names = stale
    text, facts = revoke_list()
    assert f"NOT CONFIRMED by {ahead}" in text
    assert facts["outcome"] == outcome


def test_the_console_says_that_a_stale_quorum_can_hide_a_later_version(coordinator):
    digest = peek_bulletin(test_nothing_to_change.revoke_and_lift(coordinator)).digest
    statements = ask(coordinator.committee, [Topic("revocations")], [digest], coordinator.names)
    pages = signing.Signing(Mock(), Mock())
    pages._inbox = Mock(outcomes=lambda *_: {digest: newest_outcome(statements, digest)})
    assert CAVEAT in str(asyncio.run(pages._outcomes([Mock(digest=digest, state="complete")])))
