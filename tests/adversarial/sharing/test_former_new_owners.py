"""Bob inherits the hospital's name, and Carol inherits from Bob. Operators also recover another identity of the
hospital for Carol. If they do so first, Bob has lost the name, and no one may believe what he has signed under it."""

import asyncio
import secrets
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from keyquorum.cluster.inheritance import require_own
from keyquorum.data.ledger_changes import revocation_report
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.sharing.reviews.methods import ReviewMethods
from keyquorum.sharing.transfers import _warn_of_lost_name
from keyquorum_core.changes.owners import (
    CipherValue,
    DataSetValue,
    ListedGrant,
    ListedService,
    ServiceValue,
    Withdrawal,
)
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_core.release.key_request import peek_request
from keyquorum_gpu_worker.services.lease_confirmation import require_standing
from keyquorum_protos.v1.sealing_pb2 import AddGrantResponse
from keyquorum_runtime.rpc.changes import read_question
from keyquorum_runtime.rpc.unverified import as_unverified
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.rights.sessions import session_of
from tests.support.rights.transfers import (
    adds_grant,
    alices_service,
    heirs_change,
    replace_a_custodian,
    scene,
    template,
)
from tests.support.scenes import gate
from tests.support.scenes.changes import enter, owners_change, signed_statements

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow


CIPHER = SimpleNamespace(owner="hospital", key_id="key-1", name="secrets")
SUBJECT = bytes(32)


def recover(scene, carol):
    scene.remove("bob")
    scene.transfer(replace(scene.hospital, identity=Identity.generate()), carol, by_operators=True)
    scene.admit("bob", identity=scene.bob.identity)


def sign_and_retire(scene, carol):
    who = {"owner": "hospital", "identity": scene.bob.identity.public}
    services = (ListedService(revocation_id(SUBJECT), 2**32),)
    for value in (
        ServiceValue(**who, name="model", services=services),
        CipherValue(**who, key_id=CIPHER.key_id, name=CIPHER.name, oldest=7),
    ):
        enter(scene.committee, owners_change(scene.committee, scene.bob.identity, value))
    scene.transfer(scene.bob, carol, name="bob")


def outcome(call):
    try:
        asyncio.run(call)
    except KeyquorumError as error:
        return error.reason
    return "ok"


async def agent_asks(scene, keys):
    """The quorum needs the last custodian, which can be new."""
    committee = scene.committee

    async def unary(_, request):
        statements = signed_statements(committee, read_question(request.question), committee.ids[1:])
        contents = {name_of(each).digest: each for each in committee.ledger.contents.values()}
        return as_unverified(SimpleNamespace(statements=statements, problems={}, contents=contents))

    link = SimpleNamespace(unary=unary, changes=SimpleNamespace(State=None))
    service = SimpleNamespace(name="model", listed=True)
    manifest = SimpleNamespace(owner="hospital", owner_identity=keys.identity.public, service=service)
    await require_standing(link, committee.roster, manifest, SUBJECT)


async def oldest_epoch(session, keys):
    epochs = SecretEpochs(session, CIPHER, keys.identity.public)
    return max(await epochs._oldest(await epochs._holders()))


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["nothing", "a new custodian", "a continuation"])
@pytest.mark.parametrize("has_lost", [False, True])
def test_an_heir_counts_only_if_it_had_the_name_when_it_retired(scene, has_lost, then):
    carol, bob = scene.admit("carol"), scene.bob.identity
    scene.transfer()
    for step in (recover, sign_and_retire) if has_lost else (sign_and_retire, recover):
        step(scene, carol)
    if then == "a new custodian":
        replace_a_custodian(scene, carol)
    if then == "a continuation":
        scene.continues()
    heir = replace(carol, name="hospital")
    session = session_of(scene, heir, scene.header)
    assert (outcome(require_own(session, scene.header)), scene.asks(heir, scene.header)) == ("ok", "ok")
    sealed, signed = scene.sealed(scene.heir), scene.header.signed_by(bob)
    found = {
        "client, his header": outcome(require_own(session, signed)),
        "client, his data": outcome(require_own(session, sealed)),
        "gate, his header": scene.asks(heir, signed),
        "gate, his data": scene.asks(heir, sealed),
        "agent": outcome(agent_asks(scene, scene.bob)),
        "oldest epoch": asyncio.run(oldest_epoch(session, heir)),
    }
    refusals = dict.fromkeys(found, Reason.UNKNOWN_OWNER)
    refusals |= {"gate, his header": Reason.DELEGATION, "agent": Reason.NO_QUORUM, "oldest epoch": 1}
    assert found == (refusals if has_lost else dict.fromkeys(found, "ok") | {"oldest epoch": 7})
    for node in scene.committee.nodes.values():
        assert node.control.has_held("hospital", bob.public) is not has_lost


@pytest.mark.sampled(1)
@pytest.mark.parametrize("left_out", ["the recovery", "his retirement"])
def test_a_kept_mark_gives_a_former_heir_no_say(scene, left_out):
    """Kept marks have no place in the new log's order."""
    carol, bob = scene.admit("carol"), scene.bob.identity.public
    scene.transfer()
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    recover(scene, carol)
    recovered = list(scene.committee.ledger.contents)
    sign_and_retire(scene, carol)
    retirement = list(scene.committee.ledger.contents)[len(recovered) :]
    scene.continues(*(before + retirement if left_out == "the recovery" else recovered))
    control = scene.node.control
    assert control.is_retired(bob)
    assert not control.has_held("hospital", bob)
    assert bob not in control.earlier("hospital")
    assert (scene.hospital.identity.public in control.earlier("hospital")) is (left_out == "the recovery")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["nothing", "a new custodian", "a continuation"])
@pytest.mark.parametrize("bob", ["has lost the name", "is robbed"])
def test_an_heir_lists_nothing_that_a_retired_key_has_signed(scene, bob, then):
    """It would count as the hospital's, and so outlast all that Bob has signed himself."""
    carol, hospital = scene.admit("carol"), scene.hospital
    grants = {"inherited": adds_grant(scene, hospital, hospital)}
    scene.transfer()
    if bob == "has lost the name":
        recover(scene, carol)
    grants |= {"his own": adds_grant(scene, scene.bob, scene.bob), "planted": adds_grant(scene, scene.bob, hospital)}
    services = (ListedService(revocation_id(SUBJECT), 2**32),)
    value = ServiceValue(owner="hospital", identity=hospital.identity.public, name="model", services=services)
    enter(scene.committee, heirs_change(scene, scene.bob, value))
    if bob == "is robbed":
        enter(scene.committee, scene.revocation(scene.bob))
    scene.transfer(scene.bob, carol, name="bob", by_operators=bob == "is robbed")
    grants["her own"] = adds_grant(scene, carol, carol)
    if then == "a new custodian":
        replace_a_custodian(scene, carol)
    if then == "a continuation":
        scene.continues()
    found = {name: scene.uses(each, scene.recoverable) for name, each in grants.items()}
    assert found | {"service": outcome(agent_asks(scene, hospital))} == {
        "inherited": "ok",
        "his own": Reason.REVOKED if bob == "is robbed" else Reason.UNKNOWN_OWNER,
        "planted": Reason.GRANT,
        "her own": "ok",
        "service": Reason.NO_QUORUM,
    }


def test_a_thief_of_the_heirs_key_brings_back_no_withdrawn_service(scene):
    committee, alice, carol = scene.committee, scene.committee.owner, scene.admit("carol")
    value, runs = alices_service(scene)
    who = {"owner": "alice", "identity": alice.identity.public}
    enter(committee, owners_change(committee, alice.identity, value))
    assert runs() == "ok"
    enter(committee, owners_change(committee, alice.identity, Withdrawal(**who, service="model")))
    assert runs() is Reason.REVOKED
    scene.transfer(alice, name="alice")
    after = scene.node.changes.newest(value.cleared).value
    enter(committee, heirs_change(scene, scene.bob, replace(value, after=after)))
    enter(committee, scene.revocation(scene.bob))
    scene.transfer(scene.bob, carol, name="bob", by_operators=True)
    assert runs() is Reason.REVOKED


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["push", "remove"])
def test_no_grant_hides_from_the_heir_in_a_list_of_another_name(scene, command):
    """The heir leaves such a list alone, because one identity can have several names."""
    grant = scene.listed()
    topic = DataSetValue(owner="hospital", identity=scene.hospital.identity.public, name="cohort", digest="").topic
    value = DataSetValue.of(scene.node.changes.newest(topic).content)
    enter(scene.committee, heirs_change(scene, scene.hospital, replace(value, owner="other")))
    scene.transfer()
    own = scene.sealed(scene.heir)
    listing = asyncio.run(ServiceListing.of(session_of(scene, scene.heir, own)))
    asyncio.run(listing.name(own) if command == "push" else listing.remove(own, by_name=True))
    assert scene.uses(grant) is Reason.REVOKED


def test_an_heir_lists_no_grant_under_another_of_its_names(scene):
    scene.transfer()
    header = scene.sealed(scene.heir)
    grant = Grant(header.digest, "alice", START, START + 9999, secrets.token_hex(16))
    for keys, expected in ((scene.bob, Reason.UNKNOWN_OWNER), (scene.heir, "ok")):
        listing = asyncio.run(ServiceListing.of(session_of(scene, keys, header)))
        assert outcome(listing.grant(header, grant)) == expected


def test_no_service_hides_from_the_heirs_update_in_a_list_of_another_name(scene):
    committee, alice = scene.committee, scene.committee.owner
    value, runs = alices_service(scene)
    enter(committee, owners_change(committee, alice.identity, replace(value, owner="other")))
    scene.transfer(alice, name="alice")
    listing = asyncio.run(ServiceListing.of(session_of(scene, replace(scene.bob, name="alice"), scene.header)))
    assert (asyncio.run(listing.services("model")), runs()) == ((), Reason.GRANT)


def test_an_agent_takes_no_service_from_a_list_of_another_name(scene):
    services = (ListedService(revocation_id(SUBJECT), 2**32),)
    for owner, expected in (("other", Reason.NO_QUORUM), ("hospital", "ok")):
        value = ServiceValue(owner=owner, identity=scene.hospital.identity.public, name="model", services=services)
        enter(scene.committee, heirs_change(scene, scene.hospital, value))
        assert outcome(agent_asks(scene, scene.hospital)) == expected


def test_operators_are_warned_before_they_take_a_name_from_its_heir(scene, caplog):
    carol, other = scene.admit("carol"), Identity.generate().public

    def warns(heir):
        caplog.clear()
        order = OwnerTransfer("hospital", other, heir.name, heir.identity.public.fingerprint, by_operators=True)
        asyncio.run(_warn_of_lost_name(session_of(scene, carol, scene.header).changes("owner"), order))
        return "takes the name hospital from its new owner bob" in caplog.text

    assert not warns(carol)
    scene.transfer()
    assert (warns(carol), warns(scene.bob)) == (True, False)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("hidden", [{"owner": "other"}, {"digest": ""}], ids=["name", "digest"])
def test_a_thief_of_the_heirs_key_brings_back_no_grant_that_it_hid_from_a_removal(scene, hidden):
    carol, header = scene.admit("carol"), scene.recoverable
    grant = adds_grant(scene, scene.hospital, scene.hospital)
    topic = DataSetValue(owner="hospital", identity=scene.hospital.identity.public, name="scans", digest="").topic
    value = DataSetValue.of(scene.node.changes.newest(topic).content)
    scene.transfer()
    enter(scene.committee, heirs_change(scene, scene.bob, replace(value, **hidden)))
    own = scene.sealed(scene.heir, name="scans")
    listing = asyncio.run(ServiceListing.of(session_of(scene, scene.heir, own)))
    asyncio.run(listing.remove(own, by_name=True))
    enter(scene.committee, heirs_change(scene, scene.bob, value), scene.revocation(scene.bob))
    scene.transfer(scene.bob, carol, name="bob", by_operators=True)
    assert scene.uses(grant, header) is Reason.REVOKED


def test_an_heir_moves_no_service_from_a_list_of_another_name(scene):
    """An update would not have ended it there."""
    committee, alice, carol = scene.committee, scene.committee.owner, scene.admit("carol")
    value, runs = alices_service(scene)
    enter(committee, owners_change(committee, alice.identity, replace(value, owner="other")))
    scene.transfer(alice, name="alice")
    enter(committee, heirs_change(scene, scene.bob, value), scene.revocation(scene.bob))
    scene.transfer(scene.bob, carol, name="bob", by_operators=True)
    assert runs() is Reason.GRANT


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("repeated", [False, True])
def test_a_continuation_that_loses_an_heirs_list_does_not_make_its_grant_inherited(scene, repeated):
    inherited = adds_grant(scene, scene.hospital, scene.hospital)
    scene.transfer()
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    planted = adds_grant(scene, scene.bob, scene.hospital)
    adds_grant(scene, scene.bob, scene.bob)
    *_, (last, content) = scene.committee.ledger.contents.items()
    scene.continues(*before, last)
    if repeated:
        scene.passes(5)
        value = DataSetValue.of(content)
        replaces = scene.node.changes.newest(value.topic).digest
        now = int(scene.committee.clock.now)
        enter(scene.committee, value.signed(scene.bob.identity, scene.committee.roster, now, replaces))
        assert not [each for each in scene.node.ledger_warnings() if "lacks" in each]
    assert [scene.uses(each, scene.recoverable) for each in (inherited, planted)] == ["ok", Reason.GRANT]


def test_an_heirs_approval_names_the_grant_that_it_has_listed(scene, monkeypatch):
    """A revocation of another id would end nothing."""
    scene.transfer()
    header, alice = scene.header, scene.committee.owner.identity.public
    review = MagicMock(digest="read", data_sha256=header.digest, code_digest="cd" * 32)
    review.__enter__.return_value = review
    review.manifest = peek_request(gate.signed(scene.committee)).document
    review.request = Mock(id="ab" * 16, sender="alice", sender_identity=alice, issued_at=START)
    review.terms = Mock(not_after=START + 9999, outputs={}, runs=1, review_outputs=False)
    session = session_of(scene, scene.heir, header)
    session.direct.answers["Sealing/AddGrant"] = AddGrantResponse()
    methods = ReviewMethods(session)
    monkeypatch.setattr(methods, "grant_review", AsyncMock(return_value=review))
    monkeypatch.setattr(methods, "_decide", AsyncMock())
    monkeypatch.setattr(methods._grants, "_stored_grants", AsyncMock(return_value=[]))
    approved = asyncio.run(methods.grant_approve(review.request.id, "read"))
    listed = asyncio.run(asyncio.run(ServiceListing.of(session)).grants_to(header.digest, "alice"))
    assert [each.id for each in listed] == [approved.answer]


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("false", [{}, {"to": "nobody"}, {"regions": ("jp",)}], ids=["true", "grantee", "region"])
def test_a_false_entry_hides_no_grant_from_the_heirs_narrower_one(scene, false):
    header, giver, to = scene.header, scene.hospital.identity, scene.committee.owner.identity.public.fingerprint
    wide = Grant(header.digest, "alice", START, START + 9999, "ab" * 16, to_identity=to, listed=True)
    grants = (replace(ListedGrant.of(wide), **false),)
    value = DataSetValue(owner="hospital", identity=giver.public, name="cohort", digest=header.digest, grants=grants)
    enter(scene.committee, heirs_change(scene, scene.hospital, value))
    scene.transfer()
    listing = asyncio.run(ServiceListing.of(session_of(scene, scene.heir, header)))
    asyncio.run(listing.grant(header, replace(wide, runs=1, regions=("eu",), signer=scene.bob.identity.public)))
    assert scene.uses(wide.sign(giver)) is (Reason.GRANT if false else Reason.REVOKED)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("date", [0, 2**53 - 1])
def test_no_date_keeps_a_service_from_a_revocation_by_name(scene, date):
    """The coordinator hides the service's id."""
    committee, alice = scene.committee, scene.committee.owner
    value, runs = alices_service(scene)
    value = replace(value, services=(replace(value.services[0], not_after=date),))
    enter(committee, owners_change(committee, alice.identity, value))
    scene.transfer(alice, name="alice")
    assert runs() == "ok"
    listing = asyncio.run(ServiceListing.of(session_of(scene, replace(scene.bob, name="alice"), scene.header)))
    with revocation_report() as report:
        asyncio.run(listing.end_services(report, "model"))
    assert runs() is Reason.REVOKED


def test_the_date_0_keeps_no_service_from_an_update(scene):
    """The coordinator hides the service's id."""
    committee, alice = scene.committee, scene.committee.owner
    value, runs = alices_service(scene)
    value = replace(value, services=(replace(value.services[0], not_after=0),))
    enter(committee, owners_change(committee, alice.identity, value))
    scene.transfer(alice, name="alice")
    assert runs() == "ok"
    listing = asyncio.run(ServiceListing.of(session_of(scene, replace(scene.bob, name="alice"), scene.header)))
    earlier = {each.id for each in asyncio.run(listing.services("model"))}
    new = SimpleNamespace(service=SimpleNamespace(name="model"), issued_at=START, not_after=2**32)
    asyncio.run(listing.service(new, "ab" * 16))
    asyncio.run(listing.end_versions("model", earlier, "ab" * 16))
    assert runs() is Reason.REVOKED


@pytest.mark.quick
def test_a_recovery_brings_back_no_grant_that_the_new_identity_has_revoked(scene):
    """The hospital has lost its passphrase, and has joined again. Bob never has its name."""
    revoked, kept = (adds_grant(scene, scene.hospital, scene.hospital) for _ in range(2))
    again = scene.admit("hospital")

    def revoke(keys, grant):
        listing = asyncio.run(ServiceListing.of(session_of(scene, keys, scene.header)))
        with revocation_report() as report:
            asyncio.run(listing.end(report, [Grant.peek(grant).id], "the grant"))

    revoke(again, revoked)
    # The change enters the ledger, and only then does the client report that Bob is not the hospital.
    refused(Reason.UNKNOWN_OWNER, revoke, scene.heir, kept)
    scene.transfer(heir=again, by_operators=True)
    assert [scene.uses(each, scene.recoverable) for each in (revoked, kept)] == [Reason.REVOKED, "ok"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("heir", "ends", "outcome"),
    [
        ("alice", "its id", Reason.REVOKED),
        ("alice", "model", Reason.REVOKED),
        ("alice", "another", "ok"),
        ("carol", "model", "ok"),
    ],
)
def test_a_recovery_brings_back_no_service_that_the_new_identity_has_revoked(scene, heir, ends, outcome):
    committee, lost = scene.committee, scene.committee.owner
    value, runs = alices_service(scene)
    enter(committee, owners_change(committee, lost.identity, value))
    new = scene.admit(heir)
    what = {"ends": tuple(value.ids)} if ends == "its id" else {"service": ends}
    withdrawal = Withdrawal(owner=heir, identity=new.identity.public, **what)
    enter(committee, owners_change(committee, new.identity, withdrawal))
    scene.transfer(lost, name="alice", heir=new, by_operators=True)
    assert runs() == outcome
