"""What the ledger has decided restricts a custodian, also before its admin has installed it."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.collateral.bundle import SIGNER
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.decide.collateral import committed_appointment
from keyquorum_custodian.release.revocations import CustodianRevocations
from tests.support.bed.clock import START
from tests.support.ceremonies import refused
from tests.support.logs.documents import cluster
from tests.support.scenes import gate
from tests.support.scenes.transitions import (
    approve,
    continue_log,
    successor,
    vouch,
    with_other_operators,
    withhold_decisions,
)
from tests.support.vendor import inventory_json

__all__ = ["cluster"]


def test_a_custodian_stops_when_a_decided_roster_expires_that_it_has_not_installed(cluster):
    cluster.enter(successor(cluster.committee, expires_at=START + 100))
    cluster.clock.now += 99
    cluster.node.gate.require_roster()
    cluster.clock.now += 1
    error = refused(Reason.EXPIRED, cluster.node.gate.require_roster)
    assert error.message == "the roster (version 2) has expired"


def test_a_document_ends_when_its_decided_successor_expires_unreviewed(cluster):
    cluster.review.choose("review")
    body = inventory_json()
    body["machines"][0]["name"] = "zrh-2"
    cluster.enter(cluster.change("inventory", body, expires_at=START + 100))
    cluster.clock.now += 99
    assert cluster.node.bulletins.find(INVENTORY).version == 1
    cluster.clock.now += 1
    error = refused(Reason.EXPIRED, cluster.node.bulletins.find, INVENTORY)
    assert error.message == "the ledger's inventory (version 2) expired"


@pytest.mark.parametrize(("how", "needed", "left"), [("replaced", 1, 0), ("too few", 2, 1)])
def test_a_document_needs_the_operators_of_a_decided_roster_that_is_not_installed(cluster, how, needed, left):
    cluster.enter(with_other_operators(cluster.committee, how))
    error = refused(Reason.SIGNATURE_MISSING, cluster.node.bulletins.find, INVENTORY)
    assert error.message == "too few operators of the ledger's roster have signed this custodian's inventory"
    assert (str(error.expected), str(error.actual)) == (str(needed), str(left))


def test_each_appointment_of_a_collateral_signer_counts_only_when_it_is_decided(cluster):
    last = None
    for _ in range(2):
        body = json.loads(PublicKeys("fetcher", "operator", Identity.generate().public, b"-").to_bytes())
        cluster.enter(last := cluster.change(SIGNER.name, body, after=last), decided=False)
        error = refused(Reason.LEDGER_UNWITNESSED, committed_appointment, cluster.node.sources.views())
        assert error.message == "the appointment of the collateral signer is not committed yet"
        cluster.decide()
        assert committed_appointment(cluster.node.sources.views()).digest == peek_bulletin(last).digest


@pytest.mark.parametrize("version", [5, 9])
def test_a_custodian_that_reads_two_changes_at_once_does_not_skip_the_one_that_the_others_keep(cluster, version):
    cluster.committee.ledger.enter(first := cluster.policy("internal", version=9))
    cluster.enter(second := cluster.policy(after=first, version=version))
    assert cluster.node.bulletins.digest("policy") != peek_bulletin(second).digest
    assert cluster.held_back() == {peek_bulletin(second).digest}
    assert cluster.ask() is Reason.POLICY


def test_the_first_release_in_a_new_log_obeys_a_revocation_that_the_log_has_lost(cluster):
    committee = cluster.committee
    before, alice = list(committee.ledger.contents), committee.owner.identity.public.fingerprint
    withhold_decisions(committee)
    cluster.enter(cluster.change("revocations", cluster.body_revoking("a" * 64, alice)))
    continue_log(committee, committee.ledger.checkpoint().checkpoint, before)
    envelope = gate.signed(committee)
    request = gate.ReleaseRequest(envelope, b"", committee.leaf(envelope, b"").to_bytes())
    request = replace(request, inclusion=committee.ledger.append(request.leaf))
    vouch(committee)
    gate.refused(committee.nodes["ch-1"], request, "ledger", Reason.LEDGER_UNWITNESSED)
    approve(committee.nodes["ch-1"], "continuation")
    gate.refused(committee.nodes["ch-1"], request, "revocation", Reason.REVOKED)


def test_a_request_is_refused_if_the_ledger_was_not_applied_before_its_first_check(cluster, monkeypatch):
    """A second attempt during the request can succeed. The checks before it could have missed a revocation."""
    request, full = cluster.committee.owner_request(), UnavailableError(Reason.STORAGE, "the disk is full")
    with monkeypatch.context() as patch:
        patch.setattr(cluster.node.reader, "apply_pending", Mock(side_effect=[full, None]))
        assert gate.refused(cluster.node, request, "ledger", Reason.STORAGE) is full
    assert cluster.node.gate.release(request).custodian == "ch-1"


def test_a_custodian_that_may_lack_revocations_vouches_for_no_signer(cluster):
    def require_known():
        raise RefusedError(Reason.STALE, "some revocations may be missing")

    node, alice = cluster.node, cluster.committee.owner.identity.public.fingerprint
    node.revocations.require_signer(alice)
    unsure = CustodianRevocations(node.sources, node.bulletins, node.leases, node.keystore, require_known)
    assert refused(Reason.STALE, unsure.require_signer, alice).message == "some revocations may be missing"
