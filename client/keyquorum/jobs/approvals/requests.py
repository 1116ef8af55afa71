"""Verifies a request for approvals, and describes exactly what an approval would permit."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Literal

from keyquorum_core.changes.approvals import APPROVED, ApprovalRequest
from keyquorum_core.changes.owners import open_owners
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.release.key_request import KeyRequest, parse_request
from keyquorum_runtime.timestamps import LAST_SECOND, utc

__all__ = ["ApprovalRecord", "Opened", "open_request"]

_FILES_SHOWN = 40


@dataclass(frozen=True, slots=True)
class ApprovalRecord:
    """A request for approvals. Its asker's signature is verified, and a quorum of custodians states the decisions."""

    digest: str
    title: str
    changes: tuple[str, ...]
    """Lines that say what an approval permits."""
    state: Literal["waiting", "approved", "refused", "asked"]
    """The caller's own decision, or ``asked`` for a request of the caller."""
    reason: str
    not_after: int
    to: tuple[str, ...]
    approved_by: tuple[str, ...] = ()
    refusals: Mapping[str, str] = field(default_factory=dict)
    """The reason of each person who has refused."""

    def as_dict(self) -> dict[str, object]:
        return {"kind": ApprovalRequest.KIND, **asdict(self)}


@dataclass(frozen=True, slots=True)
class Opened:
    """A verified request. ``scope`` and ``lines`` follow from the same signed bytes."""

    digest: str
    request: ApprovalRequest
    scope: str
    lines: tuple[str, ...]

    def record(self, me: str, decisions: Mapping[str, str]) -> ApprovalRecord:
        """``decisions`` has what each person's decision means."""
        request = self.request
        who = f"{request.delegate} for {request.owner}" if request.delegate else request.owner
        approving = tuple(name for name, means in decisions.items() if means == APPROVED)
        refusals = {name: means.partition(" ")[2] for name, means in decisions.items() if means != APPROVED}
        state: Literal["waiting", "approved", "refused", "asked"] = "waiting" if me in request.to else "asked"
        if me in decisions:
            state = "approved" if me in approving else "refused"
        end = f"  until: {utc(min(request.not_after, LAST_SECOND))} UTC"
        lines = (*self.lines, end, f"  reason: {request.reason!r}")
        title = f"request of {who} for approvals"
        return ApprovalRecord(
            self.digest, title, lines, state, request.reason, request.not_after, request.to, approving, refusals
        )


def open_request(content: bytes, cluster_id: str) -> Opened:
    """Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``BULLETIN``.

    The names in it need no check: custodians compute the scope from the real ones, so false names permit nothing."""
    change, request = open_owners(content)
    if not isinstance(request, ApprovalRequest):
        raise RefusedError(Reason.BULLETIN, "this is not a request for approvals", actual=change.kind)
    # The coordinator could show a request that the same person made in a pilot cluster.
    if change.cluster_id != cluster_id:
        raise RefusedError(Reason.BULLETIN, "the request is for another cluster", expected=cluster_id)
    if not request.document:
        line = f"+ EVERY release of key {request.key_id}, classification {request.classification}, to this asker"
        scope = request.asker.for_period(request.key_id, request.classification)
        return Opened(change.digest, request, scope, (f"{line} and its jobs",))
    document = parse_request(request.document)
    where = f"key {document.key_id}, classification {document.classification}"
    lines = _key_lines(document, where) if isinstance(document, KeyRequest) else _job_lines(document, where)
    scope = request.asker.for_document(hashlib.sha256(request.document).hexdigest())
    return Opened(change.digest, request, scope, lines)


def _key_lines(request: KeyRequest, where: str) -> tuple[str, ...]:
    if request.slots:
        use = "encrypt new" if request.new_data else "decrypt"
        keys = "1 key" if request.slot_count == 1 else f"{request.slot_count} keys"
        return (f"+ one release to the asker: {keys} to {use} secrets named {request.name}, of {where}",)
    return (
        f"+ one release to the asker: the {request.purpose} key {request.name}, of {where}",
        "  The asker can keep this key, and read everything that it encrypts.",
    )


def _job_lines(job: manifests.Manifest, where: str) -> tuple[str, ...]:
    kind = "job" if job.options.service is None else "service"
    lines = [f"+ one {kind}, {manifests.job_id(manifests.payload(job))}, with {where}"]
    lines.append(f"  command: {shlex.join(job.entrypoint)!r}")
    lines.append(f"  regions: {', '.join(job.regions) or 'any'}")
    lines += [f"  opens data set {each}" for each in job.options.data_sets]
    lines += [f"  may connect to {each}" for each in job.options.egress]
    lines += [f"  file {each.name!r}, SHA-256 {each.sha256}" for each in job.subjects[:_FILES_SHOWN]]
    if len(job.subjects) > _FILES_SHOWN:
        lines.append(f"  and {len(job.subjects) - _FILES_SHOWN} more files")
    return tuple(lines)
