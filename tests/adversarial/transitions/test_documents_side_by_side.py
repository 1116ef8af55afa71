"""The operators' documents in force stand beside others: replaced ones, undecided ones, and those of a pilot."""

import asyncio
import time
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.operators import bulletins, revocations
from keyquorum.admin.operators.subjects import resolve
from keyquorum.cli.operators import revoke as command
from keyquorum.cluster.changes import Reading
from keyquorum_core.changes.agreement import Outcome, Stated, Statements
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.revocations import Revocation
from keyquorum_core.subjects import MAX_FOUND
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_protos.v1.coordinator_pb2 import RevocationsState
from tests.adversarial.ledger import test_documents_in_ledger as documents
from tests.adversarial.ledger import test_hidden_changes as hidden
from tests.adversarial.ledger.test_documents_in_ledger import DAY, Cluster
from tests.support.ceremonies import refused
from tests.support.policies import ALLOW_ALL
from tests.support.scenes import changes
from tests.support.vendor import inventory_json, reference_json

cluster, founded, scene = documents.cluster, hidden.founded, hidden.scene


# -- a policy and its lists --------------------------------------------------------------------------------------------


def reading(cluster, name, **members):
    text = f'@id("listed") forbid (principal, action == Action::"release", resource) when {{ context.{name}.owner }};'
    body = PolicyBundle.make("custodian", ("ch-1",), {"a.cedar": ALLOW_ALL + text}).body()
    return cluster.change("policy", body, **members)


def listing(cluster, name, *owners, **members):
    entries = [{"kind": "owner", "name": each, "classes": []} for each in owners]
    return cluster.change(f"{name}-list", {"entries": entries}, **members)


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


def test_a_policy_that_waits_stops_the_next_step_of_a_ceremony(cluster):
    step = "rotate", "main", 1, 0, ["olga"]
    cluster.node.policy.check_ceremony(*step)
    text = ALLOW_ALL + '@id("no") forbid (principal, action == Action::"rotate", resource);'
    body = PolicyBundle.make("custodian", ("ch-1",), {"a.cedar": text}).body()
    cluster.enter(cluster.change("policy", body), decided=False)
    refused(Reason.POLICY, cluster.node.policy.check_ceremony, *step)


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

    def run(target, text, asked=None, listed=()):
        question = Question("0" * 32, (), (), "", subject=f"{target} {text}")
        stated = Statements(committee.roster, question, changes.signed_statements(committee, question, asked), {})
        session = Mock(changes=lambda _: Mock(about_subject=AsyncMock(return_value=stated)))
        client = Mock(subjects=lambda *wanted: asyncio.run(resolve(session, *wanted)))
        monkeypatch.setattr(command.output, "client_of", lambda *_: nullcontext(client))
        wish = SimpleNamespace(target=target, subject=text, lift=False, offline=False, unknown=False)
        subjects = command._subjects(wish, committee, peek_bulletin(list_of(target, listed)), None, None)
        changes.enter(committee, revocation := list_of(target, subjects))
        digest = peek_bulletin(revocation).digest
        assert changes.ask(committee, changes=[digest]).confirmation(digest).outcome is Outcome.IN_FORCE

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


# -- the list on which `revoke` builds ---------------------------------------------------------------------------------


def fetched(monkeypatch, roster, envelope, earlier=(), mark=""):
    """The coordinator shows this list, and no statement about it. A quorum states the ``mark`` of an upgrade."""
    silence = Reading(Statements(roster, Question("0" * 32, (), (), ""), {}, {}), {})
    stated = Reading(Mock(newest=lambda _: Stated(mark, "")), {})
    custodians = Mock(ask=AsyncMock(return_value=silence), read=AsyncMock(return_value=stated))
    monkeypatch.setattr(revocations, "Changes", lambda *_: custodians)
    connection = Mock(unary=AsyncMock(return_value=RevocationsState(document=envelope)))
    profile = SimpleNamespace(roster=roster, cluster=roster.cluster, earlier={each.digest: each for each in earlier})
    return asyncio.run(revocations.fetch(connection, profile))


def successor_of(roster):
    return replace(roster, version=roster.version + 1, previous=roster.digest, first_roster=roster.cluster_id)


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
        assert set(node.withdrawn.current().revoked) == {entry.name}


@pytest.mark.parametrize("first_roster", ["pinned", "stored", "unknown"])
def test_the_first_revocation_of_an_upgraded_cluster_builds_on_its_older_list(cluster, monkeypatch, first_roster):
    first, old = cluster.roster, cluster.change("revocations", cluster.old_revocations, cluster_id="")
    roster = first if first_roster == "pinned" else successor_of(first)
    known = {"stored": {"earlier": [first]}, "unknown": {"mark": first.digest}}.get(first_roster, {})
    assert fetched(monkeypatch, roster, old, **known).revocations.find("owner", "a" * 64)


def test_one_operator_cannot_use_up_the_versions_with_a_file():
    def cosigned(version):
        made = Bulletin("demo", "revocations", version, 1, 2, Cluster.body_revoking())
        return bulletins.cosign(sign_bulletin(made, [Identity.generate()]), [Identity.generate()])

    cosigned(int(time.time() * 1000))  # a script can number its versions like this
    for version in (MAX_INTEGER, MAX_INTEGER - 1000):
        refused(Reason.BULLETIN, cosigned, version)
