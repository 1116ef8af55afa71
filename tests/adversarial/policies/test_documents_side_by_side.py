"""The operators' documents in force stand beside others: replaced ones, undecided ones, and those of a pilot."""

import time
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import keyquorum.cli
from keyquorum.admin.documents import bulletins
from keyquorum.admin.revocations import lists as revocations
from keyquorum.cli.commands.revocations import revoke as command
from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason
from keyquorum_core.joining.documents import MEMBERS
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.roster import operators_file, sign_roster
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.revocations import Revocation
from keyquorum_core.subjects import MAX_FOUND
from keyquorum_custodian.dry_runs.evaluation import Judge
from keyquorum_custodian.dry_runs.expiries import ends, obstacle
from keyquorum_custodian.dry_runs.workers import WorkerCandidates
from keyquorum_custodian.server.calls.subjects import subjects as stated_subjects
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_protos.v1.coordinator_pb2 import FindSubjectResponse
from tests.support import board
from tests.support.bed.scripted_client import BlockingClient, ScriptedSession
from tests.support.boards import founded as hidden
from tests.support.boards.founded import founded, scene
from tests.support.ceremonies import refused
from tests.support.logs.documents import DAY, Cluster, cluster
from tests.support.logs.fetched_revocations import fetched, successor_of
from tests.support.policies import ALLOW_ALL
from tests.support.scenes import changes, gate
from tests.support.vendor import inventory_json, reference_json

__all__ = ["cluster", "founded", "scene"]
pytestmark = pytest.mark.slow


# -- a policy and its lists --------------------------------------------------------------------------------------------


def reading(cluster, name, **members):
    text = f'@id("listed") forbid (principal, action == Action::"release", resource) when {{ context.{name}.owner }};'
    body = PolicyBundle.make("custodian", ("ch-1",), {"a.cedar": ALLOW_ALL + text}).body()
    return cluster.change("policy", body, **members)


def listing(cluster, name, *owners, **members):
    entries = [{"kind": "owner", "name": each, "classes": []} for each in owners]
    return cluster.change(f"{name}-list", {"entries": entries}, **members)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["sanctions", "export"])
@pytest.mark.parametrize("undecided", ["policy", "list"])
def test_an_undecided_change_ends_no_restriction_of_a_decided_policy_and_list(cluster, name, undecided):
    cluster.enter(empty := listing(cluster, name))
    cluster.review.choose("review")
    cluster.enter(policy := reading(cluster, name))
    assert cluster.ask() is None
    cluster.enter(listed := listing(cluster, name, cluster.committee.owner.name, after=empty))
    assert cluster.ask() is Reason.POLICY
    wider = cluster.policy(after=policy) if undecided == "policy" else listing(cluster, name, after=listed)
    cluster.enter(wider, decided=False)
    assert cluster.ask() is Reason.POLICY
    cluster.decide()
    assert cluster.ask() is None


def test_a_first_list_that_waits_with_its_policy_stops_only_those_whom_it_names(cluster):
    cluster.review.choose("review")
    cluster.enter(listing(cluster, "sanctions", "mallory"))
    cluster.enter(reading(cluster, "sanctions"))
    assert cluster.ask() is None


def test_an_undecided_first_list_does_not_stand_in_for_the_one_that_a_decided_policy_lacks(cluster):
    cluster.review.choose("review")
    cluster.enter(reading(cluster, "sanctions"))
    assert cluster.ask() is Reason.POLICY
    cluster.enter(listing(cluster, "sanctions"), decided=False)
    assert cluster.ask() is Reason.POLICY
    cluster.decide()
    assert cluster.ask() is None


def test_a_first_list_and_its_policy_stop_no_one_else_while_both_are_undecided(cluster):
    cluster.enter(listing(cluster, "sanctions", "mallory"), decided=False)
    cluster.enter(reading(cluster, "sanctions"), decided=False)
    assert cluster.ask() is None


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["inventory", "sanctions-list"])
def test_a_late_review_does_not_outlast_the_end_of_the_decided_document(cluster, kind):
    body = inventory_json() if kind == "inventory" else {"entries": []}
    cluster.review.choose("review")
    cluster.enter(short := cluster.change(kind, body))
    if kind == "sanctions-list":
        cluster.enter(reading(cluster, "sanctions", expires_at=2**40))
    assert cluster.ask(worker=True) is None
    cluster.clock.now += 2 * DAY
    changes.show(cluster.committee)
    assert cluster.ask(worker=True) is Reason.EXPIRED
    cluster.enter(cluster.change(kind, body, after=short), decided=False)
    assert cluster.ask(worker=True) is Reason.EXPIRED
    cluster.decide()
    assert cluster.ask(worker=True) is None


def test_changes_that_wait_never_permit_what_the_decided_ones_forbid(cluster):
    """Each example continues the ledger of the one before. True is the stricter of a kind's two values."""
    owner, last = cluster.committee.owner, {}
    fingerprint, (machine,) = owner.identity.public.fingerprint, inventory_json()["machines"]
    bodies = {
        "policy": (peek_bulletin(cluster.policy()).body, peek_bulletin(reading(cluster, "sanctions")).body),
        "sanctions-list": ({"entries": []}, peek_bulletin(listing(cluster, "sanctions", owner.name)).body),
        "inventory": (inventory_json(), {"machines": [machine | {"hardware": {"sev-snp": ["02" * 64]}}]}),
        "reference-values": (reference_json(), with_other_values("measurement")[1]),
        "revocations": (
            cluster.body_revoking("a" * 64, lifted=[fingerprint]),
            cluster.body_revoking("a" * 64, fingerprint),
        ),
    }
    groups = [("policy", "sanctions-list"), ("inventory", "reference-values"), ("revocations",)]

    def enter(kind, strict, decided):
        last[kind] = cluster.change(kind, bodies[kind][strict], after=last.get(kind))
        cluster.enter(last[kind], decided=decided)

    def steps_of(kinds):
        return st.lists(st.tuples(st.sampled_from(kinds), st.booleans(), st.booleans()), min_size=5, max_size=8)

    @settings(max_examples=10, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.sampled_from(groups).flatmap(steps_of))
    def check(steps):
        cluster.review.choose("automatic")
        for kind in bodies:
            enter(kind, False, True)
        assert cluster.ask(worker=True) is None
        cluster.review.choose("review")
        newest = decided = frozenset()
        for kind, strict, decides in steps:
            enter(kind, strict, decides)
            newest = newest | {kind} if strict else newest - {kind}
            decided = newest if decides else decided
            if any(each - {*groups[0]} or each == {*groups[0]} for each in (newest, decided)):
                assert cluster.ask(worker=True) is not None

    check()


@pytest.mark.quick
def test_a_revoked_policy_stops_a_custodian_that_has_not_reviewed_it(cluster):
    cluster.review.choose("review")
    cluster.enter(lax := cluster.policy())
    body = cluster.body_revoking("a" * 64)
    body["revoked"].append(Revocation("policy", peek_bulletin(lax).digest, "too lax", 1).as_json())
    cluster.enter(cluster.change("revocations", body))
    assert cluster.ask() is Reason.REVOKED
    refused(Reason.REVOKED, cluster.node.gate.dry_run().require_ready)
    cluster.enter(cluster.policy("medical", after=lax))
    assert cluster.ask() is None


def test_a_policy_that_waits_stops_the_next_step_of_a_ceremony(cluster):
    step = "rotate", "main", 1, 0, ["olga"]
    cluster.node.policy.check_ceremony(*step)
    text = ALLOW_ALL + '@id("no") forbid (principal, action == Action::"rotate", resource);'
    body = PolicyBundle.make("custodian", ("ch-1",), {"a.cedar": text}).body()
    cluster.enter(cluster.change("policy", body), decided=False)
    refused(Reason.POLICY, cluster.node.policy.check_ceremony, *step)


# -- a late review permits no more than a prompt one -------------------------------------------------------------------

both_admins = pytest.mark.parametrize("accept", ["automatic", "review"])


@pytest.mark.sampled(1)
@both_admins
def test_a_first_inspection_is_not_hidden_from_the_policy(cluster, accept):
    text = '@id("no") forbid (principal is Worker, action, resource) when { principal.inspected_by == "the host" };'
    bundle = PolicyBundle.make("custodian", ("ch-1",), {"a.cedar": ALLOW_ALL + text})
    cluster.enter(cluster.change("policy", bundle.body()))
    assert cluster.ask(worker=True) is None
    cluster.review.choose(accept)
    body = inventory_json()
    body["machines"][0]["inspection"] = {"by": "the host", "date": "2020-01-01"}
    cluster.enter(cluster.change("inventory", body))
    assert cluster.ask(worker=True) in (Reason.POLICY, Reason.APPROVAL)
    assert bool(WorkerCandidates(cluster.node)._machines) == (accept == "automatic")


@pytest.mark.sampled(1)
@both_admins
@pytest.mark.parametrize("successor", ["unreadable", "begins later"])
def test_a_change_that_no_one_can_accept_does_not_end_the_one_before(cluster, accept, successor):
    cluster.review.choose(accept)
    cluster.enter(strict := cluster.policy("internal", expires_at=2**40))
    if successor == "unreadable":
        cluster.enter(last := cluster.change("policy", {"custodians": ["ch-1"]}, after=strict))
    else:
        cluster.enter(last := cluster.policy(after=strict, issued_at=int(cluster.clock()) + 3 * DAY, expires_at=2**40))
    cluster.clock.now += 2 * DAY
    changes.show(cluster.committee)
    assert cluster.ask() is Reason.POLICY
    cluster.clock.now += 2 * DAY
    changes.show(cluster.committee)
    if successor == "unreadable":
        cluster.enter(cluster.policy(after=last))
    cluster.node.ledger_documents.update()
    assert cluster.ask() is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("custodian", ["prompt", "late", "gets all at once"])
@pytest.mark.parametrize("versions", [[9], [5, 6]])
def test_a_version_that_does_not_rise_does_not_end_the_one_before(cluster, custodian, versions):
    cluster.review.choose("review" if custodian == "late" else "automatic")
    enter = cluster.committee.ledger.enter if custodian == "gets all at once" else cluster.enter
    enter(last := cluster.policy("internal", version=9))
    for version in versions:
        enter(last := cluster.policy(after=last, version=version))
    cluster.decide()
    assert (cluster.ask(), cluster.ask("other")) == (Reason.POLICY, None)
    assert cluster.held_back() == {peek_bulletin(last).digest}
    cluster.enter(cluster.policy(after=last, version=10))
    assert cluster.ask() is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("earlier", ["unreadable", "for others"])
def test_a_version_need_not_rise_above_one_that_this_custodian_cannot_use(cluster, earlier):
    if earlier == "unreadable":
        cluster.enter(high := cluster.change("policy", {"custodians": ["ch-1"]}, version=9))
    else:
        cluster.enter(high := cluster.policy("internal", custodians=("is-1",), version=9))
    cluster.enter(cluster.policy(after=high, version=5))
    assert (cluster.ask(), cluster.held_back()) == (None, set())


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("reason", [Reason.EXPIRED, Reason.REVOKED])
def test_an_earlier_roster_does_not_outlast_the_decided_one(cluster, reason):
    signers, end = [cluster.committee.operator.identity], int(cluster.clock()) + DAY
    short = replace(successor_of(cluster.roster), expires_at=end)
    cluster.enter(sign_roster(short, signers))
    assert cluster.ask() is None
    if reason is Reason.EXPIRED:
        cluster.clock.now += 2 * DAY
        changes.show(cluster.committee)
    else:
        body = cluster.body_revoking("a" * 64)
        body["revoked"].append(Revocation("roster", short.digest, "stolen keys", 1).as_json())
        cluster.enter(cluster.change("revocations", body))
    assert cluster.ask() is reason
    refused(reason, cluster.node.gate.dry_run().require_ready)
    cluster.enter(sign_roster(replace(successor_of(short), expires_at=end + 9 * DAY), signers), decided=False)
    assert cluster.ask() is reason
    cluster.decide()
    assert cluster.ask() is None


@pytest.mark.sampled(1)
@both_admins
def test_the_status_has_the_end_of_the_decided_document(cluster, accept):
    cluster.review.choose(accept)
    cluster.enter(short := listing(cluster, "sanctions"))
    cluster.enter(reading(cluster, "sanctions", expires_at=2**40))
    end = peek_bulletin(short).expires_at
    assert end in [each.at for each in ends(cluster.node)]
    assert Judge(cluster.node)._end[0] == end


@pytest.mark.sampled(1)
@both_admins
def test_the_status_says_that_the_decided_policy_lacks_its_list(cluster, accept):
    cluster.review.choose(accept)
    cluster.enter(reading(cluster, "sanctions"))
    assert "needs the sanctions list" in obstacle(cluster.node)


# -- what a name means -------------------------------------------------------------------------------------------------


def accepted_by_all(cluster, change):
    changes.enter(cluster.committee, change)
    for node in cluster.committee.nodes.values():
        review = DocumentReview(node.config)
        for each in review.from_ledger():
            review.approve(each)
        node.ledger_documents.update()


@pytest.fixture
def revoke(cluster, monkeypatch):
    """Looks a text up as the command does, and puts the revocation of its subjects in force."""
    committee = cluster.committee

    def list_of(target, subjects):
        body = cluster.body_revoking("a" * 64)
        body["revoked"] += [Revocation(target, each, "broken into", 1).as_json() for each in subjects]
        return cluster.change("revocations", body)

    def run(target, text, asked=None, listed=(), found=(), **options):
        """``found`` has the identities that the coordinator finds for the text."""
        answer = FindSubjectResponse(owners=[{"identity": identity.to_bytes()} for identity in found])
        session = ScriptedSession(committee, {"Revocations/Find": answer}, names=asked)
        monkeypatch.setattr(command.output, "client_of", lambda *_: BlockingClient(session))
        wish = SimpleNamespace(target=target, subject=text, lift=False, offline=False, unknown=False)
        vars(wish).update(options)
        subjects = command._subjects(wish, committee, peek_bulletin(list_of(target, listed)), None, None)
        if wish.lift:
            return subjects
        changes.enter(committee, revocation := list_of(target, subjects))
        digest = peek_bulletin(revocation).digest
        assert changes.ask(committee, changes=[digest]).confirmation(digest).outcome is ChangeOutcome.IN_FORCE
        return subjects

    return run


def with_other_values(target):
    """The kind and body of a document in which a name means something else, and that name."""
    if target == "hardware":
        body = inventory_json()
        body["machines"][0]["hardware"] = {"sev-snp": ["02" * 64]}
        return "inventory", body, body["machines"][0]["name"]
    body = reference_json()
    (image,) = body["sev-snp"]["images"]
    image["measurement"] = "02" * 48
    return "reference-values", body, image["name"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("target", ["hardware", "measurement"])
def test_a_revocation_by_name_covers_what_the_name_means_in_the_ledger(cluster, revoke, target):
    """The admins of two custodians are slow, and the coordinator passes on only their answers."""
    committee, (kind, body, name) = cluster.committee, with_other_values(target)
    accepted_by_all(cluster, old := cluster.change(kind, body, expires_at=2**40))
    present = inventory_json() if target == "hardware" else reference_json()
    changes.enter(committee, cluster.change(kind, present, after=old, expires_at=2**40))
    cluster.clock.now += 2 * DAY
    changes.show(committee)
    assert cluster.ask(worker=True) is None

    revoke(target, name, asked=["is-1", "no-1"])
    assert cluster.ask(worker=True) is Reason.REVOKED


def test_a_host_cannot_hide_its_chip_behind_many_invented_devices(cluster, revoke):
    body = inventory_json()
    machine = body["machines"][0]
    machine["hardware"]["nvidia-gpu"] = [f"{0x1000 + each:x}" for each in range(MAX_FOUND)]
    accepted_by_all(cluster, cluster.change("inventory", body))
    assert "too many" in refused(Reason.MALFORMED, revoke, "hardware", machine["name"]).message
    revoke("hardware", machine["hardware"]["sev-snp"][0])
    assert cluster.ask(worker=True) is Reason.REVOKED


def test_a_listed_id_does_not_hide_the_machine_with_that_name(cluster, revoke):
    name = inventory_json()["machines"][0]["name"]
    revoke("hardware", name, listed=[f"sev-snp-vlek:{name}"])
    assert cluster.ask(worker=True) is Reason.REVOKED


@pytest.mark.sampled(1)
@pytest.mark.parametrize("option", ["offline", "unknown"])
def test_nor_if_no_custodian_is_asked(revoke, option):
    name = inventory_json()["machines"][0]["name"]
    refused(Reason.MALFORMED, lambda: revoke("hardware", name, listed=[f"sev-snp-vlek:{name}"], **{option: True}))


def test_a_listed_policy_does_not_hide_one_that_begins_alike(cluster, revoke):
    """One operator can draft two such bundles with 2**24 attempts."""
    short = cluster.node.bulletins.digest("policy")[:12]
    assert "several" in refused(Reason.MALFORMED, lambda: revoke("policy", short, listed=[f"{short:0<64}"])).message


def test_a_listed_owner_does_not_hide_one_that_begins_alike_if_the_coordinator_drops_the_statements(cluster, revoke):
    identity = cluster.committee.owner.identity.public
    short = identity.fingerprint[:12]
    refused(
        Reason.NOT_FOUND, lambda: revoke("owner", short, asked=["ch-1"], listed=[f"{short:0<64}"], found=[identity])
    )


@pytest.mark.sampled(1)
@pytest.mark.parametrize("target", ["hardware", "measurement"])
@pytest.mark.parametrize("asked", [["is-1", "no-1"], ["ch-1", "is-1"]], ids=["both late", "one late"])
@pytest.mark.parametrize("lift", [False, True])
def test_a_name_does_not_mean_what_it_meant_in_a_replaced_document(cluster, revoke, target, asked, lift):
    """The chip or image in use gets another name, and a new one gets its name."""
    kind, body, name = with_other_values(target)
    if target == "hardware":
        body["machines"].append(inventory_json()["machines"][0] | {"name": "older"})
    else:
        body["sev-snp"]["images"].append(reference_json()["sev-snp"]["images"][0] | {"name": "older"})
    changes.enter(cluster.committee, cluster.change(kind, body, expires_at=2**40))
    cluster.clock.now += 2 * DAY
    changes.show(cluster.committee)
    meant = revoke(target, name, asked=asked, lift=lift)
    assert cluster.ask(worker=True) is None
    assert [each[:12] for each in meant] == ["sev-snp:0202"]


def test_many_releases_to_one_worker_do_not_hide_another_that_begins_alike(cluster):
    committee, store, keys = cluster.committee, cluster.node.keystore, ("a" * 63 + "0", "a" * 63 + "1")
    leaf = committee.leaf(gate.signed(committee), committee.evidence(RecipientKey.generate(), Identity.generate()))
    query = "INSERT INTO releases (leaf_hash, leaf, owner, released_at, window, development) VALUES (?, ?, '', 1, 1, 1)"
    made = [replace(leaf, recipient_sha256=keys[0])] * MAX_FOUND + [replace(leaf, recipient_sha256=keys[1])]
    with store.transaction():
        for number, each in enumerate(made):
            store.change(query, bytes([number]), each.to_bytes())
    assert stated_subjects(cluster.node, f"worker {'a' * 12}") == keys


def test_an_owners_name_does_not_pass_for_a_fingerprint():
    node = Mock(owners=Mock(all=lambda: {"a" * 64: Identity.generate().public}))
    assert stated_subjects(node, f"owner {'a' * 64}") == ()


# -- one document that is made from another ----------------------------------------------------------------------------


def test_a_replaced_list_of_members_brings_no_chip_back_into_the_inventory(scene):
    """The others give gpu-1 another chip. The board shows olga their inventory, but not their list of members."""
    for folder in ("broken", "new"):
        scene.join("worker", "gpu-1", folder=folder)
    hidden.agree(scene, regions=["eu"], workers={"gpu-1": scene.request("broken").words})
    declared = {"operators": scene.words(*hidden.OPERATORS), "owners": scene.words("alice", "mallory")}

    def planned(words):
        return {each.kind: each for each in scene.plan(regions=["eu"], workers={"gpu-1": words}, **declared)}

    assert planned(None) == {}
    made, signers = planned(scene.request("new").words), [hidden.key_of(scene, each) for each in ("per", "quinn")]
    inventory, members = (sign_bulletin(made[kind].content, signers) for kind in ("inventory", MEMBERS))
    scene.board.lie = lambda items: [*items, inventory]
    assert "fingerprint phrase" in refused(Reason.STATE, planned, None).message
    scene.board.lie = lambda items: [*items, inventory, members]
    assert planned(None) == {}


def plan_of(scene, **declared):
    people = {"operators": scene.words(*hidden.OPERATORS), "owners": scene.words("alice", "mallory")}
    return {each.kind: each for each in scene.plan(**people | declared)}


def signed_by_others(scene, document):
    return sign_bulletin(document.content, [hidden.key_of(scene, each) for each in ("per", "quinn")])


def test_nor_the_chip_of_a_machine_that_has_left_the_inventory(scene):
    for name in ("gpu-1", "gpu-2"):
        scene.join("worker", name)
    hidden.agree(scene, regions=["eu"], workers=scene.words("gpu-1", "gpu-2"))
    inventory = signed_by_others(scene, plan_of(scene, regions=["eu"], workers={"gpu-2": None})["inventory"])
    scene.board.lie = lambda items: [*items, inventory]
    both = {"gpu-1": None, "gpu-2": None}
    assert "fingerprint phrase" in refused(Reason.STATE, lambda: plan_of(scene, regions=["eu"], workers=both)).message


def test_a_withheld_request_takes_no_chip_out_of_the_inventory(scene):
    scene.join("worker", "gpu-1")
    request, gpu = scene.request("gpu-1"), {"hardware": {"nvidia-gpu": ["1234"]}}
    made = plan_of(scene, regions=["eu"], workers={"gpu-1": {"words": request.words, **gpu}})
    signed = [signed_by_others(scene, each) for each in made.values()]
    scene.board.lie = lambda items: [*(each for each in items if each != request.encode()), *signed]
    refused(Reason.NOT_FOUND, lambda: plan_of(scene, regions=["eu"], workers={"gpu-1": gpu}))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("role", "name"), [("custodian", "ch-1"), ("operator", "quinn")])
def test_a_list_of_members_exchanges_no_keys_in_the_roster(scene, role, name):
    """per lists a request of his own under another's name. The inbox asks olga for no words, and her file has none."""
    scene.join(role, name, folder="false")
    view = scene.inbox("per").view()
    last = view.base(MEMBERS).content
    body = {**last.body, f"{role} {name}": scene.request("false").digest}
    made = view.as_change(replace(last, version=last.version + 1, body=body))
    scene.inbox("per").add(sign_bulletin(made, [hidden.key_of(scene, "per")]))
    assert scene.inbox("olga").sign(made.digest).state == "complete"
    declared = {"operators": dict.fromkeys(hidden.OPERATORS), "custodians": dict.fromkeys(("ch-1", "de-1", "is-1"))}
    assert "roster" not in plan_of(scene, **declared)
    declared[f"{role}s"][name] = scene.request("false").words
    assert "roster" in plan_of(scene, **declared)


def test_nor_does_it_bring_a_removed_custodian_back(scene):
    """The board shows the roster without is-1, but not the list of members that was signed with it."""
    made = plan_of(scene, custodians=scene.words("ch-1", "de-1"))["roster"]
    roster = sign_roster(made.roster, [hidden.key_of(scene, each) for each in ("per", "quinn")])
    scene.board.lie = lambda items: [*items, roster]
    named = dict.fromkeys(("ch-1", "de-1", "is-1"))
    assert "fingerprint phrase" in refused(Reason.NOT_FOUND, lambda: plan_of(scene, custodians=named)).message


@pytest.mark.sampled(1)
@pytest.mark.parametrize("cluster_id", ["", "f" * 64], ids=["release 0.2", "another id"])
@pytest.mark.parametrize("how", ["renew", "revoke"])
def test_a_pilots_file_does_not_get_the_clusters_id_unnoticed(scene, how, cluster_id):
    roster, out = scene.inbox("olga").view().register.roster, scene.root / "next.json"
    made = Bulletin("demo", "revocations", 1, 1, 2, Cluster.body_revoking("a" * 64), cluster_id=cluster_id)
    (file := scene.root / "pilot.json").write_bytes(
        sign_bulletin(made, [hidden.key_of(scene, name) for name in ("per", "quinn")])
    )
    if how == "revoke":
        options = "--reason", "has left", "--offline", "--from", file, "--out", out
        said = scene.client("olga", "revoke", "owner", "b" * 64, *options)
    else:
        (pins := scene.root / "pins.json").write_bytes(operators_file(roster.operator_identities(), 2))
        options = "--operators", pins, "--cluster", "demo", "--operator-key", scene.root / "olga" / "olga.key.json"
        said = board.command(keyquorum.cli.build(), "bulletin", "renew", file, *options, "--out", out)
    assert out.exists() == (not cluster_id)
    assert cluster_id or "names no cluster id" in said


# -- the list on which `revoke` builds ---------------------------------------------------------------------------------


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_roster", ["pinned", "stored", "unknown"])
def test_the_first_revocation_of_a_new_cluster_takes_no_entry_from_a_pilot(scene, monkeypatch, first_roster):
    first, now = scene.board.register.roster, int(time.time())
    signers = [hidden.key_of(scene, each) for each in ("olga", "per")]
    alice = scene.request("alice").person[1].fingerprint
    pilots = sign_bulletin(Bulletin(first.cluster, "revocations", 1, 1, 2, Cluster.body_revoking(alice)), signers)
    roster = first if first_roster == "pinned" else successor_of(first)
    held = fetched(monkeypatch, roster, pilots, [first] if first_roster == "stored" else [])
    entry = Revocation("owner", "b" * 64, "has left", now)
    how = {"lift": False, "now": now, "expires_at": now + DAY, "signers": signers, "lineage": held.lineage}
    scene.enter(revocations.successor(held.document, first.cluster, entry, **how)[1])
    with scene.custodian("ch-1") as node:
        assert set(node.revocations.current().revoked) == {entry.name}


def test_one_operator_cannot_use_up_the_versions_with_a_file():
    def cosigned(version):
        made = Bulletin("demo", "revocations", version, 1, 2, Cluster.body_revoking())
        return bulletins.cosign(sign_bulletin(made, [Identity.generate()]), [Identity.generate()])

    cosigned(int(time.time() * 1000))  # a script can number its versions like this
    for version in (MAX_INTEGER, MAX_INTEGER - 1000):
        refused(Reason.BULLETIN, cosigned, version)
