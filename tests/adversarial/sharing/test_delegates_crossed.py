"""Members and workloads try to pass a limit with the help of another feature: slots, approvals, jobs or tokens."""

import secrets
from dataclasses import replace

import pytest

from keyquorum_core.changes.approvals import Approval, Asker
from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.crypto.delegate import SealedToken
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.ledger import merkle
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.protocol import open_share
from keyquorum_core.workloads import COORDINATOR, audience, custodian_audience, sealing_info
from keyquorum_custodian.trust.owners import add_owner
from tests.support.custodian import save_keys
from tests.support.rights.teams import NOW, Team
from tests.support.scenes.changes import enter, owners_change

pytestmark = pytest.mark.slow

SLOT = {"slots": bytes(24), "leaf": {"slots": 1}}


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    made = Team(tmp_path_factory.mktemp("crossed"))
    yield made
    made.committee.close()


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """Each release needs bob's approval."""
    folder = tmp_path_factory.mktemp("guarded")
    made = Team(folder)
    made.bob = save_keys(folder, "bob", "owner").identity
    add_owner(made.committee.directory("ch-1") / "owners", (folder / "bob.pub.json").read_bytes())
    row = {"description": "x", "approvals": {"of": ["bob"], "count": 1}}
    controls = read_controls({"name": "n", "title": "t", "classifications": {"internal": row, "personal": row}})
    made.decide_by("\n".join(compile_controls(controls).values()))
    made.delegate(made.person(), made.ci("decrypt", "encrypt"))
    yield made
    made.committee.close()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("new_data", [False, True])
@pytest.mark.parametrize("limit", [{"keys": ("key-2",)}, {"classifications": ("public",)}, {"names": ("other",)}])
def test_each_limit_holds_for_slots(team, limit, new_data):
    team.delegate(team.person(**limit))
    team.refuses(team.asks(team.alice, new_data=new_data, **SLOT), "DELEGATION", "delegation")


@pytest.mark.quick
def test_a_right_to_encrypt_gives_no_other_key(team):
    team.delegate(team.person("encrypt"))
    team.serves(team.asks(team.alice, new_data=True, **SLOT))
    for header in (None, team.header, team.job_key(team.alice)):
        team.refuses(team.asks(team.alice, header, new_data=True), "DELEGATION", "delegation")
    team.refuses(team.asks(team.alice, team.header, new_data=True, **SLOT), "DIGEST", "slots")


@pytest.mark.quick
def test_a_header_that_a_delegate_may_open_brings_no_other_key_with_it(team):
    team.delegate(team.person("results"))
    own = team.job_key(team.alice)
    team.serves(request := team.asks(team.alice, own))
    team.refuses(team.asks(team.alice, own, name="app"), "DIGEST")
    team.refuses(team.asks(team.alice, own, purpose="tokenize"), "DIGEST")
    team.refuses(replace(request, data=(*request.data, DataInput(team.header.encoded))), "DIGEST")


@pytest.mark.quick
def test_opening_a_data_set_gives_a_delegate_no_data_key_that_is_named_after_its_digest(team):
    def contributions(request):
        answer, leaf_hash = team.node.gate.release(request), merkle.leaf_hash(request.leaf)
        share = open_share(answer, team.worker, leaf_hash, team.committee.quorum, with_parts=bool(request.data))
        return set(share.contributions.values())

    team.delegate(team.person("decrypt", names=(team.header.description.name,)))
    data_key = contributions(team.asks(team.hospital, name=team.header.digest))
    assert contributions(team.asks(team.hospital, team.header)) == data_key
    assert contributions(team.asks(team.alice, team.header)) == {bytes(32)} != data_key


@pytest.mark.quick
def test_a_job_opens_no_data_as_its_key_and_no_key_as_its_data(team):
    team.delegate(team.person("submit"))
    team.refuses(team.runs(team.alice, team.sealed(name="service", layout="job")), "DIGEST")
    team.refuses(team.runs(team.alice, sealed_key=team.header.encoded), "DIGEST")


def test_a_member_cannot_lower_the_teams_oldest_epoch(team):
    team.delegate(team.person())
    limit = CipherValue(**team.who, key_id="key-1", name="ended", oldest=2)
    assert team.takes(team.hospital.identity, limit)
    alice = team.alice.identity
    for changes in ({}, {"signer": alice.public}, {"identity": alice.public}):
        team.takes(alice, replace(limit, oldest=1, **changes))
        team.refuses(team.asks(team.alice, name="ended", **SLOT), "EPOCH", "slots")


def test_the_token_of_a_login_or_of_one_custodian_passes_in_no_other_place(team):
    team.delegate(team.ci("decrypt"))
    thief = Identity.generate()
    login, own = audience(team.cluster_id, COORDINATOR), audience(team.cluster_id, thief.public.fingerprint)
    custodians = custodian_audience(team.cluster_id, "ch-1")
    for named in (login, custodians, [login, own]):
        keys = team.acting(thief, "ci", "github", token=team.issuer.token(named, NOW))
        team.refuses(team.asks(keys), "TOKEN", "delegate")
    info = sealing_info(team.cluster_id, "ch-1", thief.public.fingerprint)
    for named in (login, [login, custodians]):
        sealed = seal(team.committee.roster.custodian("ch-1").hpke, team.issuer.token(named, NOW).encode(), info)
        keys = team.acting(thief, "ci", "github", sealed_tokens=(SealedToken("ch-1", sealed),))
        team.refuses(team.asks(keys), "TOKEN", "delegate")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"exp": float("nan")}, "TOKEN"),
        ({"exp": float("inf")}, "TOKEN"),
        ({"exp": str(NOW + 60)}, "TOKEN"),
        ({"nbf": float("nan")}, "NOT_YET_VALID"),
        ({"sub": ["repo:acme/app:ref:refs/heads/main"]}, "TOKEN"),
        ({"header": {"alg": "none"}}, "TOKEN"),
        ({"header": {"alg": "HS256"}}, "TOKEN"),
    ],
)
def test_odd_values_in_a_token_are_refused(team, claims, reason):
    team.delegate(team.ci("decrypt"))
    team.refuses(team.asks(team.workload(**claims)), reason, "delegate")


@pytest.mark.quick
def test_a_workloads_identity_cannot_act_as_a_person(team):
    team.delegate(team.person(), team.ci("encrypt"))
    ci = team.workload()
    posing = team.acting(ci.identity, "alice", "github", token=ci.delegate.token)
    team.refuses(team.asks(posing), "DELEGATION", "delegate")


def approval(team, keys, **members):
    """Bob's approval of a new request for a period."""
    scope = Asker("hospital", keys.delegate.name, keys.identity.public).for_period("key-1", "internal")
    asked = {"request": secrets.token_hex(32), "scope": scope, "reason": "audit", "not_after": NOW + 50}
    return Approval(owner="bob", identity=team.bob.public, **asked | members)


def test_an_approval_serves_one_process_of_a_workload(guarded):
    first, second = guarded.workload(), guarded.workload()
    assert guarded.takes(guarded.bob, approval(guarded, first))
    guarded.serves(guarded.asks(first, **SLOT))
    guarded.refuses(guarded.asks(second, **SLOT), "APPROVAL", "policy")
    guarded.refuses(guarded.asks(first, classification="personal", **SLOT), "APPROVAL", "policy")


def test_an_approval_of_one_slot_opens_no_other(guarded):
    ci = guarded.workload()
    request = guarded.asks(ci, **SLOT)
    asked = peek_request(request.manifest)
    scope = Asker("hospital", "ci", ci.identity.public).for_document(asked.binding().subject.hex())
    assert guarded.takes(guarded.bob, approval(guarded, ci, scope=scope))
    guarded.serves(request)
    other = replace(asked.document, slots=bytes([1]) * 24).sign(ci.identity)
    guarded.refuses(guarded.logged(other, slots=1), "APPROVAL", "policy")


def test_no_one_approves_as_the_approvers_heir(guarded):
    ci = guarded.workload()
    assert not guarded.takes(ci.identity, approval(guarded, ci, signer=ci.identity.public))
    guarded.refuses(guarded.asks(ci), "APPROVAL", "policy")


def test_an_approval_that_was_replaced_cannot_be_entered_again(guarded):
    ci = guarded.workload()
    first, second = owners_change(guarded.committee, guarded.bob, approval(guarded, ci)), approval(guarded, ci)
    enter(guarded.committee, first)
    guarded.serves(guarded.asks(ci))
    assert guarded.takes(guarded.bob, second)
    assert guarded.takes(guarded.bob, replace(second, refusal="a mistake"))
    guarded.refuses(guarded.asks(ci), "APPROVAL", "policy")
    enter(guarded.committee, first)
    guarded.refuses(guarded.asks(ci), "APPROVAL", "policy")
