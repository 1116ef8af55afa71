"""Typed errors survive the wire with reason, expectation, actual value and next step."""

from __future__ import annotations

from urllib.parse import quote

import grpc
import grpc.aio
import pytest
from google.protobuf.any_pb2 import Any
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status
from hypothesis import given
from hypothesis import strategies as st

from keyquorum_core.errors import (
    KeyquorumError,
    MalformedError,
    Reason,
    RefusedError,
    StateError,
    UnavailableError,
)
from keyquorum_runtime.rpc.errors import STATUS_KEY, from_rpc_error, from_status, to_status

KINDS = [MalformedError, RefusedError, UnavailableError, StateError, KeyquorumError]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("reason", list(Reason))
def test_every_reason_and_kind_round_trips(kind: type[KeyquorumError], reason: Reason) -> None:
    sent = kind(reason, "no", expected="a", actual="b", next_step="Do c", details={"custodian": "ch-1"})
    got = from_status(to_status(sent))
    assert type(got) is kind
    assert got.as_dict() == sent.as_dict()


def test_the_status_carries_one_error_info_in_our_domain() -> None:
    status = to_status(RefusedError(Reason.QUOTA, "too many", expected=3, actual=4))
    assert len(status.details) == 1
    info = ErrorInfo()
    assert status.details[0].Unpack(info)
    assert (info.domain, info.reason) == ("keyquorum", "QUOTA")
    assert dict(info.metadata) == {"kind": "refused", "expected": "3", "actual": "4"}


def test_an_unknown_reason_becomes_internal_and_keeps_the_text() -> None:
    packed = Any()
    packed.Pack(ErrorInfo(reason="FROM_THE_FUTURE", domain="keyquorum", metadata={"kind": "refused"}))
    got = from_status(Status(code=7, message="m", details=[packed]))
    assert (got.reason, got.message, got.details) == (Reason.INTERNAL, "m", {"peer_reason": "FROM_THE_FUTURE"})


def test_error_info_of_another_domain_is_not_ours() -> None:
    packed = Any()
    packed.Pack(ErrorInfo(reason="QUOTA", domain="example.com"))
    assert from_status(Status(code=8, message="m", details=[packed])).reason is Reason.INTERNAL


TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=500)


@pytest.mark.slow
@given(TEXT.map(lambda t: t * 10), st.dictionaries(TEXT, TEXT, max_size=40), st.binary())
def test_whatever_a_peer_sends_is_read_without_an_exception(
    message: str, metadata: dict[str, str], junk: bytes
) -> None:
    packed = Any()
    packed.Pack(ErrorInfo(reason="QUOTA", domain="keyquorum", metadata=metadata))
    broken = Any(type_url=packed.type_url, value=junk)
    for details in ([packed], [broken], [broken, packed]):
        error = from_status(Status(code=7, message=message, details=details))
        assert len(str(error)) < 10_000
        assert sum(len(k) + len(v) for k, v in error.details.items()) < 70_000


REASONS = {f"custodian-{number:02}": "LEDGER_UNWITNESSED: " + "no quorum has cosigned " * 40 for number in range(64)}


@pytest.mark.parametrize("count", [1, 5, 24, 64])
def test_many_long_details_are_shortened_and_the_rest_arrives_whole(count: int) -> None:
    details = dict(list(REASONS.items())[:count])
    named = ", ".join(f"{name} (LEDGER_UNWITNESSED)" for name in details)[:2048]
    sent = UnavailableError(
        Reason.NO_QUORUM, f"missing: {named}"[:2048], expected="any 3", actual="none", next_step="Wait", details=details
    )
    got = from_status(to_status(sent))
    assert type(got) is UnavailableError
    assert (got.reason, got.message, got.next_step) == (sent.reason, sent.message, sent.next_step)
    assert (got.expected, got.actual) == ("any 3", "none")
    shown = {name: text for name, text in got.details.items() if name in details}
    assert all(text.endswith("…") or text == details[name] for name, text in shown.items())
    assert all(details[name].startswith(text.removesuffix("…")) for name, text in shown.items())
    left = int(got.details.get("left_out", "0").split()[0])
    assert len(shown) + left == count
    assert len(shown) >= min(count, 24)


@pytest.mark.slow
@given(TEXT.map(lambda t: t * 10), TEXT, TEXT, st.dictionaries(TEXT, TEXT.map(lambda t: t * 5), max_size=70))
def test_every_error_fits_into_the_metadata_that_any_release_accepts(
    message: str, next_step: str, actual: str, details: dict[str, str]
) -> None:
    details = {name[:40]: text for name, text in details.items()}
    status = to_status(RefusedError(Reason.QUOTA, message, actual=actual, next_step=next_step, details=details))
    assert len(status.SerializeToString()) + len(quote(status.message, safe=" ")) < 8192 - 300
    info = ErrorInfo()
    assert status.details[0].Unpack(info)
    assert len(info.metadata) <= 32
    assert from_status(status).reason is Reason.QUOTA


def failed(code: grpc.StatusCode, text: str, status: Status | None = None) -> grpc.aio.AioRpcError:
    sent = [(STATUS_KEY, status.SerializeToString())] if status is not None else []
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*sent), text)


def test_an_error_keeps_its_type_if_grpc_replaces_the_code() -> None:
    sent = StateError(Reason.EXISTS, "there already")
    error = failed(grpc.StatusCode.RESOURCE_EXHAUSTED, "received metadata size exceeds soft limit", to_status(sent))
    assert from_rpc_error(error, "ch-1").as_dict() == sent.as_dict()


@pytest.mark.parametrize(
    ("code", "text", "reason"),
    [
        ("INTERNAL", "Internal error from Core", Reason.UNAVAILABLE),
        ("INTERNAL", "Received RST_STREAM with error code 2", Reason.UNAVAILABLE),
        ("UNKNOWN", "Stream removed (Socket closed)", Reason.UNAVAILABLE),
        ("INTERNAL", "Exception deserializing response!", Reason.INTERNAL),
        ("UNKNOWN", "Unexpected <class 'KeyError'>", Reason.INTERNAL),
    ],
)
def test_a_connection_that_ends_during_a_call_is_no_internal_error(code, text, reason) -> None:
    assert from_rpc_error(failed(grpc.StatusCode[code], text), "ch-1").reason is reason


def test_too_many_calls_are_not_a_message_that_is_too_large() -> None:
    many = from_rpc_error(failed(grpc.StatusCode.RESOURCE_EXHAUSTED, "Concurrent RPC limit exceeded!"), "ch-1")
    assert (type(many), many.reason) == (UnavailableError, Reason.QUOTA)
    large = failed(grpc.StatusCode.RESOURCE_EXHAUSTED, "Received message larger than max (5 vs. 4)")
    assert from_rpc_error(large, "ch-1").reason is Reason.TOO_LARGE


def test_an_error_for_people_names_every_part_and_no_terminal_escape() -> None:
    error = RefusedError(
        Reason.QUOTA,
        "too many\x1b[2J",
        expected="1",
        actual="2\x07",
        next_step="Wait",
        details={"custodian": "ch-1\u202e", "empty": ""},
    )
    assert error.for_people() == (
        "refused: QUOTA: too many\ufffd[2J\n  expected: 1\n  got: 2\ufffd\n  next step: Wait\n  custodian: ch-1\ufffd"
    )
