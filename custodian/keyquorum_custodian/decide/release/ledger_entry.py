"""Checks that the ledger entry of a release describes it correctly to auditors (docs/spec/release.md).

Invariant: the entry names exactly this job, key, epoch, recipient, evidence and data, and carries the present time. So
the public ledger shows every share that is released.
"""

from __future__ import annotations

import hashlib
from typing import Final

from keyquorum_core.attestation.evidence import MAX_DOCUMENT_BYTES
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.release.clocks import compared
from keyquorum_core.release.key_request import KeyRequest, delegate_sha256
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.times import between, moment

LEAF_SKEW: Final = 120
"""The largest difference in seconds between a ledger entry's time and this custodian's clock."""


def check_names_request(
    leaf: ReleaseEntry,
    signed: Manifest | KeyRequest,
    evidence: bytes,
    *,
    job_id: str,
    manifest_sha256: str,
    egress: tuple[str, ...],
    now: int,
    granted: bool = False,
) -> None:
    """Raises ``WRONG_JOB``, ``TOO_LARGE``, ``LEAF`` or ``STALE``. ``evidence`` is empty for an owner.
    ``granted`` says whether the request has a grant."""
    # With the ledger entry of another job, this release would not be in the ledger.
    _require_same(Reason.WRONG_JOB, "job", expected=job_id, actual=leaf.job_id)
    _require_same(Reason.WRONG_JOB, "manifest", expected=manifest_sha256, actual=leaf.manifest_sha256)
    check_size("evidence", evidence, MAX_DOCUMENT_BYTES)
    data_sets: tuple[str, ...] = ()
    nodes = 1
    evidence_sha256 = ReleaseEntry.NO_EVIDENCE
    if evidence:
        evidence_sha256 = hashlib.sha256(evidence).hexdigest()
        if isinstance(signed, Manifest):
            data_sets = signed.options.data_sets
            nodes = signed.options.nodes
    elif granted and isinstance(signed, KeyRequest):
        data_sets = (signed.name,)
    # A coordinator could hide from a data set's owner that the data was used.
    _require_same(Reason.LEAF, "list of data sets", expected=data_sets, actual=leaf.data)
    # A coordinator could show auditors one machine, and have the key released to another.
    _require_same(Reason.LEAF, "evidence", expected=evidence_sha256, actual=leaf.evidence_sha256)
    # A coordinator could run a job on another number of machines, or have the key of the ranks' network released to the
    # owner.
    _require_same(Reason.LEAF, "number of machines", expected=nodes, actual=len(leaf.ranks) or 1)
    # A coordinator could hide who acted for the owner.
    _require_same(Reason.LEAF, "delegate", expected=delegate_sha256(signed), actual=leaf.delegate_sha256)
    # A coordinator could hide which key and epoch were used.
    _require_same(Reason.LEAF, "key", expected=signed.key_id, actual=leaf.key_id)
    _require_same(Reason.LEAF, "epoch", expected=signed.epoch, actual=leaf.epoch)
    # A coordinator could hide where the job may send data.
    _require_same(Reason.LEAF, "egress", expected=egress, actual=leaf.egress)
    slots = signed.slot_count if isinstance(signed, KeyRequest) else 0
    # A coordinator could show one release where there were a thousand.
    _require_same(Reason.LEAF, "number of slots", expected=slots, actual=leaf.slots)
    # A coordinator could use an old ledger entry again, or put the release at another time for auditors.
    if not now - LEAF_SKEW <= leaf.time <= now + LEAF_SKEW:
        raise RefusedError(
            Reason.STALE,
            f"this custodian's clock is {compared(now - leaf.time)} the time of the ledger entry",
            expected=f"a time {between(now - LEAF_SKEW, now + LEAF_SKEW)}",
            actual=moment(leaf.time),
            next_step="Try again. If this repeats, compare the clocks of the coordinator and the custodian.",
        )


def check_names_recipient(leaf: ReleaseEntry, *, recipient_sha256: str, development: bool) -> None:
    """Compares the ledger entry with what the custodian has found out about the recipient.

    Raises ``RECIPIENT`` or ``LEAF``.
    """
    # The ledger must name the key that can read the share. Owners verify results by it.
    if leaf.recipient_sha256 != recipient_sha256:
        raise RefusedError(
            Reason.RECIPIENT,
            "the ledger entry names a different recipient key than the evidence or the manifest",
            expected=recipient_sha256,
            actual=leaf.recipient_sha256,
            next_step="Try again. If this repeats, tell the coordinator's operator.",
        )
    # A coordinator could present a machine without protection as real hardware.
    if leaf.development != development:
        raise RefusedError(
            Reason.LEAF,
            "the ledger entry is wrong about whether the worker runs on development hardware",
            expected=f"development {str(development).lower()}",
            actual=str(leaf.development).lower(),
            next_step="Try again. If this repeats, tell the coordinator's operator.",
        )


def _require_same(reason: Reason, what: str, *, expected: object, actual: object) -> None:
    if expected != actual:
        verb = "is for" if reason is Reason.WRONG_JOB else "names"
        raise RefusedError(
            reason,
            f"the ledger entry {verb} a different {what} than the request",
            expected=expected,
            actual=actual,
            next_step="Try again. If this repeats, tell the coordinator's operator.",
        )


def check_size(what: str, data: bytes, limit: int) -> None:
    """Refuse large data before anything is computed from it. The listener accepts much larger messages for
    ceremonies."""
    if len(data) > limit:
        raise MalformedError(
            Reason.TOO_LARGE, f"the {what} is too large", expected=f"at most {limit} bytes", actual=len(data)
        )
