"""Tests revocations: valid documents, which may follow which, and that a custodian enforces them by itself (G2, G5)."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job import manifest
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import RELEASE
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.revocations import REVOCATIONS, TARGETS, Revocations
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.release.gate import ReleaseRequest
from tests.support.bed.clock import START, Clock
from tests.support.bed.committee import committee_with_key, found_committee
from tests.support.custodian import Committee
from tests.support.vendor import MEASUREMENT, bulletin, development_chip

SPEC = Path(__file__).parents[3] / "docs/spec/vectors/revocations.json"
VECTORS: list[dict[str, Any]] = json.loads(SPEC.read_text())["vectors"]
HARDWARE = f"sev-snp:{development_chip().chip_id.hex()}"


def entry(target: str, subject: str, reason: str = "stolen") -> dict[str, object]:
    return {"target": target, "subject": subject, "reason": reason, "at": START}


def body(*revoked: dict[str, object], lifted: tuple[dict[str, object], ...] = ()) -> dict[str, object]:
    return {"revoked": list(revoked), "lifted": list(lifted)}


@pytest.mark.parametrize("vector", VECTORS, ids=lambda v: v["name"])
def test_vector(vector: dict[str, Any]) -> None:
    def act() -> Revocations:
        document = Revocations.read(bulletin("revocations", vector["body"], 2))
        if "previous" in vector:
            REVOCATIONS.follows(Revocations.read(bulletin("revocations", vector["previous"], 1)), document)
        return document

    if vector["expect"] == "ok":
        document = act()
        listed = {(each["target"], each["subject"]) for each in vector["body"]["revoked"]}
        assert set(document.revoked) == listed
    else:
        with pytest.raises(KeyquorumError) as caught:
            act()
        assert caught.value.reason == vector["expect"]


@pytest.mark.slow
@given(st.sets(st.text("abcdefghij234567", min_size=26, max_size=26), max_size=8), st.data())
def test_nothing_revoked_is_ever_lost_along_a_chain_of_versions(jobs: set[str], data: st.DataObject) -> None:
    previous = Revocations.read(bulletin("revocations", body(*(entry("job", each) for each in sorted(jobs))), 1))
    kept = data.draw(st.sets(st.sampled_from(sorted(jobs)))) if jobs else set()
    lifted = data.draw(st.sets(st.sampled_from(sorted(jobs - kept)))) if jobs - kept else set()
    following = Revocations.read(
        bulletin(
            "revocations",
            body(*(entry("job", each) for each in kept), lifted=tuple(entry("job", each) for each in lifted)),
            2,
        )
    )
    if kept | lifted == jobs:
        REVOCATIONS.follows(previous, following)
    else:
        with pytest.raises(RefusedError) as caught:
            REVOCATIONS.follows(previous, following)
        assert caught.value.reason is Reason.ROLLBACK


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def committee(tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    built = committee_with_key(tmp_path, clock=clock)
    yield built
    built.close()


@pytest.fixture
def node(committee: Committee) -> CustodianNode:
    return committee.nodes["ch-1"]


class Worker:
    """With its keys and a job, asking ``ch-1`` for it."""

    def __init__(self, committee: Committee) -> None:
        self.committee = committee
        self.recipient, self.identity = RecipientKey.generate(), Identity.generate()
        self.envelope = manifest.sign_manifest(committee.manifest(), committee.owner.identity)

    def request(self) -> ReleaseRequest:
        return self.committee.worker_request(self.committee.evidence(self.recipient, self.identity), self.envelope)


@pytest.fixture
def worker(committee: Committee) -> Worker:
    return Worker(committee)


def put(committee: Committee, version: int, document: dict[str, object], *, lifetime: int = 10**9) -> None:
    """Put the document into the folder of ``ch-1``, like its admin would. No coordinator is involved."""
    made = dataclasses.replace(bulletin("revocations", document, version), expires_at=START + lifetime)
    target = committee.directory("ch-1") / "bulletins" / "revocations.json"
    partial = target.with_suffix(".partial")
    partial.write_bytes(sign_bulletin(made, [committee.operator.identity]))
    partial.replace(target)


def refused(node: CustodianNode, request: ReleaseRequest, check: str) -> KeyquorumError:
    with pytest.raises(KeyquorumError) as caught:
        node.gate.release(request)
    assert caught.value.details["check"] == check
    return caught.value


def subject_of(target: str, committee: Committee, node: CustodianNode, leaf: ReleaseEntry) -> str:
    return {
        "job": leaf.job_id,
        "owner": committee.owner.identity.public.fingerprint,
        "worker": leaf.recipient_sha256,
        "hardware": HARDWARE,
        "measurement": f"sev-snp:{MEASUREMENT.hex()}",
        "policy": node.bulletins.digest("policy"),
        "roster": committee.roster.digest,
    }[target]


@pytest.mark.parametrize(
    ("target", "check"),
    [
        ("job", "revocation"),
        ("owner", "revocation"),
        ("roster", "revocation"),
        ("worker", "recipient"),
        ("hardware", "recipient"),
        ("measurement", "recipient"),
        ("policy", "policy"),
    ],
)
def test_what_the_operators_revoked_gets_nothing_from_the_next_request_on_until_it_is_lifted(
    committee: Committee, node: CustodianNode, worker: Worker, target: str, check: str
) -> None:
    request = worker.request()
    node.gate.release(request)
    subject = subject_of(target, committee, node, ReleaseEntry.parse(request.leaf))
    put(committee, 1, body(entry(target, subject, "seen elsewhere")))
    error = refused(node, worker.request(), check)
    if error.reason is not Reason.LEASE:  # the lease that it had was ended first
        assert (error.reason, error.details["revocations_version"]) == (Reason.REVOKED, "1")
        assert subject in error.actual
        assert "seen elsewhere" in error.message
    else:
        assert error.actual == Reason.REVOKED
    other = Worker(committee)  # a worker that never asked gets the same answer, without a lease first
    if target not in ("job", "worker"):
        assert refused(node, other.request(), check).reason is Reason.REVOKED
    put(committee, 2, body(lifted=(entry(target, subject, "a mistake"),)))
    node.gate.release(other.request())


@pytest.mark.parametrize("target", ["job", "worker", "hardware", "measurement"])
def test_leases_of_what_was_revoked_end_without_a_request_and_for_good(
    committee: Committee, node: CustodianNode, worker: Worker, target: str
) -> None:
    request = worker.request()
    node.gate.release(request)
    assert node.leases.count(START) == 1
    revoked = entry(target, subject_of(target, committee, node, ReleaseEntry.parse(request.leaf)))
    put(committee, 1, body(revoked))
    node.revocations.current()
    put(committee, 2, body(lifted=(revoked,)))  # before the stored leases were looked at
    node.revocations.current()
    for _ in node.revocations.sweep():
        pass
    (lease,) = node.leases.all(START)
    assert lease.revoked == Reason.REVOKED
    assert node.leases.count(START) == 0
    assert refused(node, worker.request(), "recipient").reason is Reason.LEASE


def test_what_a_worker_showed_before_counts_before_its_lease_is_ended(
    committee: Committee, node: CustodianNode, worker: Worker
) -> None:
    """It moves to another image, which is not revoked, to keep the key."""
    node.gate.release(worker.request())
    put(committee, 1, body(entry("measurement", f"sev-snp:{MEASUREMENT.hex()}")))
    evidence = committee.evidence(worker.recipient, worker.identity, measurement=b"\x66" * 48)
    error = refused(node, committee.worker_request(evidence, worker.envelope), "recipient")
    assert error.reason is Reason.REVOKED


@pytest.mark.slow
async def test_a_large_document_is_verified_beside_the_releases(committee: Committee, node: CustodianNode) -> None:
    revoked = [entry("worker", f"{number:064x}") for number in range(1000)]
    document = sign_bulletin(bulletin("revocations", body(*revoked)), [committee.operator.identity])
    released = []

    async def work(function: Any, /, *arguments: Any, **named: Any) -> Any:
        released.append(node.gate.release(committee.owner_request()))
        return function(*arguments, **named)

    _, changed = await node.revocations.accept(document, work)
    assert len(changed) == len(revoked)
    assert released
    put(committee, 2, body(*revoked, entry("owner", committee.owner.identity.public.fingerprint)))
    node.gate.release(committee.owner_request())  # no release reads a large file
    await node.bulletins.refresh(work)
    assert refused(node, committee.owner_request(), "revocation").reason is Reason.REVOKED


def test_an_owner_gets_nothing_either(committee: Committee, node: CustodianNode) -> None:
    put(committee, 1, body(entry("owner", committee.owner.identity.public.fingerprint)))
    assert refused(node, committee.owner_request(), "revocation").reason is Reason.REVOKED


def test_what_a_later_version_leaves_out_stays_revoked(
    committee: Committee, node: CustodianNode, worker: Worker
) -> None:
    put(committee, 1, body(entry("hardware", HARDWARE)))
    refused(node, worker.request(), "recipient")
    put(committee, 2, body())
    assert refused(node, worker.request(), "recipient").reason is Reason.REVOKED
    assert any("ROLLBACK" in warning for warning in node.warnings())


@pytest.mark.slow
def test_a_removed_file_and_a_restart_leave_it_revoked(
    committee: Committee, node: CustodianNode, worker: Worker
) -> None:
    put(committee, 1, body(entry("hardware", HARDWARE)))
    refused(node, worker.request(), "recipient")
    (committee.directory("ch-1") / "bulletins" / "revocations.json").unlink()
    committee.close()
    again = committee.open("ch-1")
    assert refused(again, worker.request(), "recipient").reason is Reason.REVOKED


@pytest.mark.slow
def test_an_expired_document_stops_every_release(
    committee: Committee, node: CustodianNode, clock: Clock, worker: Worker
) -> None:
    put(committee, 1, body(entry("job", "a" * 26)), lifetime=60)
    node.gate.release(worker.request())
    clock.now += 60
    assert refused(node, worker.request(), "revocation").reason is Reason.EXPIRED
    assert any("revocations expired" in warning for warning in node.warnings())


@pytest.mark.slow
def test_effects_cut_short_by_a_full_disk_are_made_up_for_after_a_restart(
    committee: Committee, node: CustodianNode, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.gate.release(worker.request())
    put(committee, 1, body(entry("hardware", HARDWARE)))
    node.revocations.current()  # accepted, and on the disk; now its effects fail

    def full(_: object) -> None:
        raise UnavailableError(Reason.STORAGE, "no room")

    with monkeypatch.context() as patch:
        patch.setattr(type(node.keystore), "_commit", full)
        with pytest.raises(UnavailableError):
            list(node.revocations.sweep())
    assert refused(node, worker.request(), "recipient").reason is Reason.REVOKED
    committee.close()  # and the process with them
    again = committee.open("ch-1")
    again.revocations.current()
    list(again.revocations.sweep())
    (lease,) = again.leases.all(START)
    assert lease.revoked == Reason.REVOKED


@pytest.mark.slow
def test_who_is_no_operator_revokes_nothing(tmp_path: Path, clock: Clock) -> None:
    built = found_committee(tmp_path, clock=clock)
    made = bulletin("revocations", body(entry("hardware", HARDWARE)))
    stranger = Identity.generate()
    (built.directory("ch-1") / "bulletins" / "revocations.json").write_bytes(sign_bulletin(made, [stranger]))
    built.open_all()
    built.generate()
    node = built.nodes["ch-1"]
    node.gate.release(built.owner_request())
    assert any("revocations document is refused" in warning for warning in node.warnings())
    built.close()


def test_new_subjects_need_a_new_oldest_release():
    """An older custodian could not read such a list, and would ignore all its entries (docs/releasing.md)."""
    forms = "\n".join(f"{target} {each.pattern}" for target, each in sorted(TARGETS.items()))
    assert (RELEASE, hashlib.sha256(forms.encode()).hexdigest()[:16]) == ("0.4", "2d505fd5c9a76b57")


@pytest.mark.parametrize("other", [{"at": True}, {"at": 1.0}, {"at": [1]}, {"reason": {}}, {"more": 1}])
def test_a_known_entry_does_not_vouch_for_a_similar_one(other):
    good = entry("owner", "a" * 64) | {"at": 1}
    assert Revocations.read(bulletin("revocations", body(good), 1)).find("owner", "a" * 64).at == 1
    with pytest.raises(KeyquorumError, match="revocations entry"):
        Revocations.read(bulletin("revocations", body(good | other), 2))
