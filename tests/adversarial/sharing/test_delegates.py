"""Real custodians judge members and workloads of the hospital's team, and everyone who poses as one."""

import asyncio
import json
import re
import secrets
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum_core.changes.approvals import Approval, Asker
from keyquorum_core.changes.delegations import ACTIONS, Delegations
from keyquorum_core.changes.owners import DataSetValue, JobCancellation, ListedGrant, Notice, Withdrawal
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.delegate import SealedToken
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER, DataNotice
from keyquorum_core.job.manifest import sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.workloads import audience, custodian_audience, sealing_info
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_custodian.trust.review import DocumentReview
from tests.support.ceremonies import refused
from tests.support.custodian import save_keys
from tests.support.fakes.fake_issuer import Issuer
from tests.support.logs.continuations import continue_with
from tests.support.logs.revocations import Coordinator
from tests.support.rights.teams import NOW, Team, ends_alice, own
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transitions import withhold_decisions

__all__ = ["own"]


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    team = Team(tmp_path_factory.mktemp("team"))
    yield team
    team.committee.close()


# -- people ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_member_gets_the_teams_key_until_the_leaf_that_removes_it(team):
    team.delegate(team.person())
    request = team.asks(team.alice)
    team.serves(request)
    owners = peek_request(team.asks(team.hospital).manifest)
    assert peek_request(request.manifest).binding().context() == owners.binding().context()
    enter(team.committee, team.listing(), cosigners=["ch-1", team.committee.ids[1]])
    team.refuses(team.asks(team.alice), "DELEGATION", "delegate")
    team.refuses(request, "DELEGATION", "delegate")


def test_a_delegation_starts_only_when_it_is_decided(own):
    own.committee.logged = lambda request: replace(request, inclusion=own.committee.ledger.append(request.leaf))
    own.committee.ledger.enter(own.listing(own.person()))
    request = own.asks(own.alice)
    show(own.committee, cosigners=own.committee.ids[:2])
    own.refuses(request, "LEDGER_UNWITNESSED", "delegate")
    show(own.committee)
    own.serves(request)


@pytest.mark.slow
def test_a_withdrawn_or_dropped_delegation_never_comes_back(team):
    first, second = team.person(), team.person()
    team.delegate(first)
    team.delegate(second)
    team.delegate(first)
    team.refuses(team.asks(team.alice), "DELEGATION", "delegate")
    team.delegate(third := team.person())
    assert team.takes(team.hospital.identity, Withdrawal(**team.who, ends=(third.id,)))
    team.refuses(team.asks(team.alice), "DELEGATION", "delegate")


@pytest.mark.slow
def test_a_delegation_ends_at_its_date(own):
    own.delegate(own.person())
    own.committee.clock.now = NOW + 900
    own.refuses(own.asks(own.alice, not_after=NOW + 2000), "EXPIRED", "delegate")


def test_no_one_poses_as_a_member(team):
    team.delegate(team.person(), team.ci("decrypt"))
    thief = Identity.generate()
    team.refuses(team.asks(team.acting(thief, "alice")), "DELEGATION", "delegate")
    team.refuses(team.asks(team.acting(thief, "ci")), "DELEGATION", "delegate")
    team.refuses(team.asks(replace(team.workload(), team=thief.public)), "UNKNOWN_OWNER", "manifest")
    forged = peek_request(team.asks(team.alice).manifest).document.sign(thief)
    team.refuses(team.logged(forged), "SIGNATURE", "manifest")


@pytest.mark.parametrize("who", ["team", "member", "workload"])
def test_only_its_owner_or_its_signer_cancels_a_job(team, who):
    team.delegate(team.person(), team.ci("submit"))
    signer = team.workload() if who == "workload" else team.alice
    request = team.runs(signer)
    job = peek_request(request.manifest).binding().job_id

    def cancels(identity):
        assert team.takes(identity, JobCancellation(owner="hospital", identity=identity.public, job=job))

    cancels(Identity.generate())
    team.serves(request)
    cancels((team.hospital if who == "team" else signer).identity)
    team.refuses(request, "REVOKED", "cancellation")


def test_the_owner_still_gets_the_key_of_a_cancelled_job(team):
    job = team.committee.manifest(owner="hospital", owner_identity=team.who["identity"], owner_hpke=team.worker.public)
    signed = sign_manifest(job, team.hospital.identity)
    assert team.takes(team.hospital.identity, JobCancellation(**team.who, job=peek_request(signed).binding().job_id))
    team.refuses(team.logged(signed, team.evidence), "REVOKED", "cancellation")
    team.serves(team.logged(signed))


def test_a_team_cannot_admit_a_person_or_give_it_anothers_name(team):
    stranger = Identity.generate()
    for name in ("alice", "mallory"):
        team.delegate(team.person(name=name, fingerprint=stranger.public.fingerprint))
        team.refuses(team.asks(team.acting(stranger, name)), "UNKNOWN_OWNER", "delegate")


@pytest.mark.parametrize(("who", "check"), [("hospital", "revocation"), ("alice", "delegate")])
def test_revoking_the_team_or_the_member_suspends_the_delegation(own, who, check):
    own.delegate(own.person())
    entry = {"target": "owner", "subject": getattr(own, who).identity.public.fingerprint, "reason": "theft", "at": NOW}
    enter(own.committee, own.operators_sign("revocations", {"revoked": [entry], "lifted": []}))
    own.refuses(own.asks(own.alice), "REVOKED", check)


def test_the_ledger_and_the_policy_see_who_acted(team):
    team.delegate(delegation := team.person())
    request = team.asks(team.alice)
    assert ReleaseEntry.parse(request.leaf).delegate_sha256 == delegation.digest(team.hospital.identity.public)
    team.refuses(team.asks(team.alice, leaf={"delegate_sha256": ""}), "LEAF", "leaf")
    team.refuses(team.asks(team.hospital, leaf={"delegate_sha256": "0" * 64}), "LEAF", "leaf")
    for keys, seen in ((team.alice, ("alice", "")), (team.workload(), ("ci", "github")), (team.hospital, ("", ""))):
        facts = JobFacts.of(peek_request(team.asks(keys).manifest).document).entity.attrs
        assert (facts["owner"], facts["delegate"], facts["delegate_issuer"]) == ("hospital", *seen)


@pytest.mark.slow
def test_the_manuals_policy_keeps_workloads_out_and_lets_members_in(own):
    manual = (Path(__file__).parents[3] / "docs/guides/owner/teams.md").read_text()
    forbid = re.search(r"```cedar\n(.*?)```", manual, re.DOTALL)[1]
    own.decide_by(f'@id("all") permit (principal, action, resource);\n{forbid}')
    own.delegate(own.person(), own.ci("decrypt"))
    own.serves(own.asks(own.alice, classification="payroll"))
    own.serves(own.asks(own.workload()))
    own.refuses(own.asks(own.workload(), classification="payroll"), "POLICY", "policy")


@pytest.mark.slow
def test_neither_a_member_nor_its_team_approves_the_members_request(own, tmp_path):
    people = {
        "alice": own.alice.identity,
        "hospital": own.hospital.identity,
        "bob": save_keys(tmp_path, "bob", "owner").identity,
    }
    add_owner(own.committee.directory("ch-1") / "owners", (tmp_path / "bob.pub.json").read_bytes())
    row = {"description": "x", "approvals": {"of": sorted(people), "count": 1}}
    controls = read_controls({"name": "n", "title": "t", "classifications": {"internal": row}})
    own.decide_by("\n".join(compile_controls(controls).values()))
    own.delegate(own.person())
    scope = Asker("hospital", "alice", own.alice.identity.public).for_period("key-1", "internal")
    for name, identity in people.items():
        own.refuses(own.asks(own.alice), "APPROVAL", "policy")
        approval = Approval(
            owner=name, identity=identity.public, request=scope, scope=scope, reason="audit", not_after=NOW + 50
        )
        assert own.takes(identity, approval)
    own.serves(own.asks(own.alice))
    own.refuses(own.asks(own.hospital), "APPROVAL", "policy")


# -- limits ------------------------------------------------------------------------------------------------------------


@pytest.mark.sampled(3)
@pytest.mark.parametrize("action", ["submit", "results", "use-data", "decrypt"])
def test_each_action_is_needed(team, action):
    requests = {
        "submit": [lambda: team.runs(team.alice)],
        "results": [lambda: team.asks(team.alice, team.job_key(team.workload()))],
        "use-data": [lambda: team.runs(team.alice, team.header)],
        "decrypt": [lambda: team.asks(team.alice, team.header), lambda: team.asks(team.alice, new_data=True)],
    }[action]
    team.delegate(team.person(*set(ACTIONS) - {action}))
    for request in requests:
        team.refuses(request(), "DELEGATION", "delegation")
    team.delegate(team.person(*{action, "submit"}))
    for request in requests:
        team.serves(request())


@pytest.mark.parametrize("limit", [{"keys": ("key-2",)}, {"classifications": ("internal",)}, {"names": ("other",)}])
def test_each_limit_holds_for_data_sets_also_inside_jobs(team, limit):
    team.delegate(team.person(**limit))
    team.refuses(team.asks(team.alice, team.header), "DELEGATION", "delegation")
    team.refuses(team.runs(team.alice, team.header), "DELEGATION", "delegation")


@pytest.mark.parametrize("limit", ["keys", "classifications", "names"])
def test_each_limit_holds_for_the_header_of_a_stored_data_set(team, limit):
    delegation = team.person(keys=("key-1",), classifications=("personal",), names=("cohort",))
    delegation.require_data(team.header)
    refused(Reason.DELEGATION, replace(delegation, **{limit: ("other",)}).require_data, team.header)


def test_a_delegate_that_may_encrypt_gets_only_slots_of_its_own(team):
    team.delegate(team.ci("encrypt", names=("app",), classifications=("internal",)))
    ci, slots = team.workload(), {"slots": bytes(24), "leaf": {"slots": 1}}
    request = team.asks(ci, new_data=True, **slots)
    team.serves(request)
    assert peek_request(request.manifest).document.asker == ci.identity.public
    team.refuses(team.asks(ci, **slots), "DELEGATION", "delegation")
    team.refuses(team.asks(ci, new_data=True, name="other", **slots), "DELEGATION", "delegation")


def test_a_false_classification_gets_no_derived_key(team):
    team.delegate(team.person(classifications=("internal",)))
    team.refuses(team.asks(team.alice), "DELEGATION", "delegation")
    team.delegate(team.person(classifications=("internal",), names=("app",)))
    team.serves(team.asks(team.alice))
    team.delegate(team.person(names=("app",)))
    team.refuses(team.asks(team.alice, name="other"), "DELEGATION", "delegation")


def test_a_delegates_job_has_a_key_of_its_own_that_the_team_can_open(team):
    team.delegate(team.person(), team.ci("submit"))
    ci = team.workload()
    team.refuses(team.runs(ci, sealed_key=b""), "DELEGATION", "delegation")
    team.refuses(team.runs(ci, sealed_key=team.job_key(team.alice).encoded), "DELEGATION", "data")
    team.delegate()
    team.serves(team.asks(team.hospital, team.job_key(ci)))


@pytest.mark.parametrize("name", ["service", "job"])
def test_no_delegate_opens_the_key_of_the_teams_own_service_or_packed_job(team, name):
    team.delegate(team.person(), team.ci("results"))
    ci = team.workload()
    header = team.sealed(name=name, layout="job")
    team.serves(team.asks(team.hospital, header))
    for keys in (team.alice, ci):
        team.refuses(team.asks(keys, header), "DELEGATION", "delegation")


def says(team, keys, change, number, files=(), until=0):
    """A notice in which this person, or the team itself, speaks about the team's files."""
    said = DataNotice("demo", "key-1", 1, "hospital", NOW * 1000 + number, change, files, until)
    return Notice(**team.who, notice=said, delegate=keys.delegate).signed(keys.identity, team.committee.roster, NOW)


def needs(team):
    return [(each.files, each.keep_until) for each in dependents(team.node.keystore, "key-1", 1)]


def lists_alice(team, request):
    """Alice has joined with this request. Returns the list of members that has it."""
    folder = team.committee.directory("ch-1") / "owners"
    file = json.loads((folder / "alice.json").read_bytes())
    replace_file(folder / "alice.json", json.dumps(file | {"request": request}).encode())
    return team.operators_sign("members", {"owner alice": request})


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "removal", ["by hand", "from the list", "her name is reused", "another has joined", "another has joined unseen"]
)
def test_a_member_whom_only_the_operators_have_removed_gets_no_key_and_releases_no_epoch(own, removal):
    own.delegate(own.person())
    file, until = ("ab" * 32,), NOW + 600
    enter(own.committee, says(own, own.hospital, REGISTER, 1, file), says(own, own.hospital, POSTPONE, 1, until=until))
    if removal == "by hand":
        (own.committee.directory("ch-1") / "owners/alice.json").unlink()
    elif removal.startswith("another has joined"):
        (own.committee.directory("ch-1") / "owners/alice.json").unlink()
        other = PublicKeys("alice", "owner", Identity.generate().public, own.worker.public).to_bytes()
        request = JoinRequest("demo", "owner", "alice", "cd" * 32, {"csr": b"", "public": other})
        if removal == "another has joined":  # otherwise the coordinator hides the request
            RequestIdentities(own.committee.directory("ch-1")).note(request)
        enter(own.committee, own.operators_sign("members", {"owner alice": request.digest}))
    else:
        enter(own.committee, lists_alice(own, "aa" * 32))
        members = {} if removal == "from the list" else {"owner alice": "bb" * 32}
        enter(own.committee, own.operators_sign("members", members))
    own.refuses(own.asks(own.alice), "UNKNOWN_OWNER", "delegate")
    for notice in (DEREGISTER, 2, file), (DEREGISTER, 3), (POSTPONE, 4):
        enter(own.committee, says(own, own.alice, *notice))
        assert needs(own) == [(1, until)]
    enter(own.committee, says(own, own.hospital, DEREGISTER, 2, file))
    assert needs(own) == [(0, until)]


@pytest.mark.parametrize("members", [{}, {"owner alice": "bb" * 32}], ids=["removed", "her name is reused"])
def test_a_member_whom_the_operators_have_removed_removes_no_data_set(own, members):
    enter(own.committee, lists_alice(own, "aa" * 32))
    own.delegate(own.person())
    stored = DataSetValue(**own.who, name="cohort", digest="11" * 32, delegate=own.alice.delegate)
    assert own.takes(own.alice.identity, stored)
    enter(own.committee, own.operators_sign("members", members))
    assert not own.takes(own.alice.identity, replace(stored, digest=""))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("member", ["added by hand", "listed", "removed afterwards", "revoked afterwards"])
def test_a_member_releases_an_epoch_unless_a_running_custodian_knows_of_her_removal(own, member):
    if member != "added by hand":
        enter(own.committee, lists_alice(own, "aa" * 32))
    own.delegate(own.person())
    enter(own.committee, says(own, own.hospital, REGISTER, 1, ("ab" * 32,)))
    later = [ends_alice(own, member.split()[0])] if member.endswith("afterwards") else []
    enter(own.committee, says(own, own.alice, DEREGISTER, 2), *later)
    if later:  # the coordinator may have withheld that list, so the team must repeat it
        assert needs(own) == [(1, 0)]
        enter(own.committee, says(own, own.hospital, DEREGISTER, 3))
    assert needs(own) == []


@pytest.mark.slow
def test_a_member_whose_revocation_an_admin_has_installed_releases_no_epoch(own):
    own.delegate(own.person())
    enter(own.committee, says(own, own.hospital, REGISTER, 1, ("ab" * 32,)))
    own.node.bulletins.accept(ends_alice(own, "revoked"))
    enter(own.committee, says(own, own.alice, DEREGISTER, 2))
    assert needs(own) == [(1, 0)]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["removed", "revoked", "no longer delegated", "withdrawn"])
@pytest.mark.parametrize("repeated", [False, True], ids=["not repeated", "just before it is repeated"])
def test_a_member_whose_end_a_continuation_has_left_out_releases_no_epoch(own, how, repeated):
    committee, file = own.committee, own.committee.directory("ch-1") / "owners/alice.json"
    enter(committee, lists_alice(own, "aa" * 32))
    own.delegate(own.person())
    enter(committee, says(own, own.hospital, REGISTER, 1, ("ab" * 32,)))
    withhold_decisions(committee)
    before, versions, joined = dict(committee.ledger.contents), dict(own.versions), file.read_bytes()
    enter(committee, ends_alice(own, how))
    continue_with(committee, before)
    replace_file(file, joined)  # the set-up of a new roster adds her by hand
    own.node, own.versions = committee.nodes["ch-1"], versions
    enter(committee, says(own, own.alice, DEREGISTER, 2), *[ends_alice(own, how)] * repeated)
    assert needs(own) == [(1, 0)]
    enter(committee, says(own, own.hospital, DEREGISTER, 2))
    assert needs(own) == []


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("entered", ["after its end", "after its end, in a new log", "in time, but read later"])
def test_a_member_releases_an_epoch_only_before_its_delegation_ends(own, entered):
    """The coordinator chooses the time in a leaf."""
    committee, in_time = own.committee, entered.startswith("in time")
    own.delegate(own.person())
    enter(committee, says(own, own.hospital, REGISTER, 1, ("ab" * 32,)))
    notice = says(own, own.alice, DEREGISTER, 2)
    committee.clock.now += 5000
    if not in_time:
        show(committee)
    committee.ledger.enter(notice, at=NOW)
    if entered.endswith("new log"):
        continue_with(committee, committee.ledger.contents)
        own.node = committee.nodes["ch-1"]
    show(committee)
    assert own.node.changes.index_of(name_of(notice).digest) is not None
    assert needs(own) == ([] if in_time else [(1, 0)])


def test_a_worker_keeps_the_software_of_each_delegate_apart(team):
    def software_of(keys):
        options = JobOptions(packages="python-3.11", delegate=keys.delegate)
        return team.committee.manifest(options=options).software_digest

    assert len({software_of(each) for each in (team.hospital, team.alice, team.workload(), team.workload())}) == 3


def test_data_outlasts_the_member_who_sealed_it_and_no_stranger_can_add_any(team):
    team.delegate(team.person("store"))
    team.delegate()
    team.serves(team.asks(team.hospital, team.sealed(team.alice)))
    team.refuses(team.asks(team.hospital, team.sealed(team.acting(Identity.generate(), "alice"))), "DELEGATION")


def test_only_a_member_who_may_store_changes_names_and_releases_epochs(team):
    named = DataSetValue(**team.who, name="shared", digest="1" * 64, delegate=team.alice.delegate)
    thief = team.acting(Identity.generate(), "alice")

    def notice(change, keys=team.alice):
        told = DataNotice("demo", "key-1", 1, "hospital", NOW * 1000, change, (secrets.token_hex(32),), 0)
        value = Notice(**team.who, notice=told, delegate=keys.delegate)
        content = value.signed(keys.identity, team.committee.roster, NOW)
        enter(team.committee, content)
        return team.node.changes.index_of(name_of(content).digest) is not None

    team.delegate()
    assert not notice(REGISTER)
    team.delegate(team.person("store", keys=("key-2",), names=("other",)))
    assert not any((notice(REGISTER), notice(DEREGISTER), team.takes(team.alice.identity, named)))
    team.delegate(team.person("encrypt"))
    assert notice(REGISTER)
    assert not any((notice(DEREGISTER), team.takes(team.alice.identity, named)))
    team.delegate(team.person("store"))
    assert not any((notice(DEREGISTER, thief), team.takes(thief.identity, replace(named, delegate=thief.delegate))))
    assert not team.takes(team.alice.identity, replace(named, grants=(ListedGrant.of(Grant.peek(team.grant())),)))
    assert not team.takes(team.alice.identity, Delegations(**team.who))
    assert notice(DEREGISTER)
    assert team.takes(team.alice.identity, named)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("change", [DEREGISTER, POSTPONE])
@pytest.mark.parametrize("limit", [{}, {"names": ("open",)}, {"classifications": ("public",)}])
def test_a_member_with_only_some_data_cannot_release_the_epoch_of_all(team, change, limit):
    team.delegate(team.person("store", **limit))
    told = DataNotice("demo", "key-1", 1, "hospital", NOW * 1000 + len(str(limit)), change)
    value = Notice(**team.who, notice=told, delegate=team.alice.delegate)
    content = value.signed(team.alice.identity, team.committee.roster, NOW)
    enter(team.committee, content)
    assert (team.node.changes.index_of(name_of(content).digest) is None) == bool(limit)


# -- workloads ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_token_that_someone_saw_is_useless_with_another_identity(team):
    team.delegate(team.ci("decrypt"))
    ci = team.workload()
    team.serves(team.asks(ci))
    thief = team.acting(Identity.generate(), "ci", "github", token=ci.delegate.token)
    assert "another audience" in team.refuses(team.asks(thief), "TOKEN", "delegate").message


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"exp": NOW}, "EXPIRED"),
        ({"exp": None}, "TOKEN"),
        ({"exp": NOW + 2 * 86400}, "TOKEN"),
        ({"nbf": NOW + 500}, "NOT_YET_VALID"),
        ({"aud": "https://github.com/acme"}, "TOKEN"),
        ({"iss": "https://other.example"}, "TOKEN"),
        ({"sub": "repo:thief/app:ref:refs/heads/main"}, "TOKEN"),
        ({"issuer": Issuer()}, "TOKEN"),
    ],
)
def test_a_wrong_token_gets_a_clear_error_that_does_not_repeat_it(team, claims, reason):
    team.delegate(team.ci("decrypt", "submit"))
    team.serves(team.asks(team.workload()))
    ci = team.workload(**claims)
    for request in (team.asks(ci), team.runs(ci)):
        assert ci.delegate.token[-40:] not in str(team.refuses(request, reason, "delegate").as_dict()) + repr(ci)


def test_a_token_for_another_cluster_is_refused(team):
    team.delegate(team.ci("decrypt"))
    identity = Identity.generate()
    token = team.issuer.token(audience("0" * 64, identity.public.fingerprint), NOW)
    team.refuses(team.asks(team.acting(identity, "ci", "github", token=token)), "TOKEN", "delegate")


def test_a_job_outlasts_its_token_and_a_key_request_does_not(own):
    own.delegate(own.ci("decrypt", "submit"))
    ci = own.workload(exp=NOW + 10)
    own.committee.clock.now = NOW + 10
    own.serves(own.runs(ci, issued_at=NOW))
    own.refuses(own.runs(ci), "EXPIRED", "delegate")
    own.refuses(own.runs(ci, issued_at=NOW, not_before=NOW + 5), "TOKEN", "delegate")
    own.refuses(own.asks(ci), "EXPIRED", "delegate")


def test_a_sealed_token_serves_one_custodian_and_one_identity(team):
    team.delegate(team.ci("decrypt"))
    ci, thief = Identity.generate(), Identity.generate()

    def sealed(identity, reader, to="ch-1"):
        token = team.issuer.token(custodian_audience(team.cluster_id, reader), NOW).encode()
        info = sealing_info(team.cluster_id, to, identity.public.fingerprint)
        return (SealedToken(to, seal(team.committee.roster.custodian(to).hpke, token, info)),)

    def asks(identity, tokens):
        return team.asks(team.acting(identity, "ci", "github", sealed_tokens=tokens))

    other = team.committee.ids[1]
    team.serves(asks(ci, sealed(ci, "ch-1")))
    team.refuses(asks(thief, sealed(ci, "ch-1")), "TOKEN", "delegate")  # the coordinator copies the ciphertext
    team.refuses(asks(thief, sealed(thief, other)), "TOKEN", "delegate")  # another custodian seals its own token
    team.refuses(asks(ci, sealed(ci, other, other)), "TOKEN", "delegate")


def test_an_issuers_old_key_ends_at_once_and_its_new_key_waits_for_the_review(own):
    own.delegate(own.ci("decrypt"))
    old = own.workload()
    own.issuer.change_key()
    DocumentReview(own.node.config).choose("review")
    enter(own.committee, own.operators_sign("issuers", {"github": own.issuer.entry()}))
    for ci in (old, own.workload()):
        own.refuses(own.asks(ci), "TOKEN", "delegate")
    DocumentReview(own.node.config).choose("automatic")
    own.node.ledger_documents.update()
    own.serves(own.asks(own.workload()))
    enter(own.committee, own.operators_sign("issuers", {}))
    assert "do not list" in own.refuses(own.asks(own.workload()), "TOKEN", "delegate").message


@pytest.mark.slow
def test_a_members_push_voids_a_withheld_removal_and_keeps_the_grants(own):
    own.delegate(own.person("store"))
    grant = ListedGrant.of(Grant.peek(own.grant()))
    value = DataSetValue(**own.who, name=own.header.description.name, digest=own.header.digest, grants=(grant,))
    assert own.takes(own.hospital.identity, value)
    members = replace(value, delegate=own.alice.delegate)
    withheld = owners_change(own.committee, own.alice.identity, replace(members, digest="", grants=()))
    asyncio.run(Coordinator(own.committee).listing(own.alice).name(own.header))
    enter(own.committee, withheld)
    assert DataSetValue.of(own.node.changes.newest(value.topic).content) == members
    assert not own.takes(own.alice.identity, replace(members, digest="a" * 64))
    assert not own.takes(own.alice.identity, replace(members, grants=(replace(grant, to="mallory"),)))


# -- grants to decrypt -------------------------------------------------------------------------------------------------


def test_only_a_grant_to_decrypt_lets_its_grantee_decrypt_and_the_ledger_shows_it(team):
    alice = team.committee.owner
    terms = {"to_identity": alice.identity.public.fingerprint, "listed": True}
    grants = [team.grant(**terms), team.grant(**terms, decrypt=True)]
    listed = tuple(ListedGrant.of(Grant.peek(each)) for each in grants)
    value = DataSetValue(**team.who, name="cohort", digest=team.header.digest, grants=listed)
    assert team.takes(team.hospital.identity, value)
    team.serves(team.asks(alice, team.header, grants[1]))
    team.refuses(team.asks(alice, team.header, grants[0]), "GRANT")
    team.refuses(team.asks(alice, team.header), "UNKNOWN_OWNER")
    team.refuses(team.asks(team.hospital, team.header, grants[1]), "GRANT")
    team.refuses(team.asks(alice, team.header, grants[1], leaf={"data": ()}), "LEAF", "leaf")
    assert team.takes(team.hospital.identity, Withdrawal(**team.who, ends=(listed[1].id,)))
    team.refuses(team.asks(alice, team.header, grants[1]), "REVOKED")
    with pytest.raises(MalformedError) as caught:
        team.grant(**terms, decrypt=True, runs=1)
    assert caught.value.reason is Reason.MALFORMED
