"""The tables of attacks say from when a change holds, and at which custodians."""

from dataclasses import replace

import pytest

from keyquorum.cluster.change_outcomes import in_words
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import MAX_ROSTER, peek_roster, sign_roster
from tests.support.ceremonies import Make, refused
from tests.support.custodian import save_keys
from tests.support.keys import epochs as keys
from tests.support.keys.epochs import committee
from tests.support.logs.documents import cluster
from tests.support.scenes import lost_operators
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transitions import next_roster
from tests.support.vendor import inventory_json, reference_json

__all__ = ["cluster", "committee"]
pytestmark = pytest.mark.slow


def test_no_date_is_promised_for_a_custodian_with_its_own_policy_signers(cluster):
    folder = cluster.node.config.directory
    (folder / "own.json").write_bytes((folder / "operators.json").read_bytes())
    config = folder / "custodian.toml"
    config.write_text(config.read_text().replace('policy_signers = "operators.json"', 'policy_signers = "own.json"'))
    cluster.restart()
    cluster.committee.open_all()
    enter(cluster.committee, change := cluster.policy("internal"))
    digest = peek_bulletin(change).digest
    told = ask(cluster.committee, changes=[digest]).confirmation(digest)
    cluster.clock.now = told.everywhere_by + 1
    cluster.decide()
    assert cluster.ask("internal") is None
    assert "everywhere by" not in in_words(told)


def test_a_custodian_that_never_sees_an_operators_change_stops(cluster):
    committee = cluster.committee
    hidden = committee.ledger.fork(committee.ledger.size)
    enter(committee, cluster.policy("internal"), names=["is-1", "no-1"], cosigners=["is-1", "no-1"])
    committee.ledger = hidden
    assert cluster.ask("internal") is None
    cluster.clock.now += cluster.node.config.max_decision_age + 1
    assert cluster.ask("internal") is Reason.LEDGER_UNWITNESSED


@pytest.mark.parametrize("kind", ["reference-values", "inventory"])
def test_only_the_cluster_id_keeps_a_pilots_hardware_out(cluster, kind):
    body = inventory_json() if kind == "inventory" else reference_json()
    pilot = replace(cluster.roster, issued_at=cluster.roster.issued_at - 1)
    before = cluster.node.bulletins.digest(kind)
    cluster.enter(cluster.change(kind, body, cluster_id=pilot.cluster_id))
    assert (cluster.node.bulletins.digest(kind), cluster.held_back()) == (before, set())
    cluster.enter(own := cluster.change(kind, body))
    assert cluster.node.bulletins.digest(kind) == peek_bulletin(own).digest


def test_replaced_keys_install_no_operators_in_a_successor_of_the_present_roster(committee):
    def identities():
        return [node.keystore.identity() for node in committee.nodes.values()]

    stolen = identities()
    committee.close()
    committee.directory("no-1").rename(committee.folder / "lost")
    next_roster(committee, replace="no-1")
    proposed = lost_operators.next_roster(committee, save_keys(committee.folder, "per", "operator"))
    for signers, expected in ((stolen, committee.roster), (identities(), peek_roster(proposed))):
        enter(committee, merge([proposed, sign_roster(peek_roster(proposed), signers)], "roster", 2 * MAX_ROSTER))
        assert committee.nodes["ch-1"].changes.roster == expected


def test_a_shorter_retention_erases_no_earlier_epoch_without_the_admins(committee):
    enter(committee, Make.rotate(committee, "key-1", policy=KeyPolicy(retain_seconds=0)).confirm().certificate)
    committee.clock.now += 3 * 3600
    refused(Reason.STATE, keys.by_policy(committee).propose)
