"""Answers an AdmissionReview v1 with an AdmissionReview v1. It has no I/O, and answers any input.

Unknown members of the review are ignored, as Kubernetes requires. A newer API server can add some, and if they were
refused, ``failurePolicy: Fail`` would block the whole cluster. The known members are checked strictly, and a review
that cannot be read is denied.
"""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from keyquorum_admission.config import AdmissionSettings
from keyquorum_admission.pods.findings import PodFinding, Rule
from keyquorum_admission.pods.judge import judge
from keyquorum_admission.pods.marks import judge_namespace
from keyquorum_admission.pods.mutate import complete
from keyquorum_admission.pods.tree import JsonNode
from keyquorum_admission.pods.workloads import workload
from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, printable

MAX_REVIEW: Final = 8 << 20
"""In bytes: enough for the new and the old object, each at most 3 MiB (the API server's limit)."""
_MAX_DEPTH: Final = 64
_MAX_DIGITS: Final = 4000  # Kubernetes allows integers of 64 bits; the API server checks them
_UID: Final = re.compile(r"[A-Za-z0-9-]{1,128}", re.ASCII)
_OPERATIONS: Final = ("CREATE", "UPDATE", "DELETE", "CONNECT")
_SUBRESOURCES: Final = {"Pod": ("", "ephemeralcontainers", "resize")}
_SESSIONS: Final = ("exec", "attach", "portforward", "proxy")
_MAX_SHOWN: Final = 8
_MAX_CAUSES: Final = 64


class Webhook(StrEnum):
    """The webhook that sent the request. ``required`` is for namespaces where all pods must attest."""

    MUTATE = "mutate"
    MUTATE_REQUIRED = "mutate/required"
    VALIDATE = "validate"
    VALIDATE_REQUIRED = "validate/required"

    @property
    def mutates(self) -> bool:
        return self in (Webhook.MUTATE, Webhook.MUTATE_REQUIRED)

    @property
    def by_namespace(self) -> bool:
        return self in (Webhook.MUTATE_REQUIRED, Webhook.VALIDATE_REQUIRED)


@dataclass(frozen=True, slots=True)
class AdmissionReview:
    """A request. ``object`` and ``old`` are empty if the operation does not have them."""

    uid: str
    operation: str
    api_version: str
    kind: str
    subresource: str
    namespace: str
    name: str
    dry_run: bool
    object: JsonNode
    old: JsonNode


@dataclass(frozen=True, slots=True)
class AdmissionAnswer:
    """The answer to a request. ``status`` is the HTTP status.

    It is 200 whenever the request's uid could be read, because the API server ignores the body of other answers.
    """

    status: int
    document: dict[str, Any]
    outcome: str
    """``allowed``, ``patched``, ``refused`` or ``malformed``."""
    findings: tuple[PodFinding, ...] = ()
    review: AdmissionReview | None = None
    error: KeyquorumError | None = field(default=None)


def answer(settings: AdmissionSettings, webhook: Webhook, body: bytes) -> AdmissionAnswer:
    """Decides about a request. Gives a denial, not an exception, for an invalid ``body``."""
    uid = ""
    try:
        parsed = loads(body, "the AdmissionReview", max_bytes=MAX_REVIEW, max_depth=_MAX_DEPTH, max_digits=_MAX_DIGITS)
        root = JsonNode(parsed, "")
        uid = _uid(root)
        review = parse_review(root)
        patch, findings = _decide(settings, webhook, review)
    except KeyquorumError as error:
        return denial(uid, error)
    if findings:
        return _refusal(review, findings)
    response: dict[str, Any] = {"uid": uid, "allowed": True}
    if patch:
        response["patchType"] = "JSONPatch"
        response["patch"] = base64.b64encode(json.dumps(patch, separators=(",", ":")).encode()).decode()
    return AdmissionAnswer(200, _document(response), "patched" if patch else "allowed", review=review)


def parse_review(root: JsonNode) -> AdmissionReview:
    """Reads a request. Raises :class:`MalformedError`, which names the wrong field and the expected value."""
    _literal(root.child("apiVersion"), "admission.k8s.io/v1")
    _literal(root.child("kind"), "AdmissionReview")
    request = root.child("request")
    operation = request.child("operation")
    if operation.text() not in _OPERATIONS:
        _bad(operation, f"one of {', '.join(_OPERATIONS)}")
    kind = request.child("kind")
    group, version = kind.child("group").text(), kind.child("version").text()
    if not version or not kind.child("kind").text():
        _bad(kind.child("version" if not version else "kind"), "a version and a kind")
    review = AdmissionReview(
        uid=_uid(root),
        operation=operation.text(),
        api_version=f"{group}/{version}" if group else version,
        kind=kind.child("kind").text(),
        subresource=request.child("subResource").text(),
        namespace=request.child("namespace").text(),
        name=request.child("name").text(),
        dry_run=request.child("dryRun").flag(),
        object=JsonNode(request.child("object").value, ""),
        old=JsonNode(request.child("oldObject").value, ""),
    )
    for name, needed in (("object", ("CREATE", "UPDATE")), ("oldObject", ("UPDATE", "DELETE"))):
        part = request.child(name)
        if not part.present and review.operation in needed:
            _bad(part, f"an object with {review.operation}")
        part.members()
    return review


def _decide(
    settings: AdmissionSettings, webhook: Webhook, review: AdmissionReview
) -> tuple[list[dict[str, Any]], list[PodFinding]]:
    """Returns the patch and the findings. Raises :class:`MalformedError`."""
    if review.operation == "CONNECT":
        return [], _session(webhook, review)
    if review.operation == "DELETE":
        return [], []
    old = review.old if review.operation == "UPDATE" else None
    if (review.api_version, review.kind) == ("v1", "Namespace"):
        return [], judge_namespace(review.object, old)
    now = workload(review.object, review.api_version, review.kind)
    before = None if old is None else workload(old, review.api_version, review.kind)
    if review.subresource not in _SUBRESOURCES.get(review.kind, ("",)):
        raise MalformedError(
            Reason.UNSUPPORTED,
            f"this subresource of {review.kind} cannot be judged",
            expected=", ".join(each or "none" for each in _SUBRESOURCES.get(review.kind, ("",))),
            actual=review.subresource[:100],
        )
    if webhook.mutates:
        patch, findings = complete(settings, now, before, webhook.by_namespace)
        return patch.operations, findings
    return [], judge(settings, now, before, webhook.by_namespace)


def _session(webhook: Webhook, review: AdmissionReview) -> list[PodFinding]:
    """Refuses all sessions (exec, attach, …) with pods in a namespace that requires attestation.

    In other namespaces, sessions are allowed: the request does not contain the pod, so that its mark is not known here.
    """
    if not webhook.by_namespace or review.subresource not in _SESSIONS:
        return []
    message = "sessions are not allowed with pods in a namespace that requires attestation"
    return [PodFinding(Rule.SESSION, "request.subResource", message, "no session", review.subresource)]


def denial(uid: str, error: KeyquorumError) -> AdmissionAnswer:
    """Returns the denial of a request that could not be read or judged."""
    code = 400
    if error.reason is Reason.TOO_LARGE:
        code = 413
    elif not isinstance(error, MalformedError):
        code = 503
    message = printable(str(error))[:2000]
    status = {"status": "Failure", "reason": str(error.reason), "code": code, "message": message}
    document = _document({"uid": uid, "allowed": False, "status": status})
    return AdmissionAnswer(200 if uid else code, document, "malformed", error=error)


def _refusal(review: AdmissionReview, findings: list[PodFinding]) -> AdmissionAnswer:
    shown = "; ".join(str(each) for each in findings[:_MAX_SHOWN])
    if len(findings) > _MAX_SHOWN:
        shown += f"; and {len(findings) - _MAX_SHOWN} more"
    causes = [
        {
            "reason": str(each.rule),
            "field": each.field,
            "message": printable(f"{each.message}: expected {each.expected}, got {each.actual}"),
        }
        for each in findings[:_MAX_CAUSES]
    ]
    status = {
        "status": "Failure",
        "reason": "Forbidden",
        "code": 403,
        "message": printable(f"keyquorum: {shown}"),
        "details": {"name": review.name, "kind": review.kind, "causes": causes},
    }
    document = _document({"uid": review.uid, "allowed": False, "status": status})
    return AdmissionAnswer(200, document, "refused", tuple(findings), review)


def _document(response: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}


def _uid(root: JsonNode) -> str:
    uid = root.at("request", "uid")
    if not _UID.fullmatch(uid.text()):
        _bad(uid, "1 to 128 letters, digits and dashes")
    return uid.text()


def _literal(node: JsonNode, expected: str) -> None:
    if node.text() != expected:
        _bad(node, expected)


def _bad(node: JsonNode, expected: str) -> None:
    actual = node.text()[:100] if isinstance(node.value, str) else "nothing"
    raise MalformedError(Reason.MALFORMED, f"bad field {node.path}", expected=expected, actual=actual)
