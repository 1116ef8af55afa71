"""A command that finds nothing to change proves that too (G9), while the coordinator withholds changes."""

import asyncio
import json
import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from keyquorum.admin.proposals import Inbox
from keyquorum.admin.revocations import lists as revocations
from keyquorum.cli.commands.proposals import inbox, plan
from keyquorum.services import methods as services
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.changes.delegations import Delegations
from keyquorum_core.changes.owners import (
    DataSetValue,
    ListedGrant,
    ListedService,
    Withdrawal,
    ended,
)
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.service import revocation_id
from keyquorum_core.joining.documents import Document
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import Revocation, Revocations
from keyquorum_core.times import utc
from tests.support.bed.clock import START
from tests.support.bed.direct_client import DirectSession
from tests.support.ceremonies import refused
from tests.support.logs.fetched_revocations import fetched_from
from tests.support.logs.revocations import BOB, FIRST, SECOND, coordinator, revoke, revoke_and_lift
from tests.support.scenes.changes import ask, enter, owners_change, show

__all__ = ["coordinator"]
pytestmark = pytest.mark.slow

MODEL = services.ServiceRecord("a" * 26, "model", FIRST, "key-1", 1, START + 3600, "active", None, (), "")


def revoke_service(coordinator, service, *stored):
    """Runs the whole method. The coordinator lists the services ``stored``."""
    session = DirectSession(coordinator.committee, names=coordinator.names)
    session.changes = lambda *_: coordinator
    with patch.object(services.ServiceMethods, "_stored", autospec=True, return_value=list(stored)):
        asyncio.run(services.ServiceMethods(session).service_revoke(service))


def test_removing_a_delegate_voids_its_withheld_addition(coordinator):
    coordinator.withhold(lambda: asyncio.run(coordinator.listing().delegate(BOB)))
    assert asyncio.run(coordinator.listing().end_delegation("bob")) is False
    enter(coordinator.committee, *coordinator.kept)
    assert asyncio.run(coordinator.listing().delegations()) == (Delegations(**coordinator.who),) * 2


def test_a_stale_quorum_cannot_say_that_there_is_no_such_delegate(coordinator):
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    fork, value = committee.ledger.fork(committee.ledger.size), Delegations(**coordinator.who, delegations=(BOB,))
    fork.enter(owners_change(committee, committee.owner.identity, value))
    show(committee, [ahead], log=fork)
    assert committee.nodes[ahead].changes.committed(value.topic) is not None
    coordinator.names = stale
    refused(Reason.NO_QUORUM, lambda: asyncio.run(coordinator.listing().end_delegation("bob")))


@pytest.mark.parametrize("command", ["push the first again", "remove the second"])
def test_a_withheld_push_does_not_get_the_name_later(coordinator, command):
    coordinator.name(FIRST)
    coordinator.withhold(coordinator.name, SECOND)
    if command == "push the first again":
        coordinator.name(FIRST)
    else:
        asyncio.run(coordinator.listing().remove(coordinator.header(SECOND), by_name=False))
    enter(coordinator.committee, *coordinator.kept)
    assert coordinator.means() == {FIRST}


@pytest.mark.parametrize("by", ["owner", "member"])
def test_a_push_warns_if_only_a_stale_quorum_shows_its_name(coordinator, caplog, monkeypatch, by):
    """A member cannot sign under an inherited identity, so it only asks."""
    if by == "member":  # no transfer stands behind its team
        monkeypatch.setattr(ServiceListing, "_remove_elsewhere", AsyncMock(return_value=False))
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    owner = (
        committee.owner
        if by == "owner"
        else SimpleNamespace(name="alice", delegate=object(), owner_identity=Identity.generate().public)
    )
    grant = ListedGrant("0" * 32, "bob", START, START + 3600, "", ())
    value = DataSetValue(**coordinator.who, name="cohort", digest=FIRST, grants=(grant,))
    enter(committee, owners_change(committee, committee.owner.identity, value))
    coordinator.name(FIRST, owner)
    assert "warning" not in caplog.text
    assert DataSetValue.of(committee.nodes[ahead].changes.newest(value.topic).content) == value
    fork, later = (
        committee.ledger.fork(committee.ledger.size),
        DataSetValue(**coordinator.who, name="cohort", digest=SECOND),
    )
    fork.enter(owners_change(committee, committee.owner.identity, later))
    show(committee, [ahead], log=fork)
    coordinator.names = stale
    coordinator.name(FIRST, owner)
    assert coordinator.means() == {FIRST, SECOND}
    assert "warning: the name cohort" in caplog.text
    assert ahead in caplog.text


def test_a_revocation_by_id_is_entered_while_a_custodian_is_away(coordinator):
    """An id has the form of a name too, and the withdrawal of that name ends nothing."""
    coordinator.names.pop()
    with pytest.raises(UnavailableError, match="is in the ledger"):
        revoke_service(coordinator, MODEL.id, MODEL)
    assert coordinator.stated(ended(coordinator.who["identity"], revocation_id(bytes.fromhex(FIRST)))).digest


def test_a_service_is_revoked_while_a_custodian_is_away(coordinator):
    ahead = int(coordinator.committee.clock()) + 60
    coordinator.list_services(ListedService("1" * 32, ahead + 3600))
    coordinator.names.pop()
    with pytest.raises(UnavailableError, match="is in the ledger"):
        revoke(coordinator.listing().end_services, "model")
    assert coordinator.stated(ended(coordinator.who["identity"], "1" * 32)).digest


def test_an_inherited_grant_is_part_of_what_a_revocation_reports(coordinator):
    """No transfer stands behind this identity, so its part is void. The error must be about that part."""
    listing, earlier = coordinator.listing(), Identity.generate().public
    listing._inherited.return_value = [earlier]
    coordinator.names.pop()
    with pytest.raises(UnavailableError, match="is not known to be in the ledger"):
        revoke(listing.end, ["1" * 32], "the grant")
    assert Withdrawal.of([*coordinator.committee.ledger.contents.values()][-1]).identity == earlier


def test_an_update_ends_a_version_that_a_stale_quorum_has_hidden(coordinator):
    seen, hidden, new, later = (ListedService(each * 32, START + 3600) for each in "1234")
    coordinator.list_services(seen)
    refused(Reason.NO_QUORUM, lambda: asyncio.run(coordinator.listing().end_versions("model", {seen.id}, new.id)))
    coordinator.list_services(seen, hidden, new, later)
    asyncio.run(coordinator.listing().end_versions("model", {seen.id}, new.id))
    assert asyncio.run(coordinator.listing().services("model")) == (new, later)


def test_a_stale_quorum_cannot_say_that_a_subject_is_revoked_already(coordinator):
    held = fetched_from(coordinator, revoke_and_lift(coordinator))
    assert held.revocations.find("owner", FIRST)
    assert not held.is_confirmed


@pytest.mark.parametrize("planned", [[], [Mock(slot="members")]], ids=["nothing", "another document"])
def test_a_plan_says_if_only_a_stale_quorum_shows_what_does_not_differ(coordinator, capsys, planned):
    stale, ahead = {"revocations": Document.peek(revoke_and_lift(coordinator))}, coordinator.committee.ids[0]

    def outcomes(digests, **_):
        statements = ask(coordinator.committee, [Topic("revocations")], digests, coordinator.names)
        return {each: statements.confirmation_as_newest(each) for each in digests}

    found = plan._unchanged(Mock(outcomes=outcomes), Mock(in_ledger=stale, base=stale.get), planned)
    assert (found.outcome, list(found.missing)) == ("decided", [ahead])
    assert 0 < found.as_of <= coordinator.committee.clock()
    said = (
        f"may not be the version in force. Not stated by: {ahead}. No later one was committed before {utc(found.as_of)}"
    )
    assert said in capsys.readouterr().err


def test_the_list_of_all_documents_says_how_old_a_stale_quorum_can_be(coordinator, capsys, monkeypatch, tmp_path):
    digest = name_of(revoke_and_lift(coordinator)).digest
    found = ask(coordinator.committee, [Topic("revocations")], [digest], coordinator.names).confirmation_as_newest(
        digest
    )
    item = Mock(digest=digest, state="complete", signed_by=["olga"], missing=0, refusals=[], as_dict=dict)
    opened = MagicMock()
    opened.__enter__.return_value = Mock(items=lambda _: [item], outcomes=lambda *_: {digest: found}, words="")
    monkeypatch.setattr(inbox, "inbox_of", lambda *_: opened)
    inbox.sign(everything=True, profile=str(tmp_path / "profile.toml"))
    assert f"does not cover a change that was committed after {utc(found.as_of)}" in capsys.readouterr().out
    inbox.sign(everything=True, profile=str(tmp_path / "profile.toml"), as_json=True)
    assert json.loads(capsys.readouterr().out)["items"][0]["as_of"] == found.as_of


def test_an_inherited_data_set_is_part_of_what_a_removal_reports(coordinator, monkeypatch):
    """No transfer stands behind this identity, so its part is void. The error must be about that part."""
    committee, listing, earlier = coordinator.committee, coordinator.listing(), Identity.generate()
    value = DataSetValue(owner="alice", identity=earlier.public, name="cohort", digest=SECOND)
    enter(committee, owners_change(committee, earlier, value))
    coordinator.name(FIRST)
    monkeypatch.setattr("keyquorum.data.ledger_changes.previous_owners", AsyncMock(return_value=[earlier.public]))
    coordinator.names.pop()
    with pytest.raises(UnavailableError, match="is not known to be in the ledger"):
        asyncio.run(listing.remove(coordinator.header(FIRST), by_name=True))
    assert DataSetValue.of([*committee.ledger.contents.values()][-1]).identity == earlier.public


def test_an_update_warns_if_a_custodian_lacks_the_end_of_an_unlisted_version(coordinator, caplog):
    """A version of release 0.2 is in no list, so the withdrawal is the last change of the command."""
    committee, (*others, behind), new = (
        coordinator.committee,
        coordinator.names,
        ListedService("2" * 32, START + 9),
    )
    coordinator.list_services(new)

    async def decided_without_one(content, *, restricts):
        enter(committee, content)
        digest = name_of(content).digest
        return ask(committee, (), [digest], others).confirmation(digest, restricts=restricts)

    coordinator.enter = decided_without_one
    asyncio.run(coordinator.listing().end_versions("model", {"1" * 32}, new.id))
    assert "warning: the end of the earlier versions of service model is committed" in caplog.text
    assert behind in caplog.text


@pytest.mark.sampled(2)
@pytest.mark.parametrize("third", ["answers", "is away", "is ahead"])
def test_a_members_removal_proves_that_another_identity_lacks_the_name(coordinator, monkeypatch, caplog, third):
    committee, listing, earlier = coordinator.committee, coordinator.listing(), Identity.generate()
    # A member signs nothing under another identity. The ledger has no team here, so the owner signs its own part.
    listing._sign, listing._owner = coordinator.listing()._sign, Mock(owner_identity=coordinator.who["identity"])
    listing._owner.name = "alice"
    monkeypatch.setattr("keyquorum.data.ledger_changes.previous_owners", AsyncMock(return_value=[earlier.public]))
    (other, *stale), hidden = coordinator.names, DataSetValue(**coordinator.who, name="hidden", digest=SECOND)
    if third == "is ahead":
        enter(committee, owners_change(committee, committee.owner.identity, hidden), names=[other])
    statements = ask(committee, [hidden.topic], names=stale if third == "is away" else None)
    assert statements.newest(hidden.topic).digest == ""
    found = statements.absence(hidden.topic)
    assert found.outcome == {"answers": "in force", "is away": "decided", "is ahead": "not known yet"}[third]
    assert list(found.missing) == [other] * (third != "answers")
    honest = coordinator.ask

    async def without_one(topics, changes):
        coordinator.names = coordinator.names if third == "answers" else stale
        return await honest(topics, changes)

    coordinator.ask = without_one  # only for the proof: the removal itself is in force
    asyncio.run(listing.remove(coordinator.header(FIRST), by_name=True))
    assert ("warning: the removal of cohort is committed" in caplog.text) == (third != "answers")
    # A change that the missing custodian knows would stay in force after the date in that warning.
    assert ("does not cover a change that was committed after" in caplog.text) == (third != "answers")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("third", ["answers", "is behind"])
@pytest.mark.parametrize("fault", ["withheld", "refused"])
@pytest.mark.parametrize("lost", [0, 1])
def test_a_lost_part_of_a_revocation_stops_no_other_and_is_reported(coordinator, lost, fault, third):
    """The parts are the name and the id."""
    ahead, honest, sent = int(coordinator.committee.clock()) + 60, coordinator.enter, []
    coordinator.list_services(ListedService("1" * 32, ahead + 3600))
    coordinator.names = coordinator.names[: 3 if third == "answers" else 2]

    async def lose_one(content, *, restricts):
        coordinator.withholds = len(sent) == lost
        sent.append(content)
        if coordinator.withholds and fault == "refused":
            raise UnavailableError(Reason.UNAVAILABLE, "the disk is full")
        return await honest(content, restricts=restricts)

    coordinator.enter = lose_one
    with pytest.raises(KeyquorumError, match="the disk is full" if fault == "refused" else "not known to be in the"):
        revoke_service(coordinator, "model", replace(MODEL, state="revoked"))
    entered = coordinator.committee.ledger.contents.values()
    assert [each in entered for each in sent] == [index != lost for index in range(2)]


def test_removing_an_inherited_name_voids_a_withheld_push_of_the_heir(coordinator):
    """The inherited part only has to succeed here, so its identity signs it."""
    earlier, listing = Identity.generate(), coordinator.listing()
    coordinator.withhold(coordinator.name, SECOND)
    inherited, own = coordinator.header(FIRST), listing._sign
    inherited.description.owner_identity = earlier.public

    async def sign(value, *terms):
        if value.identity == earlier.public:
            return owners_change(coordinator.committee, earlier, value)
        return await own(value, *terms)

    listing._sign = sign
    asyncio.run(listing.remove(inherited, by_name=True))
    enter(coordinator.committee, *coordinator.kept)
    assert coordinator.means() == {""}


@pytest.mark.parametrize(("hidden", "outcome"), [(False, "in force"), (True, "not known yet")])
def test_a_plan_proves_that_a_kind_has_no_document(coordinator, monkeypatch, capsys, hidden, outcome):
    """A stale quorum has shown no revocations. Then all custodians answer."""
    committee = coordinator.committee
    if hidden:
        revoke_and_lift(coordinator)
    coordinator.names = committee.ids
    monkeypatch.setattr("keyquorum.admin.proposals.custodians._ask", lambda _, read: asyncio.run(read(coordinator)))
    founding = {document.slot: document for document in map(Document.peek, committee.founding)}
    inbox = Mock(_complete={document.digest: document.kind for document in founding.values()})
    inbox.outcomes = partial(Inbox.outcomes, inbox)
    assert plan._unchanged(inbox, Mock(in_ledger=founding, base=founding.get), []).outcome == outcome
    assert ("NOT CONFIRMED" in capsys.readouterr().err) is hidden


@pytest.mark.parametrize("is_void", [False, True], ids=["withheld", "void"])
def test_a_list_that_the_ledger_lacks_adds_nothing_unseen(coordinator, caplog, is_void):
    """It revokes one owner, and lifts a revocation that only the admins have installed."""
    committee, now = coordinator.committee, int(time.time())
    signers, cluster_id = [committee.operator.identity], committee.roster.cluster_id
    revoked, lifted, new = (Revocation("owner", each * 64, "test", now) for each in "abc")
    body = {"revoked": [revoked.as_json()], "lifted": [lifted.as_json()]}
    shown = Bulletin(committee.cluster, "revocations", 1, now, now + 3600, body, cluster_id=cluster_id)
    if is_void:
        enter(committee, sign_bulletin(replace(shown, body={"revoked": [], "lifted": []}), signers))
    held = fetched_from(coordinator, sign_bulletin(shown, signers))
    how = {"lift": False, "now": now, "expires_at": now + 3600, "signers": signers, "lineage": held.lineage}
    made = Revocations.read(revocations.successor(held.document, committee.cluster, new, **how)[0])
    # A successor of the withheld list counts only if that one enters first.
    assert (lifted.name in made.lifted) is not is_void
    assert f"revoke owner {revoked.subject}" in caplog.text
    assert made.revoked.keys() - held.in_ledger.revoked.keys() == {revoked.name, new.name}
