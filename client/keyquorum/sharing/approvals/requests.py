"""Verifies a request for approvals, and describes exactly what an approval would permit."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Final, Literal

from keyquorum_core.changes.approvals import APPROVED, REFUSED, REPLACED, ApprovalRequest
from keyquorum_core.changes.owners import open_owners
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.encoding.names import PRINCIPAL, SHA256_HEX, check
from keyquorum_core.encoding.record_fields import write_given, write_members
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.release.key_request import KeyRequest, parse_request
from keyquorum_core.times import LAST_SECOND, utc

_IN_WORDS: Final = frozenset({"data", "delegate", "egress", "sealed_key"})
"""The options of a job that have lines of their own. All others are shown as they are."""
_DERIVED: Final = (
    "  This includes derived keys, which are the same under every classification. The asker can keep them."
)


@dataclass(frozen=True, slots=True)
class ApprovalRecord:
    """A request for approvals. The requester's signature is verified, and a quorum of custodians states the
    decisions."""

    digest: str
    title: str
    changes: tuple[str, ...]
    """Readable lines that describe what an approval permits."""
    state: Literal["waiting", "approved", "replaced", "refused", "asked"]
    """The caller's own decision, or ``asked`` if the caller made the request."""
    reason: str
    not_after: int
    to: tuple[str, ...]
    approved_by: tuple[str, ...] = ()
    refusals: Mapping[str, str] = field(default_factory=dict)
    """The reason of each person who has refused."""
    replaced: Mapping[str, str] = field(default_factory=dict)
    """For each person whose approval no longer counts, the request whose approval replaced it."""

    def as_dict(self) -> dict[str, object]:
        """The record as JSON values."""
        return {"kind": ApprovalRequest.KIND, **asdict(self)}


@dataclass(frozen=True, slots=True)
class VerifiedApprovalRequest:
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
        refusals, replaced = _beginning_with(REFUSED, decisions), _beginning_with(REPLACED, decisions)
        state: Literal["waiting", "approved", "replaced", "refused", "asked"]
        state = "waiting" if me in request.to else "asked"
        if me in decisions:
            state = "approved" if me in approving else "replaced" if me in replaced else "refused"
        end = f"  until: {utc(min(request.not_after, LAST_SECOND))} UTC"
        lines = (*self.lines, end, f"  reason: {request.reason!r}")
        title = f"request of {who} for approvals"
        return ApprovalRecord(
            self.digest,
            title,
            lines,
            state,
            request.reason,
            request.not_after,
            request.to,
            approving,
            refusals,
            replaced,
        )


def _beginning_with(word: str, decisions: Mapping[str, str]) -> dict[str, str]:
    return {name: means.removeprefix(word) for name, means in decisions.items() if means.startswith(word)}


def open_request(content: bytes, cluster_id: str) -> VerifiedApprovalRequest:
    """Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``, ``BULLETIN``.

    The names in it need no proof: custodians compute the scope from the real ones, so false names permit nothing."""
    change, request = open_owners(content)
    if not isinstance(request, ApprovalRequest):
        raise RefusedError(Reason.BULLETIN, "this is not a request for approvals", actual=change.kind)
    # Anyone could sign as the asker's heir. The scope would be that of the real asker, who has asked for nothing.
    if request.signer is not None:
        raise RefusedError(Reason.BULLETIN, "the asker has not signed this request", actual=request.signer.fingerprint)
    # The coordinator could show a request that the same person made in a pilot cluster.
    if change.cluster_id != cluster_id:
        raise RefusedError(Reason.BULLETIN, "the request is for another cluster", expected=cluster_id)
    # Free text in the title could show the digest of a hidden request with a harmless description.
    check(PRINCIPAL, request.delegate or request.owner, "name of the asker")
    if not request.document:
        line = f"+ EVERY release of key {request.key_id}, classification {request.classification}, to this asker"
        scope = request.asker.for_period(request.key_id, request.classification)
        return VerifiedApprovalRequest(
            change.digest, request, scope, (f"{line} and its jobs", _DERIVED, *_delegate_lines(request))
        )
    document = parse_request(request.document)
    where = f"key {document.key_id}, classification {document.classification}"
    labels = f"  epoch {document.epoch}, export control {document.export_control or 'none'}"
    lines = _key_lines(document, where) if isinstance(document, KeyRequest) else _job_lines(document, where)
    scope = request.asker.for_document(hashlib.sha256(request.document).hexdigest())
    lines = (*lines, labels, *_workload_lines(document.delegate))
    return VerifiedApprovalRequest(change.digest, request, scope, _escaped(lines))


def _escaped(lines: Iterable[str]) -> tuple[str, ...]:
    # With a letter that looks like another one, a trusted file could seem to be the one that the job runs.
    return tuple(line.encode("ascii", "backslashreplace").decode() for line in lines)


def _key_lines(request: KeyRequest, where: str) -> tuple[str, ...]:
    if request.slots:
        use = "encrypt new" if request.new_data else "decrypt"
        keys = "1 key" if request.slot_count == 1 else f"{request.slot_count} keys"
        return (f"+ one release to the asker: {keys} to {use} secrets named {request.name}, of {where}",)
    opens = request.purpose == manifests.DATA_PURPOSE and SHA256_HEX.fullmatch(request.name)
    return (
        f"+ one release to the asker: the {request.purpose} key {request.name}, of {where}",
        *(["  It decrypts the data set, or the job and its result, whose header has this digest."] if opens else []),
        "  The asker can keep this key, and read everything that it encrypts, under any classification.",
    )


def code_lines(job: manifests.Manifest) -> tuple[str, ...]:
    """Describes what a job or service runs, for its approvers and its users.

    Nothing is left out: one more file or variable can change what the code does. The files come first, so that a long
    list cannot push the rest off the screen.
    """
    lines = [f"  file {x.name!r}, {'BLAKE3' if x.blake3 else 'SHA-256'} {x.blake3 or x.sha256}" for x in job.subjects]
    lines += [f"  prepared, as the asker says: {write_members(each)!r}" for each in job.provenance]
    lines += [f"  {name}: {value!r}" for name, value in write_given(job.options).items() if name not in _IN_WORDS]
    lines.append(f"  command: {shlex.join(job.entrypoint)!r}")
    if job.options.files:
        lines.append("  WARNING: the manifest is private. You see its files' names, but not which code it runs.")
    elif job.options.private:
        lines.append("  WARNING: the manifest is private. You cannot see which command, variables and files it has.")
    if job.options.service is None:
        lines.append(f"  resources: {job.resources}")
    else:  # an agent enforces no limits
        lines.append(f"  resources: the whole machine, {'with' if job.resources.gpus else 'without'} its GPUs")
    lines.append(f"  purposes: {', '.join(job.purposes) or 'none'}")
    lines.append(f"  regions: {', '.join(job.regions)}; evidence: {', '.join(job.evidence_types)}")
    lines += [f"  decrypts data set {digest} at {path}" for path, digest in job.options.data.items()]
    lines += [f"  may connect to {each}" for each in job.options.egress]
    return _escaped(lines)


def _job_lines(job: manifests.Manifest, where: str) -> tuple[str, ...]:
    kind = "job" if job.options.service is None else "service"
    lines = [f"+ one {kind}, {manifests.job_id(manifests.payload(job))}, with {where}", *code_lines(job), f"  {where}"]
    readers = "the asker" if job.delegate is None else f"the asker, {job.owner}, and its delegates who may read results"
    lines.append(f"  Its result can contain all its data, and is for {readers}.")
    return tuple(lines)


def _delegate_lines(request: ApprovalRequest) -> tuple[str, ...]:
    """A request for a period does not show whether a person asks, or a workload that has a person's name."""
    if not request.delegate:
        return ()
    fingerprint = request.identity.fingerprint[:16]
    return (f"  A team can give a workload any name. Check that the asker has the identity {fingerprint}.",)


def _workload_lines(delegate: Delegate | None) -> tuple[str, ...]:
    """A team can give its workloads any name, also that of a person whom the approver trusts."""
    if delegate is None or not delegate.issuer:
        return ()
    return (f"  The asker is no person, but a workload with a token of issuer {delegate.issuer}.",)


def no_such_request() -> StateError:
    """The error for a digest whose request the coordinator does not show."""
    step = "`keyquorum approval list` shows the requests and their digests."
    return StateError(Reason.NOT_FOUND, "there is no such request, or it has expired", next_step=step)
