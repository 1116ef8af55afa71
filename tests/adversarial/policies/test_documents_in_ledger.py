"""A custodian takes the operators' documents from the ledger, whatever the coordinator delays or brings along."""

from dataclasses import replace

import pytest

from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.revocations import lists as revocations
from keyquorum.admin.revocations.lists import successor
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin
from keyquorum_core.revocations import Revocation, Revocations
from keyquorum_custodian.decide.documents import DocumentSource
from tests.support import ceremonies
from tests.support.bed.direct_client import DirectConnection, profile_of
from tests.support.logs.continuations import leave_out_last_change
from tests.support.logs.documents import DAY, Cluster, cluster
from tests.support.scenes import changes, gate
from tests.support.scenes.transitions import withhold_decisions
from tests.support.vendor import bulletin, inventory_json, reference_json

__all__ = ["cluster"]
pytestmark = pytest.mark.slow


def test_a_policy_restricts_at_its_leaf_and_widens_once_decided(cluster):
    cluster.enter(first := cluster.policy("medical"))
    assert (cluster.ask("internal"), cluster.ask("medical")) == (None, Reason.POLICY)
    cluster.enter(cluster.policy("internal", after=first), decided=False)
    assert (cluster.ask("internal"), cluster.ask("medical"), cluster.ask("other")) == (Reason.POLICY,) * 2 + (None,)
    cluster.decide()
    assert (cluster.ask("internal"), cluster.ask("medical")) == (Reason.POLICY, None)


def test_a_change_that_waits_for_review_only_restricts_and_is_named(cluster):
    cluster.enter(first := cluster.policy("medical"))
    cluster.review.choose("review")
    cluster.enter(second := cluster.policy("internal", after=first))
    cluster.restart()
    assert cluster.held_back() == {peek_bulletin(second).digest}
    assert any("waits for `keyquorum-custodian review`" in each for each in cluster.node.warnings())
    cluster.decide()
    assert (cluster.ask("internal"), cluster.ask("medical")) == (Reason.POLICY, Reason.POLICY)
    ((document, lines),) = cluster.review.waiting()
    assert any(each.startswith("-") and "medical" in each for each in lines)
    cluster.review.approve(document)
    cluster.node.ledger_documents.update()
    assert (cluster.ask("medical"), cluster.held_back(), cluster.review.waiting()) == (None, set(), [])


def test_a_revocation_applies_at_its_leaf_and_its_lift_once_decided(cluster):
    owner = cluster.committee.owner.identity.public.fingerprint
    cluster.enter(first := cluster.change("revocations", cluster.body_revoking("a" * 64, owner)), decided=False)
    assert cluster.ask() is Reason.REVOKED
    cluster.decide()
    lifted = cluster.change("revocations", cluster.body_revoking("a" * 64, lifted=[owner]), after=first)
    cluster.enter(lifted, decided=False)
    assert cluster.ask() is Reason.REVOKED
    cluster.decide()
    assert cluster.ask() is None


STRICTER_HARDWARE = pytest.mark.parametrize(
    ("kind", "edit", "reason"),
    [
        ("reference-values", lambda body: body["sev-snp"].update(vmpl=[1]), None),
        ("inventory", lambda body: body["machines"][0]["hardware"].update({"sev-snp": ["02" * 64]}), None),
        ("inventory", lambda body: body["machines"][0].update(region="US"), Reason.APPROVAL),
    ],
    ids=["stricter evidence", "machine removed", "machine moved"],
)


@pytest.mark.quick
@pytest.mark.sampled(2)
@STRICTER_HARDWARE
def test_changes_of_hardware_restrict_before_their_review(cluster, kind, edit, reason):
    body = inventory_json() if kind == "inventory" else reference_json()
    cluster.review.choose("review")
    cluster.enter(same := cluster.change(kind, body))
    assert cluster.ask(worker=True) is None
    edit(body)
    cluster.enter(cluster.change(kind, body, after=same), decided=False)
    refusal = cluster.ask(worker=True)
    assert refusal is not None
    assert reason in (None, refusal)
    assert cluster.ask() is None


def keep_one_beside_another(cluster, lost, other):
    """Neither change is reviewed. A continuation leaves out the first, and the new log takes the second."""
    cluster.review.choose("review")
    withhold_decisions(cluster.committee)
    cluster.enter(lost)
    leave_out_last_change(cluster.committee)
    cluster.node = cluster.committee.nodes["ch-1"]
    cluster.enter(other)


def test_a_kept_policy_and_the_one_of_the_new_log_both_restrict(cluster):
    keep_one_beside_another(cluster, cluster.policy("medical"), cluster.policy("internal"))
    assert (cluster.ask("internal"), cluster.ask("medical"), cluster.ask("other")) == (Reason.POLICY,) * 2 + (None,)


@pytest.mark.sampled(1)
@STRICTER_HARDWARE
@pytest.mark.parametrize("stricter", ["neither", "kept", "entered"])
def test_kept_changes_of_hardware_and_those_of_the_new_log_both_restrict(cluster, kind, edit, reason, stricter):
    bodies = {each: inventory_json() if kind == "inventory" else reference_json() for each in ("kept", "entered")}
    if stricter in bodies:
        edit(bodies[stricter])
    keep_one_beside_another(cluster, *(cluster.change(kind, each) for each in bodies.values()))
    refusal = cluster.ask(worker=True)
    assert refusal is None if stricter == "neither" else refusal is not None and reason in (None, refusal)


@pytest.mark.quick
def test_a_rollback_that_names_an_old_predecessor_counts_neither_in_the_ledger_nor_as_a_file(cluster):
    cluster.enter(first := cluster.policy())
    cluster.enter(cluster.policy("medical", after=first))
    cluster.enter(rollback := cluster.policy(after=first))
    ceremonies.refused(Reason.ROLLBACK, cluster.node.bulletins.accept, rollback)
    assert cluster.ask("medical") is Reason.POLICY


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["inventory", "revocations"])
def test_documents_of_a_pilot_with_the_same_name_and_operators_are_refused(cluster, kind):
    cluster.enter(cluster.change("revocations", cluster.body_revoking("a" * 64)))
    body = inventory_json() if kind == "inventory" else cluster.body_revoking(lifted=["a" * 64])
    pilots, bulletins = cluster.change(kind, body, cluster_id="0" * 64), cluster.node.bulletins
    before = bulletins.digest(kind)
    ceremonies.refused(Reason.BULLETIN, bulletins.accept, pilots)
    cluster.review.file(kind).write_bytes(pilots)
    cluster.enter(pilots)
    ceremonies.refused(Reason.BULLETIN, bulletins.accept, pilots, DocumentSource.LEDGER)
    cluster.restart()
    assert cluster.node.bulletins.digest(kind) == before != ""


def test_only_the_custodians_own_operator_installs_a_document_without_an_id_and_is_warned(cluster):
    """Programs of release 0.2 write such files."""
    bulletins = cluster.node.bulletins
    first, second = (cluster.change("inventory", inventory_json(), cluster_id="") for _ in range(2))
    ceremonies.refused(Reason.BULLETIN, bulletins.accept, first, DocumentSource.LEDGER)
    assert not any("no cluster id" in each for each in bulletins.warnings())
    assert bulletins.accept(first).digest == peek_bulletin(first).digest
    assert any("inventory names no cluster id" in each for each in bulletins.warnings())
    ceremonies.refused(Reason.BULLETIN, bulletins.accept, second, DocumentSource.LEDGER)


@pytest.mark.parametrize("kind", ["reference-values", "revocations"])
def test_testimony_brings_no_document_without_an_id(cluster, kind):
    """It could be from a pilot cluster of release 0.2."""
    body = reference_json() if kind == "reference-values" else cluster.body_revoking(lifted=["a" * 64])
    pilots = cluster.signed(bulletin(kind, body, 7))
    ceremonies.refused(Reason.BULLETIN, cluster.node.bulletins.accept, pilots, DocumentSource.LEDGER)


def test_the_custodians_own_operator_installs_a_later_version_without_the_ledger(cluster):
    cluster.enter(first := cluster.policy("medical"))
    cluster.node.bulletins.accept(cluster.policy(after=first))
    cluster.node.ledger_documents.update()
    assert cluster.ask("medical") is None
    assert cluster.held_back() == {peek_bulletin(first).digest}


def test_the_ledger_does_not_change_the_policy_of_a_custodian_with_its_own_signers(cluster):
    folder = cluster.node.config.directory
    (folder / "own.json").write_bytes((folder / "operators.json").read_bytes())
    config = folder / "custodian.toml"
    config.write_text(config.read_text().replace('policy_signers = "operators.json"', 'policy_signers = "own.json"'))
    cluster.restart()
    cluster.enter(change := cluster.policy("internal"))
    assert (cluster.ask(), cluster.held_back()) == (None, {peek_bulletin(change).digest})


def test_a_bundle_for_other_custodians_is_neither_used_nor_held_back(cluster):
    cluster.enter(cluster.policy("internal", custodians=("is-1",)))
    assert (cluster.ask(), cluster.held_back()) == (None, set())


def test_a_change_with_a_later_beginning_restricts_at_once_and_is_not_called_in_force(cluster):
    cluster.enter(first := cluster.policy("medical"))
    cluster.enter(later := cluster.policy("internal", after=first, issued_at=int(cluster.clock()) + 60))
    assert (cluster.ask("internal"), cluster.ask("medical")) == (Reason.POLICY, Reason.POLICY)
    assert cluster.held_back() == {peek_bulletin(later).digest}
    cluster.clock.now += 60
    cluster.node.ledger_documents.update()
    assert (cluster.ask("medical"), cluster.held_back()) == (None, set())


@pytest.mark.quick
@pytest.mark.sampled(2)
@pytest.mark.parametrize("accept", ["automatic", "review"])
@pytest.mark.parametrize("decided", [True, False], ids=["decided", "undecided"])
def test_a_bundle_for_other_custodians_does_not_hide_the_one_before_it(cluster, accept, decided):
    cluster.review.choose(accept)
    cluster.committee.ledger.enter(own := cluster.policy("medical"))
    cluster.enter(cluster.policy(custodians=("is-1",), after=own), decided=decided)
    assert (cluster.ask("internal"), cluster.ask("medical")) == (None, Reason.POLICY)
    assert cluster.held_back() == ({peek_bulletin(own).digest} if decided and accept == "review" else set())


@pytest.mark.quick
@pytest.mark.parametrize("restart", [False, True])
def test_a_void_change_that_comes_with_testimony_lifts_no_revocation(cluster, restart):
    owner = cluster.committee.owner.identity.public.fingerprint
    cluster.enter(first := cluster.change("revocations", cluster.body_revoking("a" * 64)))
    cluster.enter(cluster.change("revocations", cluster.body_revoking("a" * 64, owner), after=first))
    void = cluster.change("revocations", cluster.body_revoking("a" * 64, lifted=[owner]), after=first)
    cluster.enter(void)
    cluster.node.bulletins.accept(void, DocumentSource.LEDGER, early=True)
    if restart:
        cluster.restart()
        cluster.decide()
    assert cluster.ask() is Reason.REVOKED


def test_a_void_change_that_comes_with_testimony_brings_back_no_machine(cluster):
    without = inventory_json()
    without["machines"][0]["hardware"].update({"sev-snp": ["02" * 64]})
    cluster.enter(first := cluster.change("inventory", inventory_json()))
    assert cluster.ask(worker=True) is None
    cluster.enter(cluster.change("inventory", without, after=first))
    cluster.node.bulletins.accept(
        cluster.change("inventory", inventory_json(), after=first), DocumentSource.LEDGER, early=True
    )
    assert cluster.ask(worker=True) is not None


def test_an_urgent_list_that_was_made_from_an_old_one_hides_no_entry_of_the_ledger(cluster):
    owner = cluster.committee.owner.identity.public.fingerprint
    cluster.enter(cluster.change("revocations", cluster.body_revoking("a" * 64, owner)), decided=False)
    cluster.node.bulletins.accept(cluster.change("revocations", cluster.body_revoking("a" * 64, "b" * 64)))
    assert {subject for _, subject in cluster.node.revocations.current().revoked} == {"a" * 64, "b" * 64, owner}


def test_a_lift_in_a_refused_list_does_not_undo_a_revocation_in_force():
    cluster_id, entry = "1" * 64, Revocation("owner", "b" * 64, "test", 2)
    in_force = Bulletin("demo", "revocations", 3, 1, DAY, Cluster.body_revoking("a" * 64), cluster_id=cluster_id)
    refused = replace(in_force, body=Cluster.body_revoking("c" * 64, lifted=["a" * 64]))
    how = {"lift": False, "now": 2, "expires_at": DAY, "signers": [Identity.generate()]}
    made, _ = successor(refused, "demo", entry, lineage=Lineage(cluster_id, in_force), **how)
    assert made.replaces == in_force.digest
    assert {subject for _, subject in Revocations.read(made).revoked} == {"a" * 64, "b" * 64, "c" * 64}


async def test_a_replaced_or_withheld_list_is_not_called_in_force(cluster, caplog):
    committee = cluster.committee
    first = cluster.change("revocations", cluster.body_revoking("a" * 64, "b" * 64))
    lift = cluster.change("revocations", cluster.body_revoking("a" * 64, lifted=["b" * 64]), after=first)
    committee.commit(first, lift)
    connection, profile = DirectConnection(committee), profile_of(committee)
    connection.shown_revocations = first
    with pytest.raises(gate.KeyquorumError, match="a later change has replaced it"):
        await revocations.hand_over(connection, profile, first)
    connection.names = []
    held = await revocations.fetch(connection, profile)
    assert "no quorum of custodians says" in caplog.text
    assert not held.is_confirmed


async def test_a_list_without_an_id_is_ignored(cluster, caplog):
    connection, profile = DirectConnection(cluster.committee), profile_of(cluster.committee)
    connection.shown_revocations = pilots = cluster.signed(bulletin("revocations", cluster.body_revoking("b" * 64), 7))
    assert (await revocations.fetch(connection, profile)).document is None
    assert "the revocations of another cluster" in caplog.text
    with pytest.raises(gate.KeyquorumError, match="has no cluster id"):
        await revocations.hand_over(connection, profile, pilots)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "case", ["an old lift", "a new lift", "a lift by hand", "an undecided lift", "a list between", "no earlier list"]
)
async def test_an_undecided_list_with_lifts_is_in_force_only_if_its_lifts_are(cluster, case):
    committee, (a, b, c) = cluster.committee, (each * 64 for each in "abc")

    def enter_undecided(content):
        if content not in committee.ledger.contents.values():
            committee.ledger.enter(content)
        for node in committee.nodes.values():
            node.witness.update(committee.ledger.update(node.witness.size))

    first = cluster.change("revocations", cluster.body_revoking(a, b))
    changes.enter(committee, first)
    last = cluster.change("revocations", cluster.body_revoking(a, lifted=[b]), after=first)
    enter_undecided(last)
    if case != "an undecided lift":
        changes.show(committee)
    connection, profile = DirectConnection(committee), profile_of(committee)
    connection.enter = enter_undecided
    connection.shown_revocations = last
    before = None if case == "no earlier list" else await revocations.fetch(connection, profile)
    body = cluster.body_revoking(c, lifted=[a, b]) if case == "a new lift" else cluster.body_revoking(a, c, lifted=[b])
    if case == "a lift by hand":  # it ends a revocation that only an admin has installed, once it is decided
        body = cluster.body_revoking(a, c, lifted=[b, "d" * 64])
    if case == "a list between":
        last = cluster.change("revocations", cluster.body_revoking(a, b), after=last)
        changes.enter(committee, last)
    held = await revocations.hand_over(connection, profile, cluster.change("revocations", body, after=last), before)
    assert held.is_confirmed == (case == "an old lift")
    is_applied = [
        node.revocations.current().revoked.keys() == held.revocations.revoked.keys()
        for node in committee.nodes.values()
    ]
    assert all(is_applied) == (case in ("an old lift", "a lift by hand", "no earlier list"))
