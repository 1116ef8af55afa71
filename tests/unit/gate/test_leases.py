"""Tests leases at a custodian: a renewal must continue what was appraised. A failed one quarantines the worker (G5)."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.job import manifest
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.release.presentation import sign_presentation
from keyquorum_core.release.protocol import LeaseTerms, ReleaseEntry, open_share
from keyquorum_custodian.dry_runs import expiries as outlook
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.release.gate import ReleaseRequest
from keyquorum_custodian.release.quarantine import Quarantine, worker_subject
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import committee_with_key
from tests.support.custodian import Committee
from tests.support.vendor import (
    CREATED_AT,
    bulletin,
    development_chip,
    development_vendor,
    inventory_json,
    reference_json,
)

pytestmark = pytest.mark.slow

LEASE, REATTEST = 300, 120
CHIPS = (development_chip(), development_vendor().chip(now=CREATED_AT))
"""Of two machines that the inventory knows."""
MACHINES = {
    "machines": [
        inventory_json(CHIPS[0])["machines"][0],
        {**inventory_json(CHIPS[1])["machines"][0], "name": "zrh-2"},
    ]
}


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def committee(tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    built = committee_with_key(
        tmp_path, clock=clock, inventory=MACHINES, policy=KeyPolicy(lease_seconds=LEASE, reattest_seconds=REATTEST)
    )
    yield built
    built.close()


class Holder:
    """A worker with its keys, and the manifest of the job that it does."""

    def __init__(self, committee: Committee) -> None:
        self.committee = committee
        self.recipient, self.identity = RecipientKey.generate(), Identity.generate()
        self.envelope = manifest.sign_manifest(committee.manifest(), committee.owner.identity)

    def request(self, **evidence: Any) -> ReleaseRequest:
        evidence.setdefault("chip", CHIPS[0])
        document = self.committee.evidence(self.recipient, self.identity, **evidence)
        return self.committee.worker_request(document, self.envelope, self.identity)

    def refused(
        self, node: CustodianNode, reason: Reason, request: ReleaseRequest | None = None, **evidence: Any
    ) -> KeyquorumError:
        with pytest.raises(KeyquorumError) as caught:
            node.gate.release(request or self.request(**evidence))
        assert (caught.value.reason, caught.value.details["check"]) == (reason, "recipient")
        return caught.value


@pytest.fixture
def holder(committee: Committee) -> Holder:
    return Holder(committee)


@pytest.fixture
def node(committee: Committee) -> CustodianNode:
    return committee.nodes["ch-1"]


@pytest.mark.quick
def test_g5_a_share_carries_the_lease_of_the_key_s_policy(
    committee: Committee, holder: Holder, node: CustodianNode
) -> None:
    request = holder.request()
    leaf = ReleaseEntry.parse(request.leaf)
    share = open_share(node.gate.release(request), holder.recipient, leaf.hash(), committee.quorum)
    assert share.lease == LeaseTerms(LEASE, REATTEST)
    (lease,) = node.leases.all(START)
    assert (lease.job_id, lease.recipient_sha256, lease.until) == (leaf.job_id, leaf.recipient_sha256, START + LEASE)
    assert node.leases.all(START + LEASE) == ()


def test_a_renewal_on_new_evidence_for_the_same_keys_makes_the_lease_longer(
    holder: Holder, node: CustodianNode, clock: Clock
) -> None:
    for _ in range(4):
        node.gate.release(holder.request())
        clock.now += 100
    (lease,) = node.leases.all(int(clock.now))
    assert (lease.granted_at, lease.renewals, lease.until) == (START, 3, START + 300 + LEASE)
    assert node.quarantine.entries() == ()


def test_leases_survive_a_restart_and_what_must_be_continued_with_them(
    committee: Committee, holder: Holder, node: CustodianNode
) -> None:
    node.gate.release(holder.request())
    committee.nodes.pop("ch-1").close()
    node = committee.open("ch-1")
    holder.refused(node, Reason.PROVENANCE, chip=CHIPS[1])


def test_old_evidence_does_not_extend_the_recorded_lease(
    committee: Committee, holder: Holder, node: CustodianNode, clock: Clock
) -> None:
    first = holder.request()
    node.gate.release(first)
    clock.now += 100
    node.gate.release(committee.worker_request(first.evidence, holder.envelope))
    (lease,) = node.leases.all(int(clock.now))
    assert lease.until == START + 60 + LEASE


def test_replayed_evidence_renews_nothing(
    committee: Committee, holder: Holder, node: CustodianNode, clock: Clock
) -> None:
    first = holder.request()
    node.gate.release(first)
    clock.now += 60
    node.gate.release(committee.worker_request(first.evidence, holder.envelope))  # an answer may have got lost
    (lease,) = node.leases.all(int(clock.now))
    assert lease.until <= START + 60 + LEASE
    clock.now += REATTEST + 30
    again = committee.worker_request(first.evidence, holder.envelope)
    assert "too old to renew" in holder.refused(node, Reason.STALE, again).message
    assert node.quarantine.entries() == ()  # it proves nothing against the worker: anybody could have kept it


@pytest.mark.quick
def test_evidence_older_than_what_the_lease_was_renewed_on_renews_nothing(
    committee: Committee, holder: Holder, node: CustodianNode, clock: Clock
) -> None:
    """The coordinator keeps evidence back, and shows it after the evidence that came later."""
    node.gate.release(holder.request())
    clock.now += 30
    kept = holder.request()
    node.gate.release(kept)
    clock.now += 60
    node.gate.release(holder.request())
    again = committee.worker_request(kept.evidence, holder.envelope)
    holder.refused(node, Reason.STALE, again)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("reason", "change"),
    [
        (Reason.DEBUG_ENABLED, {"policy": 0x30000 | 1 << 19}),
        (Reason.MEASUREMENT, {"measurement": b"\x66" * 48}),
        (Reason.PROVENANCE, {"chip": CHIPS[1]}),
    ],
)
def test_a_failed_renewal_quarantines_the_worker_at_every_custodian(
    committee: Committee, holder: Holder, clock: Clock, reason: Reason, change: dict[str, Any]
) -> None:
    first, other = holder.request(), Holder(committee)
    for node in committee.nodes.values():
        node.gate.release(first)
        node.gate.release(other.request())
    clock.now += 100
    bad, good = holder.request(**change), holder.request()
    for node in committee.nodes.values():
        error = holder.refused(node, reason, bad)
        assert error.details["quarantine"] == "1"
        (entry,) = node.quarantine.entries()
        assert entry.reason == reason
        assert worker_subject(ReleaseEntry.parse(first.leaf).recipient_sha256) in entry.subjects
        assert f"sev-snp:{CHIPS[0].chip_id.hex()}" in entry.subjects
        assert node.quarantine.evidence(entry.number) == bad.evidence
        assert any("QUARANTINED" in warning for warning in node.warnings())
        # Good evidence does not help any more, not of this worker, nor of another on the same hardware.
        holder.refused(node, Reason.QUARANTINED, good)
        other.refused(node, Reason.QUARANTINED)
        list(node.leases.sweep())
        other.refused(node, Reason.LEASE)
        Holder(committee).refused(node, Reason.QUARANTINED)
        assert node.leases.count(int(clock.now)) == 0


@pytest.mark.parametrize("at", [0x90, 0x2A0])
def test_evidence_that_no_hardware_signed_blames_nobody(
    holder: Holder, node: CustodianNode, clock: Clock, at: int
) -> None:
    """Somebody in between changes the measurement, or the signature, to have the worker shut out."""
    node.gate.release(holder.request())
    clock.now += 100
    document = EvidenceDocument.parse(holder.request().evidence)
    (item,) = document.items
    spoilt = item.evidence[:at] + bytes([item.evidence[at] ^ 1]) + item.evidence[at + 1 :]
    forged = dataclasses.replace(document, items=(dataclasses.replace(item, evidence=spoilt),)).to_bytes()
    holder.refused(node, Reason.SIGNATURE, holder.committee.worker_request(forged, holder.envelope))
    assert node.quarantine.entries() == ()
    node.gate.release(holder.request())


def test_a_worker_whose_own_evidence_comes_late_is_not_quarantined(
    holder: Holder, node: CustodianNode, clock: Clock
) -> None:
    """The coordinator delays evidence that the worker has signed for, to have the worker shut out."""
    node.gate.release(holder.request())
    clock.now += 30
    delayed = holder.request().evidence
    clock.now += LEASE - 60
    holder.refused(node, Reason.STALE, holder.committee.worker_request(delayed, holder.envelope, holder.identity))
    assert node.quarantine.entries() == ()
    node.gate.release(holder.request())


@pytest.mark.quick
@pytest.mark.parametrize("signer", ["nobody", "the other machine", "the worker, for other evidence", "for another job"])
def test_g5_genuine_evidence_in_a_worker_s_name_that_it_did_not_hand_in_blames_nobody(
    holder: Holder, node: CustodianNode, clock: Clock, signer: str
) -> None:
    """The coordinator has hardware of its own bind its evidence to the worker's keys, which are public."""
    node.gate.release(holder.request())
    clock.now += 100
    framed = holder.request(policy=0x30000 | 1 << 19, chip=CHIPS[1])
    leaf = ReleaseEntry.parse(framed.leaf)
    presentation = {
        "nobody": b"",
        "the other machine": sign_presentation(Identity.generate(), leaf.job_id, leaf.evidence_sha256),
        "the worker, for other evidence": sign_presentation(holder.identity, leaf.job_id, "0" * 64),
        "for another job": sign_presentation(holder.identity, "a" * 26, leaf.evidence_sha256),
    }[signer]
    error = holder.refused(node, Reason.DEBUG_ENABLED, dataclasses.replace(framed, presentation=presentation))
    assert error.details["presentation"] in (Reason.MALFORMED, Reason.SIGNATURE, Reason.WRONG_JOB)
    assert "quarantine" not in error.details
    assert node.quarantine.entries() == ()
    node.gate.release(holder.request())
    # The same evidence, handed in by the worker itself, is what shuts it out.
    assert holder.refused(node, Reason.DEBUG_ENABLED, framed).details["quarantine"] == "1"


def test_a_worker_without_a_lease_is_refused_and_not_quarantined(holder: Holder, node: CustodianNode) -> None:
    holder.refused(node, Reason.MEASUREMENT, measurement=b"\x66" * 48)
    assert node.quarantine.entries() == ()
    node.gate.release(holder.request())


@pytest.mark.quick
def test_quarantine_survives_a_restart_and_ends_with_an_operator_s_reason(
    committee: Committee, holder: Holder, node: CustodianNode, clock: Clock
) -> None:
    node.gate.release(holder.request())
    clock.now += 100
    holder.refused(node, Reason.MEASUREMENT, measurement=b"\x66" * 48)
    committee.nodes.pop("ch-1").close()
    node = committee.open("ch-1")
    assert node.quarantine.in_force == 1
    holder.refused(node, Reason.QUARANTINED)
    for number, why, reason in ((1, " ", Reason.MALFORMED), (2, "looked at it", Reason.NOT_FOUND)):
        with pytest.raises(KeyquorumError) as caught:
            node.quarantine.lift(number, why, int(clock.now))
        assert caught.value.reason is reason
    node.quarantine.lift(1, "the image was rolled out late", int(clock.now))
    (entry,) = node.quarantine.entries()
    assert (entry.why, entry.lifted_at) == ("the image was rolled out late", int(clock.now))
    assert node.quarantine.evidence(1)
    holder.refused(node, Reason.LEASE)  # its old lease stays revoked
    node.gate.release(Holder(committee).request())


@pytest.mark.quick
def test_the_quarantine_holds_in_memory_when_the_disk_is_full(
    holder: Holder, node: CustodianNode, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.gate.release(holder.request())
    clock.now += 100
    bad, good = holder.request(measurement=b"\x66" * 48), holder.request()

    def full(_: object) -> None:
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(type(node.keystore), "_commit", full)
        holder.refused(node, Reason.STORAGE, bad)
    holder.refused(node, Reason.QUARANTINED, good)
    assert node.quarantine.entries() == ()


def test_revoking_a_job_s_leases_leaves_others(committee: Committee, holder: Holder, node: CustodianNode) -> None:
    other = Holder(committee)
    for each in (holder, other):
        node.gate.release(each.request())
    job = manifest.job_id(manifest.open_manifest(holder.envelope, committee.owner.identity.public)[1])
    node.leases.end([("job", job)], Reason.REVOKED)
    list(node.leases.sweep())
    assert [lease.job_id for lease in node.leases.all(START) if lease.revoked] == [job]
    holder.refused(node, Reason.LEASE)
    node.gate.release(other.request())


def test_leases_are_counted_without_reading_them_again(
    committee: Committee, holder: Holder, node: CustodianNode, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert node.leases.count(START) == 0
    other = Holder(committee)
    for each in (holder, other):
        node.gate.release(each.request())
    clock.now += 100
    node.gate.release(other.request())
    monkeypatch.setattr(type(node.keystore), "select", None)
    assert node.leases.count(START) == 2
    assert node.leases.count(START + LEASE - 1) == 2
    assert node.leases.count(START + LEASE) == 1
    assert node.leases.count(START + LEASE + 100) == 0


@pytest.mark.quick
def test_evidence_that_is_not_kept_cannot_be_read(node: CustodianNode) -> None:
    quarantine = Quarantine(node.keystore)
    entry = quarantine.put(reason=Reason.REVOKED, message="by the operators", now=START, workers=["11" * 32])
    assert entry.evidence_sha256 == ""
    with pytest.raises(StateError) as caught:
        quarantine.evidence(entry.number)
    assert caught.value.reason is Reason.NOT_FOUND


def accept_reference(committee, node, edit):
    body = reference_json()
    edit(body["sev-snp"]["images"][0])
    node.bulletins.accept(sign_bulletin(bulletin("reference-values", body, version=2), [committee.operator.identity]))


@pytest.mark.quick
@pytest.mark.parametrize("end", ["a grace period ends", "operators drop the image"])
def test_a_planned_end_refuses_the_renewal_and_quarantines_nothing(committee, holder, node, clock, end):
    if end == "a grace period ends":
        accept_reference(committee, node, lambda image: image.update(until=START + 30))
        assert node.gate.release(holder.request())
        assert [each.at for each in outlook.ends(node) if each.kind == "grace"] == [START + 31]
        assert any("grace period of sev-snp images" in each for each in node.warnings())
    else:
        assert node.gate.release(holder.request())
        accept_reference(committee, node, lambda image: image.update(measurement="ab" * 48))
    clock.now += 70
    holder.refused(node, Reason.MEASUREMENT)
    assert node.quarantine.in_force == 0


@pytest.mark.quick
def test_a_custodian_says_what_its_gate_would_say_after_its_documents_end(holder, node, clock):
    assert (outlook.obstacle(node), outlook.obstacle_for_workers(node)) == ("", "")
    clock.now = max(each.at for each in outlook.ends(node))
    assert "EXPIRED" in outlook.obstacle(node)
    assert "EXPIRED" in outlook.obstacle_for_workers(node)
    with pytest.raises(KeyquorumError) as caught:
        node.gate.release(holder.request())
    assert caught.value.message in outlook.obstacle(node)


def test_only_a_renewal_that_is_due_is_free_of_the_quota(tmp_path: Path, clock: Clock) -> None:
    committee = committee_with_key(
        tmp_path,
        clock=clock,
        inventory=MACHINES,
        quota=2,
        policy=KeyPolicy(lease_seconds=LEASE, reattest_seconds=REATTEST),
    )
    first, second = Holder(committee), Holder(committee)

    def outcome(request: ReleaseRequest) -> Reason | None:
        (found,) = committee.nodes["ch-1"].gate.release_together([request])
        return found.reason if isinstance(found, KeyquorumError) else None

    for _ in range(4):
        assert outcome(first.request()) is None
        clock.now += REATTEST * 3 // 4
    committee.nodes.pop("ch-1").close()
    committee.open("ch-1")
    assert outcome(second.request()) is None, "a restart does not count them either"
    renewal = first.request()
    assert outcome(renewal) is None, "the quota is used up, and running jobs go on"
    assert outcome(Holder(committee).request()) is Reason.QUOTA, "a new job"
    clock.now += REATTEST // 2 - 1
    assert outcome(first.request()) is Reason.QUOTA, "too early"
    clock.now += 1
    assert outcome(committee.worker_request(renewal.evidence, first.envelope, first.identity)) is Reason.QUOTA
    assert outcome(first.request()) is None
    clock.now += LEASE
    assert outcome(first.request()) is Reason.QUOTA, "the lease has ended"
    committee.close()


def test_evidence_that_was_saved_up_gives_no_series_of_free_renewals(tmp_path: Path, clock: Clock) -> None:
    committee = committee_with_key(
        tmp_path, clock=clock, inventory=MACHINES, quota=1, policy=KeyPolicy(lease_seconds=1800, reattest_seconds=600)
    )
    holder, saved = Holder(committee), []

    def is_released(evidence: bytes) -> bool:
        request = committee.worker_request(evidence, holder.envelope, holder.identity)
        return not isinstance(committee.nodes["ch-1"].gate.release_together([request])[0], KeyquorumError)

    assert is_released(holder.request().evidence)
    for _ in range(8):
        clock.now += 30
        saved.append(holder.request().evidence)
        assert not is_released(saved[-1]), "too early, but the custodian keeps its appraisal"
    clock.now = START + 599
    assert sum(map(is_released, saved)) == 1
    committee.close()
