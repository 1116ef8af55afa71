"""The operators' documents from before the upgrade are in no change. Their revocations still reach every custodian."""

from contextlib import suppress

import pytest

from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.migration.older_list import OlderList
from tests.support import ceremonies
from tests.support.ceremonies import refused
from tests.support.logs.continuations import continue_real_log, show_false_log
from tests.support.logs.documents import Cluster
from tests.support.migration.committees import migrate, older_committee
from tests.support.scenes import changes
from tests.support.scenes.restoring import back_up_without_changes, wreck_and_restore
from tests.support.scenes.transitions import approve, next_roster, vouch
from tests.support.vendor import bulletin

pytestmark = pytest.mark.slow


class MigratedCluster(Cluster):
    """Before the migration, ch-1 has accepted a list that revokes one owner."""

    def found(self, folder):
        self.old_revocations = self.body_revoking("a" * 64)
        return migrate(older_committee("three-revoked", folder, self.clock))


@pytest.fixture
def cluster(tmp_path):
    made = MigratedCluster(tmp_path)
    yield made
    made.committee.close()


def test_a_revocation_in_the_old_format_outlasts_a_change_that_omits_it(cluster):
    cluster.enter(change := cluster.change("revocations", cluster.body_revoking("b" * 64)))
    assert {subject for _, subject in cluster.node.revocations.current().revoked} == {"a" * 64, "b" * 64}
    assert cluster.held_back() == {peek_bulletin(change).digest}


def joined_later(cluster, name):
    """The check of a custodian that has read the same ledger, but has no memory of the time before it."""
    node = cluster.committee.nodes[name]
    return OlderList(node.changes, node.bulletins, node.keystore, node.restore_state, served_before=False).require_known


@pytest.mark.quick
def test_a_new_custodian_waits_until_it_knows_what_the_operators_revoked_before_the_upgrade(cluster):
    committee = cluster.committee

    def offers(name):
        return [content for each in committee.nodes[name].changes.offers for content in each()]

    changes.enter(committee, *offers("ch-1"), *offers("is-1"))
    ceremonies.refused(Reason.STALE, joined_later(cluster, "no-1"))  # ch-1 has a list
    changes.enter(committee, *offers("no-1"), names=["no-1"], cosigners=["is-1", "no-1"])
    ceremonies.refused(Reason.STALE, joined_later(cluster, "no-1"))
    changes.show(committee)
    joined_later(cluster, "no-1")()  # a quorum never got it, so that revocation was never complete


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_change", ["keeps the old entry", "omits it"])
def test_a_new_custodian_releases_once_a_quorum_has_accepted_the_revocations_as_a_change(cluster, first_change):
    committee, old = cluster.committee, cluster.signed(bulletin("revocations", cluster.old_revocations))
    for name in ("is-1", "no-1"):
        committee.nodes[name].bulletins.accept(old)
    next_roster(committee, add=("se-1", "SE"))
    vouch(committee)
    kept = ["a" * 64] if first_change == "keeps the old entry" else []
    changes.enter(committee, cluster.change("revocations", cluster.body_revoking(*kept, "b" * 64)))
    new = committee.nodes["se-1"]
    ceremonies.refused(Reason.STALE, new.revocations.current)
    offers = [content for node in committee.nodes.values() for each in node.changes.offers for content in each()]
    changes.enter(committee, *offers)
    if not kept:
        ceremonies.refused(Reason.STALE, new.revocations.current)
        complete = cluster.change("revocations", cluster.body_revoking("a" * 64, "b" * 64))
        new.bulletins.accept(complete)  # its own operator helps
    assert {subject for _, subject in new.revocations.current().revoked} == {"a" * 64, "b" * 64}


@pytest.mark.quick
def test_a_false_log_puts_no_withheld_document_in_force_at_a_restored_custodian(cluster, monkeypatch):
    """The ledger has no earlier reference values that could restrict beside the withheld ones."""
    c, before = cluster.committee, dict(cluster.committee.ledger.contents)
    body = peek_bulletin(cluster.node.bulletins.last_envelope(REFERENCE_VALUES)).body
    withheld = cluster.change(REFERENCE_VALUES.name, body)
    wreck_and_restore(c, "ch-1", back_up_without_changes(c, "ch-1"))
    real = show_false_log(c, before, [withheld])
    approve(node := c.nodes["ch-1"], "restore")
    with suppress(KeyquorumError):
        node.restoration.vouch(node.restoration.challenge()[0], [], [withheld])
    node = continue_real_log(c, real, monkeypatch)
    assert node.changes.index_of(peek_bulletin(withheld).digest) is None
    refused(Reason.LEDGER_UNWITNESSED, node.bulletins.get, REFERENCE_VALUES)
    c.ledger.enter(cluster.change(REFERENCE_VALUES.name, body))
    vouch(c)
    node.bulletins.get(REFERENCE_VALUES)
