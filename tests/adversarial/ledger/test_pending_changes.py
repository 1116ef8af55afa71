"""Undecided changes only restrict, and cost a custodian that catches up little."""

from dataclasses import replace

import pytest

from keyquorum_core.ceremony.plan import CeremonyKind
from keyquorum_core.errors import Reason
from keyquorum_core.revocations import REVOCATIONS
from tests.support.ceremonies import Rebuild, refused
from tests.support.keys.epochs import committee
from tests.support.logs.continuations import continue_with
from tests.support.logs.documents import cluster
from tests.support.rights.owners_changes import scene
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.transitions import (
    approve,
    continue_log,
    knowing_decided,
    next_roster,
    vouch,
    withhold_decisions,
)

__all__ = ["cluster", "committee", "scene"]
pytestmark = pytest.mark.slow

OLD = "a" * 64


def test_many_lifts_need_memory_for_each_entry_only_once(cluster):
    standing, lifted, change = [OLD, *(f"b{n:063x}" for n in range(49))], [], None
    for subject in (f"c{n:063x}" for n in range(10)):
        revoking = cluster.body_revoking(*standing, subject, lifted=lifted)
        lifted.append(subject)
        for body in (revoking, cluster.body_revoking(*standing, lifted=lifted)):
            cluster.enter(change := cluster.change("revocations", body, after=change), decided=False)
    assert len(cluster.node.revocations.current().revoked) == 60
    held = [each.value for each in cluster.node.bulletins.known(REVOCATIONS).upcoming]
    assert sum(len(each.revoked) + len(each.lifted) for each in held) <= 2 * 60
    cluster.decide()
    assert len(cluster.node.revocations.current().revoked) == 50


@pytest.mark.sampled(1)
@pytest.mark.parametrize("stops_at", ["the lift", "a later change"])
def test_a_half_read_continuation_ends_no_lease_for_a_lifted_entry(cluster, stops_at):
    committee = cluster.committee
    assert cluster.ask(worker=True) is None
    ((job,),) = cluster.node.keystore.select("SELECT job_id FROM leases")
    entry, body = {"target": "job", "subject": job, "reason": "test", "at": 1}, cluster.body_revoking(OLD)
    # No sweep runs between these two, so the lease is like one from after the lift.
    cluster.enter(first := cluster.change("revocations", body | {"revoked": [*body["revoked"], entry]}))
    cluster.enter(lift := cluster.change("revocations", body | {"lifted": [entry]}, after=first))
    cluster.enter(later := cluster.policy("medical"))

    def ended(node):
        node.revocations.current()
        list(node.revocations.sweep())
        return any(why for (why,) in node.keystore.select("SELECT revoked FROM leases"))

    assert not ended(cluster.node)
    contents = committee.ledger.contents
    read = list(contents)[: list(contents.values()).index(lift if stops_at == "the lift" else later)]
    continue_log(committee, committee.ledger.checkpoint().checkpoint, read, entered=False)
    vouch(committee, ["ch-1"])
    cluster.node = node = committee.nodes["ch-1"]
    assert node.reader.read > len(read)
    assert not ended(node)
    assert cluster.ask() in (Reason.LEDGER_ROLLBACK, Reason.LEDGER_UNWITNESSED, Reason.ROSTER)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("differs", ["digest", "members"])
def test_an_undecided_list_starts_no_grant_that_the_decided_one_refuses(scene, differs):
    committee, grant = scene.committee, scene.new_grant()
    value = scene.value(grant)
    other = {"digest": "1" * 64} if differs == "digest" else {"grants": (replace(value.grants[0], to="other"),)}
    enter(committee, owners_change(committee, scene.hospital.identity, replace(value, **other)))
    scene.refuses_grant(grant, "REVOKED" if differs == "digest" else "GRANT")
    committee.ledger.enter(scene.listing(grant))
    scene.refuses(scene.hidden(grant, committee.ledger, [scene.first, scene.second]), "LEDGER_UNWITNESSED")
    scene.serves(grant)


@pytest.mark.quick
def test_a_replacement_gets_seeds_only_when_its_roster_is_decided(committee):
    *previous_owners, target = committee.ids
    committee.close()
    committee.directory(target).rename(committee.folder / "lost")
    next_roster(committee, replace=target)
    vouch(committee)
    ceremony = Rebuild(committee, "key-1", 1, target, kind=CeremonyKind.REPLACE)
    for name in previous_owners:
        assert "not committed yet" in refused(Reason.LEDGER_UNWITNESSED, ceremony.propose_one, name).message
    for name in previous_owners:
        approve(committee.nodes[name], "lost-custodian")
    vouch(committee)
    assert knowing_decided(committee, committee.roster_envelope) >= set(previous_owners)
    for name in previous_owners:
        ceremony.propose_one(name)


def test_a_lost_policy_for_others_does_not_hide_the_lost_one_before_it(cluster):
    committee, before = cluster.committee, dict(cluster.committee.ledger.contents)
    withhold_decisions(committee)
    cluster.enter(own := cluster.policy("medical"))
    cluster.enter(cluster.policy(custodians=("is-1",), after=own))
    assert cluster.ask("medical") is Reason.POLICY
    continue_with(committee, before)
    cluster.node = committee.nodes["ch-1"]
    assert (cluster.ask(), cluster.ask("medical")) == (None, Reason.POLICY)
    cluster.clock.now += 60
    cluster.enter(cluster.policy())
    assert cluster.ask("medical") is None
