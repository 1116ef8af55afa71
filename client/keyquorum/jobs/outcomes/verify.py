"""Verifies the result of a finished job, without any I/O.

The checks form a chain:

1. The owner's signed manifest identifies the job.
2. A quorum of custodians signed receipts: they released the job's key for one ledger leaf.
3. The ledger contains this leaf, under a checkpoint that a quorum cosigned. The leaf names the digests of one worker's
   evidence and HPKE key.
4. The evidence contains the worker's signing key.
5. This key signed the result statement.
6. The statement names the artifacts: always a log, and a result if the job completed.

On several machines, steps 2 to 4 hold for each rank, and every leaf and the statement list the keys of all.

The artifacts decrypt only with the job's key, and only as artifacts of this signing key. So a worker without the job's
key cannot make a valid result. The coordinator transports all these documents, but none of the checks relies on it.
The reviewers of a held result lack the job's key, so for them only the receipts vouch.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.job import own_manifest
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.unverified_hardware import claims_development
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.review import is_held
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import (
    KeyCommitment,
    Manifest,
    ResultStatement,
    check_window,
    open_opening,
    open_result,
    subject,
)
from keyquorum_core.job.shared_fields import MAX_NODES
from keyquorum_core.ledger.log_trust import QuorumCheckpoint
from keyquorum_core.ledger.merkle import verify_inclusion
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.operators.roster import Roster
from keyquorum_core.release.answers import check_ledger_entry
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_core.release.protocol import (
    RECEIPT_SKEW,
    Receipt,
    ReleaseEntry,
    WindowStatement,
    open_window,
    verify_identity_signature,
    verify_receipt,
)

_INSTALLED_WITHIN = 30 * 86400


@dataclass(frozen=True, slots=True)
class OutcomeBytes:
    """The documents about a job from the coordinator, not verified yet. Each receipt comes with the window statement
    that certifies the key it is signed with."""

    manifest: bytes
    opening: bytes
    leaf: bytes
    leaf_proof: bytes
    evidence: bytes
    receipts: tuple[tuple[Receipt, bytes], ...]
    statement: bytes
    ranks: tuple[OutcomeBytes, ...] = ()
    """The releases to the ranks from 1 on."""


@dataclass(frozen=True, slots=True)
class VerifiedOutcome:
    """A verified release of the job's key to a worker, and the worker's result statement.

    ``custodians`` are those with a valid receipt, sorted. ``doubts`` gives the reason for each invalid receipt.
    ``proof`` shows that the ledger's checkpoint ``logged`` contains the leaf. ``decided`` says whether a commit quorum
    cosigned this checkpoint, which rules out another history of the ledger.
    """

    manifest: Manifest
    binding: JobBinding
    opening: KeyCommitment
    leaf: ReleaseEntry
    proof: TlogProof
    logged: QuorumCheckpoint
    evidence: EvidenceDocument
    statement: ResultStatement
    custodians: tuple[str, ...]
    doubts: dict[str, KeyquorumError]
    decided: bool
    ranks: tuple[VerifiedRelease, ...] = ()
    """The release to each rank. A job on one machine has only rank 0."""


@dataclass(frozen=True, slots=True)
class VerifiedRelease:
    """A verified release of the job's key to a worker. Like :class:`VerifiedOutcome`, but the job may still run."""

    manifest: Manifest
    binding: JobBinding
    opening: KeyCommitment
    leaf: ReleaseEntry
    proof: TlogProof
    logged: QuorumCheckpoint
    evidence: EvidenceDocument
    custodians: tuple[str, ...]
    doubts: dict[str, KeyquorumError]
    decided: bool

    @property
    def signer(self) -> PublicIdentity:
        """The worker's signing key, from its evidence."""
        return PublicIdentity.from_bytes(self.evidence.signing_key)


class AttestedWorker(NamedTuple):
    """A machine whose evidence a quorum has accepted. The members are those of :class:`VerifiedOutcome`."""

    leaf: ReleaseEntry
    proof: TlogProof
    logged: QuorumCheckpoint
    evidence: EvidenceDocument
    custodians: tuple[str, ...]
    doubts: dict[str, KeyquorumError]
    decided: bool


class OpenedJob(NamedTuple):
    """The verified documents that the owner signed for a job."""

    manifest: Manifest
    binding: JobBinding
    opening: KeyCommitment


def open_job(manifest: bytes, opening: bytes, owner: PublicIdentity, job: str) -> OpenedJob:
    """Verify the two documents that the owner signed for a job. Raises :class:`RefusedError`: ``SIGNATURE…``,
    ``WRONG_JOB``."""
    parsed, data = own_manifest(manifest, owner, job)
    binding = JobBinding(job, subject(data), parsed.key_id, parsed.epoch)
    return OpenedJob(parsed, binding, open_opening(opening, parsed.signer, job))


def verify_outcome(
    outcome: OutcomeBytes, *, job: str, owner: PublicIdentity, roster: Roster, made_for: MadeFor, now: int
) -> VerifiedOutcome:
    """Verify the release as :func:`verify_release` does, then the result statement of the worker that got the key."""
    verify = partial(verify_release, job=job, owner=owner, roster=roster, made_for=made_for, now=now, of_result=True)
    found = verify(outcome)
    # A coordinator could write a statement itself, or bring that of another job.
    statement = open_result(outcome.statement, found.signer, job)
    # Only an artifact shows that the signer had the job's key.
    _check_artifacts(statement)
    if is_held(statement):
        # Anyone can encrypt a held result.
        _require_one_roster(outcome, found.manifest, found.binding, found.leaf, roster, made_for)
        # Stolen keys of an earlier roster could otherwise replace the result of any job.
        if not found.manifest.options.data_sets:
            message = "the result is held for review, but the job has no data sets"
            raise RefusedError(Reason.ARTIFACT, message, details={"job": job})
    ranks = (found, *map(verify, outcome.ranks[:MAX_NODES]))
    _check_ranks(ranks, found.manifest.options.nodes)
    # A coordinator could send the same evidence again with a leaf that lists other machines, and show those.
    if statement.ranks != found.leaf.ranks:
        raise RefusedError(Reason.LEAF, "the worker's statement names other ranks than the releases")
    return VerifiedOutcome(
        manifest=found.manifest,
        binding=found.binding,
        opening=found.opening,
        leaf=found.leaf,
        proof=found.proof,
        logged=found.logged,
        evidence=found.evidence,
        statement=statement,
        custodians=found.custodians,
        doubts=found.doubts,
        decided=all(each.decided for each in ranks),
        ranks=ranks,
    )


def _check_ranks(releases: Sequence[VerifiedRelease], nodes: int) -> None:
    """Check that the releases are those of one attempt, in the order of the ranks. The first has signed the result."""
    # A coordinator could hide a machine that saw the data.
    if len(releases) != nodes:
        message = "the coordinator did not show one release for each machine of the job"
        raise RefusedError(Reason.LEAF, message, expected=nodes, actual=len(releases))
    keys = tuple(each.leaf.recipient_sha256 for each in releases) if nodes > 1 else ()
    # It could show the machine of another attempt, or pass off one rank's part as the whole result.
    if any(each.leaf.ranks != keys for each in releases):
        raise RefusedError(Reason.LEAF, "the releases are not those of the ranks that made the result")


def verify_release(
    outcome: OutcomeBytes,
    *,
    job: str,
    owner: PublicIdentity,
    roster: Roster,
    made_for: MadeFor,
    now: int,
    of_result: bool = False,
) -> VerifiedRelease:
    """Verify that a quorum released the job's key to one worker.

    A quorum of the current ``roster`` must have cosigned the ledger. A quorum of the committee in ``made_for`` must
    have signed receipts for the release; its custodians may have left the roster since.

    With ``of_result``, the caller will decrypt the artifacts with the job's key, so replaced keys can count too.

    An invalid receipt is only noted in ``doubts`` if the other receipts are a quorum. Otherwise one lying custodian
    could make every result invalid.

    Raises :class:`MalformedError` or :class:`RefusedError` at the first failed check: ``SIGNATURE…``, ``WRONG_JOB``,
    ``LEAF``, ``RECIPIENT``, ``EPOCH``, ``NOT_YET_VALID``, ``EXPIRED``, ``ARTIFACT``, ``LEDGER_…``, ``NO_QUORUM``, or
    the reason of the first invalid receipt. Raises :class:`UnavailableError` (``LEDGER_UNWITNESSED``) until a quorum
    has cosigned a checkpoint that includes the release.
    """
    manifest, binding, opening = open_job(outcome.manifest, outcome.opening, owner, job)
    worker = verify_worker(outcome, manifest, binding, roster=roster, made_for=made_for, now=now, of_result=of_result)
    return VerifiedRelease(manifest=manifest, binding=binding, opening=opening, **worker._asdict())


def verify_worker(
    outcome: OutcomeBytes,
    manifest: Manifest,
    binding: JobBinding,
    *,
    roster: Roster,
    made_for: MadeFor,
    now: int,
    of_result: bool = False,
) -> AttestedWorker:
    """The checks of :func:`verify_release` after those of the owner's documents. ``manifest`` is verified."""
    leaf = ReleaseEntry.parse(outcome.leaf)
    evidence = EvidenceDocument.parse(outcome.evidence)
    # A coordinator could pair a real release with the evidence and signing key of its own machine.
    check_ledger_entry(leaf, binding, recipient="worker", recipient_public=evidence.hpke_key, evidence=outcome.evidence)
    # Honest custodians release nothing outside the manifest's time.
    check_window(manifest, leaf.time)
    proof, logged, decided = _check_ledger(outcome.leaf_proof, leaf, roster, now)
    try:
        custodians, doubts = _receipts_of_trusted_keys(outcome, manifest, binding, leaf, roster, made_for)
    except RefusedError:
        custodians = _receipts_of_replaced_keys(outcome, manifest, binding, leaf, made_for) if of_result else ()
        doubts = {}
        if not custodians:
            raise
    # A result from a machine without protection could look as if real hardware had made it.
    _check_development(leaf, evidence)
    return AttestedWorker(leaf, proof, logged, evidence, custodians, doubts, decided)


def _receipts_of_trusted_keys(
    outcome: OutcomeBytes,
    manifest: Manifest,
    binding: JobBinding,
    leaf: ReleaseEntry,
    roster: Roster,
    made_for: MadeFor,
) -> tuple[tuple[str, ...], dict[str, KeyquorumError]]:
    """The quorum that has signed with the keys of the present roster or of the epoch's, and the invalid receipts."""
    quorum = made_for.quorum
    custodians, doubts = _check_receipts(outcome, manifest, binding, leaf, (roster, made_for.roster), made_for)
    # A leaf only announces a release. Receipts show that custodians accepted the evidence.
    if not quorum.is_qualified(custodians):
        first = next(iter(doubts.values()), None)
        raise RefusedError(
            Reason.NO_QUORUM if first is None else first.reason,
            "no quorum of custodians signed that it released the job's key to this worker",
            expected=quorum.words(),
            actual=f"valid receipts of {', '.join(custodians) or 'no custodian'}",
            details={name: str(error) for name, error in doubts.items()},
        )
    # Only the receipts vouch for the evidence, and for the job of a listed workload. Release 0.2 took the keys of
    # both rosters, and its results must still open.
    if made_for.roster.cluster_id or manifest.delegate is not None:
        _require_one_roster(outcome, manifest, binding, leaf, roster, made_for)
    return custodians, doubts


def _receipts_of_replaced_keys(
    outcome: OutcomeBytes, manifest: Manifest, binding: JobBinding, leaf: ReleaseEntry, made_for: MadeFor
) -> tuple[str, ...]:
    """The quorum that has signed with the keys of one roster in between, if that roster was in force for the job.

    Those keys may never have held the seeds. So they count only where their thief could not forge the result itself:
    for a job that its owner has signed, and whose artifacts are encrypted under the job's key.
    """
    if manifest.delegate is not None or manifest.options.service is not None:
        return ()
    for roster, successor in pairwise(made_for.later):
        # A roster stays in force until its successor is installed, which can be weeks after it was signed.
        if roster.issued_at <= manifest.not_after and manifest.issued_at < successor.issued_at + _INSTALLED_WITHIN:
            custodians, _ = _check_receipts(outcome, manifest, binding, leaf, (roster,), made_for)
            if made_for.quorum.is_qualified(custodians):
                logging.getLogger("keyquorum").warning(
                    "warning: the custodian keys that vouch for the worker of job %s are those of roster %d, and have"
                    " since been replaced. If a quorum of them was stolen, the worker's evidence may be false.",
                    *(binding.job_id, roster.version),
                )
                return custodians
    return ()


def _check_ledger(
    data: bytes, leaf: ReleaseEntry, roster: Roster, now: int
) -> tuple[TlogProof, QuorumCheckpoint, bool]:
    """Check that the ledger contains the release, under a checkpoint that a quorum of custodians cosigned."""
    trust = roster.log_trust()
    if trust is None:
        raise RefusedError(Reason.LEDGER_ORIGIN, "the roster names no ledger, so the release can't be verified")
    if not data:
        raise UnavailableError(
            Reason.LEDGER_UNWITNESSED,
            "no quorum of custodians has cosigned a checkpoint that includes the release of this job's key",
            expected="a proof of the release in a cosigned checkpoint",
            actual="none yet",
            next_step="Fetch the result again later. If this error remains, the coordinator may be hiding the release.",
            details={"job": leaf.job_id},
        )
    proof = TlogProof.parse(data)
    signed = trust.open(proof.checkpoint)
    seen = trust.look(signed, now=now)
    # The log alone could sign a checkpoint that it shows to nobody else.
    logged = trust.judge(signed, seen, now=now)
    checkpoint = signed.checkpoint
    # A coordinator could hide the release from auditors, and show a proof of another leaf.
    verify_inclusion(leaf.hash(), proof.index, checkpoint.size, proof.proof, checkpoint.root)
    return proof, logged, trust.decides(seen.current)


def _check_development(leaf: ReleaseEntry, evidence: EvidenceDocument) -> None:
    """Check that the leaf and the evidence agree on development hardware. Custodians check their own appraisals."""
    if leaf.development != claims_development(evidence):
        raise RefusedError(
            Reason.LEAF,
            "the release and the worker's evidence disagree about development hardware",
            expected=f"development {not leaf.development}",
            actual=f"development {leaf.development}",
            details={"job": leaf.job_id},
        )


def _check_artifacts(statement: ResultStatement) -> None:
    required = {"log", "result"} if statement.outcome == "completed" or is_held(statement) else {"log"}
    missing = required - set(statement.artifacts)
    if missing:
        raise RefusedError(
            Reason.ARTIFACT,
            "the worker's statement names no " + " and no ".join(sorted(missing)),
            expected=f"{' and '.join(sorted(required))}, encrypted under the job's key",
            actual=", ".join(sorted(statement.artifacts)) or "nothing",
            details={"job": statement.job_id},
        )


def _require_one_roster(
    outcome: OutcomeBytes, manifest: Manifest, job: JobBinding, leaf: ReleaseEntry, present: Roster, made_for: MadeFor
) -> None:
    """Check that the accepted receipts do not need keys of both rosters to be a quorum.

    An attacker can have one custodian's replaced keys and another's present ones, without ever having a quorum.
    """
    if made_for.roster.digest == present.digest:
        return
    for roster in (present, made_for.roster):
        custodians, _ = _check_receipts(outcome, manifest, job, leaf, (roster,), made_for)
        if made_for.quorum.is_qualified(custodians):
            return
    raise RefusedError(
        Reason.NO_QUORUM,
        "the receipts are a quorum only if replaced keys and new keys count together",
        expected=f"{made_for.quorum.words()}, all of roster {made_for.roster.version} or all of {present.version}",
        next_step="Run the job again, and tell the operators: the result may be forged.",
        details={"job": job.job_id},
    )


def _check_receipts(
    outcome: OutcomeBytes,
    manifest: Manifest,
    job: JobBinding,
    leaf: ReleaseEntry,
    rosters: Sequence[Roster],
    made_for: MadeFor,
) -> tuple[tuple[str, ...], dict[str, KeyquorumError]]:
    good: set[str] = set()
    doubts: dict[str, KeyquorumError] = {}
    leaf_hash = leaf.hash()
    # Signed documents select the form, and never the receipt. The epoch does so also for an invented manifest.
    needs_identity = manifest.options.version > 1 or (made_for.is_certified and made_for.roster.is_at_least("0.4"))
    # The receipts of a service count only during one lease, so they need not outlast the answer keys.
    needs_identity &= manifest.options.service is None
    for receipt, statement in outcome.receipts[: 4 * len(made_for.quorum.ids)]:
        name = receipt.custodian
        try:
            window, identity = _window(statement, name, rosters, leaf.time)
            # It could forge a receipt, or take one from another release.
            verify_receipt(receipt, window, job.subject, leaf_hash, key_id=job.key_id, epoch=job.epoch)
            # A quantum computer could break the answer key at any later time.
            if needs_identity:
                verify_identity_signature(receipt, identity, job.subject, leaf_hash)
        except KeyquorumError as error:
            doubts.setdefault(name[:32], error)
        else:
            good.add(name)
    for name in good:
        doubts.pop(name, None)
    return tuple(sorted(good)), doubts


def _window(statement: bytes, name: str, rosters: Sequence[Roster], now: int) -> tuple[WindowStatement, PublicIdentity]:
    """Verify a custodian's window statement with its identity in one of the rosters. If it fails with each of them, the
    first roster's error is raised."""
    first: KeyquorumError | None = None
    for roster in rosters:
        try:
            custodian = roster.custodian(name)
            window = open_window(
                statement,
                custodian.identity,
                custodian=custodian.id,
                cluster=roster.cluster,
                now=now,
                skew=RECEIPT_SKEW,
            )
        except KeyquorumError as error:
            first = first or error
        else:
            return window, custodian.identity
    raise first or RefusedError(Reason.UNKNOWN_CUSTODIAN, "no roster names this custodian", actual=name[:32])
