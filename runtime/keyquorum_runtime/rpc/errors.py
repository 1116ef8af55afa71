"""Sends a :class:`KeyquorumError` over gRPC, and reads it on the other side.

An error becomes a gRPC status with one ``google.rpc.ErrorInfo`` in its details (google.rpc error model, AIP-193).
``reason`` is the reason code, and ``domain`` is ``keyquorum``. The metadata has the kind, expected, actual, next step
and the error's own details.

gRPC sends a status as metadata, and by default accepts 8 KiB of it. A larger status would arrive without its type. The
sender therefore cuts long values: first the details, then the other texts.

With the error of a call, the server also sends its time. If the clocks differ, the caller's error says so, because the
difference is often the cause.

Data from a peer is not trusted: long texts are cut, and an unknown reason becomes ``INTERNAL``.
"""

from __future__ import annotations

import re
import time
from bisect import bisect_right
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote_from_bytes

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.message import DecodeError
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from keyquorum_core.errors import (
    TECHNICAL,
    KeyquorumError,
    MalformedError,
    Reason,
    RefusedError,
    StateError,
    UnavailableError,
)
from keyquorum_core.release.clocks import compared
from keyquorum_core.times import utc

DOMAIN = "keyquorum"
STATUS_KEY: Final = "grpc-status-details-bin"
"""The metadata that contains the status of a failed call."""
NOW_KEY: Final = "keyquorum-now"
"""The metadata that contains the server's time in unix seconds."""
KEEP_TLS: Final = (
    "A load balancer, ingress or proxy on the way must pass TLS through, and not end it"
    " (docs/guides/setup/networks.md)."
)
"""The advice when another TLS server answers."""
_OTHER_SERVER: Final = re.compile(
    "WRONG_VERSION_NUMBER|NO_APPLICATION_PROTOCOL|UNRECOGNIZED_NAME|missing selected ALPN|invalid ALPN"
)
# With the codes INTERNAL and UNKNOWN, gRPC says this if the connection ends just while a call opens or writes.
_PLAIN_CAUSE: Final = re.compile(
    "Connection (?:refused|reset by peer|timed out)|No route to host|Network is unreachable|Socket closed"
    "|DNS resolution failed|Domain name not found|[Hh]andshake failed"
)
"""The parts of gRPC's own messages that help a reader."""
_CUT_OFF: Final = re.compile("Internal error from Core|Stream removed|RST_STREAM")
_CLOCK_SECONDS: Final = 30  # a difference that no slow connection explains
_TIMELY: Final = frozenset({Reason.NOT_YET_VALID, Reason.EXPIRED, Reason.STALE})
_MAX_TEXT = 2048
_MAX_DETAILS = 64
_RESERVED = ("kind", "expected", "actual", "next_step")

# The sender's limits, in bytes of metadata. Together they stay below 8 KiB.
_MESSAGE_ROOM = 4400
_NEXT_STEP_ROOM = 1000
_OTHER_ROOM = 2000
_MOST_SENT = 26  # details; earlier releases read 32 values, in any order
_LEAST = 24  # bytes of a value that are worth sending

_KINDS: dict[str, type[KeyquorumError]] = {
    kind.kind: kind for kind in (MalformedError, RefusedError, UnavailableError, StateError, KeyquorumError)
}
_CODES = {
    "malformed": grpc.StatusCode.INVALID_ARGUMENT,
    "refused": grpc.StatusCode.PERMISSION_DENIED,
    "unavailable": grpc.StatusCode.UNAVAILABLE,
    "state": grpc.StatusCode.FAILED_PRECONDITION,
    "error": grpc.StatusCode.INTERNAL,
}
_SPECIFIC = {
    Reason.NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    Reason.UNKNOWN_KEY: grpc.StatusCode.NOT_FOUND,
    Reason.EXISTS: grpc.StatusCode.ALREADY_EXISTS,
    Reason.QUOTA: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.TIMEOUT: grpc.StatusCode.DEADLINE_EXCEEDED,
}


def to_status(error: KeyquorumError) -> Status:
    """Convert an error to a ``google.rpc.Status``, for a message in a stream or for the end of an RPC.

    Reason, message and next step are complete, unless they are longer than any text of ours.
    """
    code = _SPECIFIC.get(error.reason, _CODES.get(error.kind, grpc.StatusCode.INTERNAL))
    info = ErrorInfo(reason=str(error.reason), domain=DOMAIN)
    info.metadata["kind"] = error.kind
    if error.next_step:
        info.metadata["next_step"] = _cut(error.next_step, _NEXT_STEP_ROOM, _size)
    details = {name: value for name, value in error.details.items() if name not in _RESERVED}
    others = {name: value for name, value in (("expected", error.expected), ("actual", error.actual)) if value}
    for name, value in _share(others | details).items():
        info.metadata[name] = value
    packed = Any()
    packed.Pack(info)
    return Status(code=code.value[0], message=_cut(error.message, _MESSAGE_ROOM, _size_of_message), details=[packed])


def _share(values: Mapping[str, str]) -> dict[str, str]:
    """Cut the longest values, so that all fit. If there are too many, the last ones are left out and counted."""
    names = list(values)[:_MOST_SENT]
    room = _OTHER_ROOM - sum(_size(name) + 8 for name in names)
    while names and room < _LEAST * len(names):
        room += _size(names.pop()) + 8
    out = dict.fromkeys(names, "")
    for left, name in zip(range(len(names), 0, -1), sorted(names, key=lambda each: _size(values[each])), strict=True):
        out[name] = _cut(values[name], room // left, _size)
        room -= _size(out[name])
    if len(names) < len(values):
        out["left_out"] = f"{len(values) - len(names)} more details"
    return out


def _size(text: str) -> int:
    return len(text.encode("utf-8", "replace"))


def _size_of_message(text: str) -> int:
    """gRPC sends the message twice: inside the status, and percent-encoded."""
    data = text.encode("utf-8", "replace")
    return len(data) + len(quote_from_bytes(data, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}"))


def _cut(text: str, room: int, size: Callable[[str], int]) -> str:
    """The text, or its beginning and "…" if its ``size`` is more than ``room``."""
    text = text[:_MAX_TEXT].encode("utf-8", "replace").decode()  # a file name can contain bytes that are not text
    if size(text) <= room:
        return text
    return text[: bisect_right(range(len(text)), room, key=lambda end: size(text[:end] + "…")) - 1] + "…"


def from_status(status: Status) -> KeyquorumError:
    """Convert the status of a peer to an error. This never raises."""
    for packed in status.details[:8]:
        info = ErrorInfo()
        try:
            ours = packed.Is(ErrorInfo.DESCRIPTOR) and packed.Unpack(info) and info.domain == DOMAIN
        except DecodeError:
            continue
        if ours:
            ours_first = sorted(info.metadata, key=lambda name: name not in _RESERVED)
            metadata = {name[:64]: info.metadata[name][:_MAX_TEXT] for name in ours_first[:_MAX_DETAILS]}
            kind = _KINDS.get(metadata.pop("kind", ""), KeyquorumError)
            try:
                reason = Reason(info.reason)
            except ValueError:
                reason = Reason.INTERNAL
                metadata["peer_reason"] = info.reason[:64]
            return kind(
                reason,
                status.message[:_MAX_TEXT],
                expected=metadata.pop("expected", None),
                actual=metadata.pop("actual", None),
                next_step=metadata.pop("next_step", ""),
                details=metadata,
            )
    return KeyquorumError(Reason.INTERNAL, status.message[:_MAX_TEXT] or "the peer gave no reason")


def sent_status(error: grpc.aio.AioRpcError) -> Status | None:
    """The status that the peer itself returned, or None if the call failed on the way."""
    for name, value in error.trailing_metadata() or ():
        if name == STATUS_KEY and isinstance(value, bytes):
            try:
                status = Status.FromString(value)
            except DecodeError:
                return None
            return status if status.details else None
    return None


def from_rpc_error(error: grpc.aio.AioRpcError, peer: str) -> KeyquorumError:
    """Convert the error of a failed call. This never raises. ``peer`` names the other side in messages.

    A status without our ErrorInfo does not come from the peer itself. It usually means that the peer could not be
    reached or did not answer in time (:class:`UnavailableError`).
    """
    status = sent_status(error)
    if status is not None:
        return _with_clock(from_status(status), error, peer)
    code = error.code()
    text = error.details() or ""
    technical = {TECHNICAL: text[:200]}
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return UnavailableError(Reason.TIMEOUT, f"{peer} did not answer in time", details=technical)
    if code is grpc.StatusCode.UNAVAILABLE and (cause := _on_the_way(text, peer)):
        return cause
    is_cut_off = code in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN) and _CUT_OFF.search(text[:200])
    if is_cut_off or code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.ABORTED):
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"{peer} could not be reached",
            actual=plain[0] if (plain := _PLAIN_CAUSE.search(text)) else None,
            details=technical,
            next_step="Check that it is running, that its address is right, and that both sides trust each other's TLS"
            " certificates.",
        )
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return UnavailableError(
            Reason.UNSUPPORTED,
            f"{peer} runs an older release that does not support this request",
            details=technical,
            next_step="Upgrade and restart it, then repeat the command.",
        )
    if busy(error):
        return UnavailableError(
            Reason.QUOTA, f"{peer} is handling too many calls", details=technical, next_step="Try again in a moment."
        )
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in text:
        return RefusedError(Reason.TOO_LARGE, f"the message is too large for {peer}", details=technical)
    return KeyquorumError(Reason.INTERNAL, f"{peer} failed: {code.name}", details=technical)


def _on_the_way(text: str, peer: str) -> UnavailableError | None:
    """What gRPC's ``text`` says about a proxy, a load balancer or the server's certificate."""
    if found := re.search(r"HTTP proxy returned response code (\d+)", text):
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"{peer} could not be reached: the proxy refused the connection",
            actual=f"HTTP status {found[1]}",
            next_step="Give the proxy's user and password in `https_proxy`."
            if found[1] == "407"
            else "Check that the server runs, and that the proxy permits its port. Or add the host to `no_proxy`.",
        )
    if found := re.search("CERTIFICATE_VERIFY_FAILED.{0,175}", text):
        dates = "expired" in found[0] or "not yet valid" in found[0]
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"{peer} could not be reached: its TLS certificate was not accepted",
            expected=f"the roster's certificate, valid at {utc(int(time.time()))} UTC by this machine's clock",
            actual=found[0],
            next_step="Compare the clocks and the rosters of both machines."
            if dates
            else f"The certificate is not in the roster. {KEEP_TLS} If there is none, check the address, and"
            " compare the rosters of both machines.",
        )
    if found := _OTHER_SERVER.search(text):
        return UnavailableError(
            Reason.UNAVAILABLE,
            f"{peer} could not be reached: another kind of server answered",
            actual=found[0],
            next_step=f"Check the port. {KEEP_TLS}",
        )
    return None


def _with_clock(meant: KeyquorumError, error: grpc.aio.AioRpcError, peer: str) -> KeyquorumError:
    """Add the difference between the two clocks, if it is large."""
    sent = next((value for name, value in error.trailing_metadata() or () if name == NOW_KEY), "")
    if isinstance(sent, str) and re.fullmatch("[0-9]{1,12}", sent):
        ahead = time.time() - int(sent)
        if abs(ahead) > _CLOCK_SECONDS:
            meant.details["clock"] = f"this machine's clock is {compared(ahead)} that of {peer}"
            if meant.reason in _TIMELY:
                meant.next_step = "Correct the clock that is wrong, then try again."
    return meant


def busy(error: grpc.aio.AioRpcError) -> bool:
    """Whether the peer's gRPC server had too many calls to begin this one."""
    return error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and "Concurrent RPC limit" in (error.details() or "")
