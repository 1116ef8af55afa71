"""Every kind of owner's change against every kind of signer, and what a signer reaches under another name."""

import secrets
from dataclasses import replace

import pytest

from keyquorum_core.changes.approvals import Approval, ApprovalRequest
from keyquorum_core.changes.delegations import STORE, Delegation, Delegations
from keyquorum_core.changes.owners import (
    KINDS,
    CipherValue,
    DataSetValue,
    JobCancellation,
    Notice,
    ServiceValue,
    Withdrawal,
)
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import make_header
from keyquorum_core.errors import Reason
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.bed.clock import START
from tests.support.data_sets import SECRET
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.slots import logged, slot_request
from tests.support.scenes.transfers import PERIOD

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow

STORED = {"data-set", "data-notice"}
INHERITED = STORED | {"service", "withdrawal"}
VALID = {
    "owner": set(KINDS),
    "removed owner": set(KINDS),  # the ledger knows no owners; the gate refuses
    "revoked owner": set(),
    "retired identity": set(),
    "stranger as heir": set(),
    "heir": INHERITED,
    "removed heir": INHERITED,
    "heir that has lost the name": INHERITED,  # the next owner uses nothing of these topics
    "revoked heir": set(),
    "retired heir": set(),
    "heir of an heir": INHERITED,
    "delegate": STORED,
    "former delegate": set(),
    "revoked delegate": set(),
    "retired delegate": set(),
    "delegate of a revoked owner": set(),
    "delegate of a retired identity": set(),
}


def takes(world, keys, value):
    content = owners_change(world.committee, keys.identity, value)
    enter(world.committee, content)
    return world.node.changes.index_of(name_of(content).digest) is not None


def lists(world, keys, *members):
    """``keys`` let these members store data under the name ``hospital``."""
    rights = {"actions": (STORE,), "not_after": 2**40, "nonce": secrets.token_hex(16)}
    team = tuple(Delegation(name=each.name, fingerprint=each.identity.public.fingerprint, **rights) for each in members)
    assert takes(world, keys, Delegations(owner="hospital", identity=keys.identity.public, delegations=team))


def loses_the_name(world):
    """Returns an heir with the same name, and the third identity to which admins then give that name."""
    heir = replace(world.hospital, identity=Identity.generate())
    world.transfer(heir=heir)
    return heir, world.admit("hospital")


def signer_of(world, who):
    """Brings this signer about, and returns its keys."""
    keys = world.bob if "heir" in who else world.hospital
    if who == "heir that has lost the name":
        return loses_the_name(world)[0]
    if "delegate" in who:
        lists(world, world.hospital, keys := world.admit("dora"))
    if who == "former delegate":
        lists(world, world.hospital)
    if who.endswith(("heir", "retired identity")) and who != "stranger as heir":
        world.transfer()
    if who in ("retired heir", "heir of an heir", "retired delegate"):
        world.transfer(keys, carol := world.admit("carol"), name=keys.name)
        keys = carol if who == "heir of an heir" else keys
    if "revoked" in who:
        enter(world.committee, world.revocation(world.hospital if who.endswith("owner") else keys))
    if "removed" in who:
        world.remove(keys.name)
    return keys


def one_of_each_kind(**who):
    said = DataNotice("demo", "key-1", 1, "hospital", START * 1000, DEREGISTER, ("ab" * 32,))
    return [
        DataSetValue(**who, name="cohort", digest=""),
        ServiceValue(**who, name="db"),
        CipherValue(**who, key_id="key-1", name="secrets", oldest=2),
        Withdrawal(**who, service="db"),
        JobCancellation(**who, job="a" * 26),
        Notice(**who, notice=said),
        ApprovalRequest(**who, to=("bob",), reason="audit", not_after=1, key_id="key-1", classification="personal"),
        Approval(**who, request="11" * 32, refusal="no"),
        Delegations(**who),
    ]


@pytest.mark.quick
@pytest.mark.parametrize("who", VALID)
def test_who_signs_which_change(scene, who):
    keys = signer_of(scene, who)
    values = one_of_each_kind(owner="hospital", identity=scene.hospital.identity.public)
    assert {each.KIND for each in values} == set(KINDS)

    def as_signed(value):
        if "delegate" in who and hasattr(value, "delegate") and value.KIND != ApprovalRequest.KIND:
            return replace(value, delegate=Delegate(keys.name, keys.identity.public))
        return value if keys is scene.hospital else replace(value, signer=keys.identity.public)

    assert {each.KIND for each in values if takes(scene, keys, as_signed(each))} == VALID[who]


def test_a_former_heir_does_not_block_the_next_owners_ciphers(scene):
    heir, third = loses_the_name(scene)
    who = {"owner": "hospital", "identity": scene.hospital.identity.public, "signer": heir.identity.public}
    takes(scene, heir, CipherValue(**who, key_id="key-1", name="secrets", oldest=1000))
    signed = slot_request(scene.committee, owner=third, new_data=False)
    assert scene.outcome(logged(scene.committee, signed, third.identity)) == "ok"


@pytest.mark.parametrize("by_operators", [False, True])
def test_a_former_heir_that_joins_under_another_name_neither_retires_nor_inherits(scene, by_operators):
    heir, third = loses_the_name(scene)
    eve = scene.admit("eve", identity=heir.identity)
    for giver, to in ((eve, scene.bob), (scene.bob, eve)):
        content = scene.announce(giver, to, by_operators=by_operators, name=giver.name)
        assert scene.node.changes.index_of(name_of(content).digest) is None
    assert (scene.asks(eve), scene.asks(third)) == ("ok", "ok")
    scene.transfer(third)
    assert scene.asks(scene.heir) == "ok"


def test_an_identity_with_two_names_serves_under_both_but_is_in_no_transfer(scene):
    """Releases 0.1 and 0.2 admitted such owners."""
    eve = scene.admit("eve", identity=scene.bob.identity)
    scene.announce()
    scene.announce(eve, scene.admit("carol"), name="eve")
    scene.passes(PERIOD)
    assert (scene.offers(), scene.asks(eve), scene.asks(scene.bob)) == ([], "ok", "ok")
    scene.remove("eve")
    assert scene.offers() == []
    scene.passes(PERIOD)
    enter(scene.committee, *scene.offers())
    assert scene.asks(scene.heir) == "ok"


@pytest.mark.quick
def test_an_owner_cannot_inherit_as_a_new_identity_of_the_giver(scene):
    """Operators could then never transfer that owner under its real name."""
    scene.announce(heir=scene.heir)
    scene.passes(PERIOD)
    assert scene.offers() == []
    assert "that of bob, not of hospital" in scene.node.waiting.warnings()[0]


def test_a_lost_log_and_a_new_one_do_not_join_two_names_of_an_heir(scene):
    before = list(scene.committee.ledger.contents)
    first = scene.hospital.identity.public
    said = DataNotice("demo", "key-1", 1, "hospital", START * 1000, REGISTER, ("ab" * 32,))
    scene.node.data_notices.keep_entered(Notice(owner="hospital", identity=first, notice=said), 0)
    scene.miss_decisions()
    heir, _ = loses_the_name(scene)
    scene.continues(*before)
    scene.transfer(scene.admit("eve", identity=heir.identity), name="eve")
    assert (scene.asks(replace(scene.bob, name="eve")), scene.asks(scene.heir) == "ok") == ("ok", False)
    release = replace(said, number=said.number + 1, change=DEREGISTER)
    scene.node.data_notices.keep_entered(Notice(owner="hospital", identity=heir.identity.public, notice=release), 0)
    assert [(each.owner, each.files) for each in dependents(scene.node.keystore, "key-1", 1)] == [("hospital", 1)]


@pytest.fixture
def member(scene):
    """May store data for the hospital, whose heir bob is. Bob has no team under his own name."""
    scene.transfer()
    lists(scene, scene.bob, keys := scene.admit("carol"))
    return keys


@pytest.mark.parametrize("digest", ["", "22" * 32], ids=["removal", "replacement"])
def test_a_member_of_the_inherited_team_changes_no_data_set_of_the_heir(scene, member, digest):
    own = DataSetValue(owner="bob", identity=scene.bob.identity.public, name="diary", digest="11" * 32)
    assert takes(scene, scene.bob, own)
    teams = replace(own, owner="hospital", digest=digest, delegate=Delegate("carol", member.identity.public))
    assert (takes(scene, member, teams), takes(scene, member, replace(teams, owner="bob"))) == (True, False)
    assert scene.node.changes.newest(own.topic).value == own.digest


def test_a_member_of_the_inherited_team_seals_nothing_as_the_heir(scene, member):
    def opens(keys):
        about = scene.sealed(keys).description
        return scene.asks(keys, make_header(about, SECRET, scene.to, member.identity))

    assert (opens(scene.heir), opens(scene.bob)) == ("ok", Reason.DELEGATION)
