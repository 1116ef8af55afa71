"""The false forms of an answer. This module knows no RPC and no field, so it needs no change for a new one.

Each form has a name, such as ``.statement.signed.json.topics[0].newest garbled``. It is made on demand.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from grpc_status import rpc_status

from keyquorum_core.crypto.signing import Identity, sign
from keyquorum_core.errors import RETRY_AFTER, Reason, RefusedError, StateError, UnavailableError
from keyquorum_protos.v1.changes_pb2 import EpochList
from keyquorum_protos.v1.custodian_pb2 import DescribeResponse
from keyquorum_protos.v1.outlook_pb2 import Needs, Outlook, Subject
from keyquorum_runtime.rpc.errors import to_status

Forms = Iterator[tuple[str, Callable[[], Any]]]
_LARGEST = {
    FieldDescriptor.CPPTYPE_INT32: 2**31 - 1,
    FieldDescriptor.CPPTYPE_ENUM: 2**31 - 1,
    FieldDescriptor.CPPTYPE_UINT32: 2**32 - 1,
    FieldDescriptor.CPPTYPE_INT64: 2**63 - 1,
    FieldDescriptor.CPPTYPE_UINT64: 2**64 - 1,
}
_LARGEST_IN_JSON = 2**53 - 1
_EMBEDDED = (Subject, Needs, EpochList, DescribeResponse, Outlook)
"""The messages that travel as bytes. No descriptor says so, so add a new one here. The first that fits is taken."""
_INVENTED = {FieldDescriptor.TYPE_STRING: "de-1", FieldDescriptor.TYPE_BYTES: b"de-1"}
_REASONS = {
    RefusedError: ("REVOKED", "POLICY", "APPROVAL", "QUARANTINED", "MEASUREMENT", "STALE", "QUOTA", "UNKNOWN_OWNER"),
    StateError: ("NOT_FOUND", "EPOCH", "LEASE", "LEDGER_CONFLICT", "LEDGER_FORK", "LEDGER_ROLLBACK"),
    UnavailableError: ("SEALED", "UNSUPPORTED"),
}
_REFUSALS = {
    f" refused as {name}": to_status(kind(Reason[name], "it says no", details={"size": "9" * 12, RETRY_AFTER: "9999"}))
    for kind, names in _REASONS.items()
    for name in names
}


def false_values(value: Any, largest: int = _LARGEST_IN_JSON) -> dict[str, Any]:
    """What can stand in the place of a value. A garbled one keeps its form, so that parsers accept it."""
    match value:
        case bool() | None:
            found = {"garbled": not value}
        case int() | float():
            found = {"emptied": 0, "garbled": value + 1, "extreme": largest}
        case str():
            last = "1" if value.endswith("0") else "0"
            found = {
                "emptied": "",
                "garbled": value[:-1] + last,
                "extreme": "é" * 60_000,
                "unprintable": "\0\x1b[2J[/x]\n",
            }
        case bytes():
            garbled = bytearray(value or b"\0")
            garbled[len(garbled) // 2] ^= 1
            found = {"emptied": b"", "garbled": bytes(garbled), "extreme": b"[" * 2**20, "duplicated": value * 2}
        case list():
            found = {"emptied": [], "duplicated": value * 2}
        case _:
            found = {"emptied": type(value)()}
    return {how: each for how, each in found.items() if each != value}


class Forger:
    """Changes one place in a message. ``identity`` signs the payloads that it has changed."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def false_answers(self, answer: Message, oldest: Message) -> Forms:
        """Each is a message, its bytes, or the status that ends the call. ``oldest`` is an earlier answer."""
        fields = answer.DESCRIPTOR.fields_by_name
        address = {name: getattr(answer, name) for name in ("request_id", "custodian") if name in fields}
        yield " unreadable", lambda: b"\xff" * 16
        # Of two values of a field, protobuf takes the last. So the old answer gets the id of the new request.
        yield " replayed", lambda: oldest.SerializeToString() + type(answer)(**address).SerializeToString()
        for how, status in _REFUSALS.items():
            if "refusal" in fields and fields["refusal"].message_type is status.DESCRIPTOR:
                yield how, partial(type(answer), refusal=status, **address)
            else:
                yield how, partial(rpc_status.to_status, status)
        yield from self.forms(answer)

    def forms(self, value: Any, largest: int = _LARGEST_IN_JSON) -> Forms:
        for how, false in false_values(value, largest).items():
            yield f" {how}", lambda false=false: false
        if isinstance(value, Message):
            for field in value.DESCRIPTOR.fields:
                yield from _within(f".{field.name}", self._of_field(value, field), partial(self._with, value, field))
        elif isinstance(value, bytes):
            yield from self._of_document(value)
        elif isinstance(value, dict):
            for key, member in value.items():
                # Digests and ids differ from run to run.
                name = key if re.fullmatch("[a-z_]+(256)?", str(key)) else "*"
                yield from _within(f".{name}", self.forms(member, largest), partial(_replaced, value, key))
        elif isinstance(value, list):
            kinds = [_kind(each) for each in value]
            for index in map(kinds.index, dict.fromkeys(kinds)):
                yield from _within(f"[{index}]", self.forms(value[index], largest), partial(_replaced, value, index))

    def _of_field(self, message: Message, field: FieldDescriptor) -> Forms:
        value, inner = getattr(message, field.name), field.message_type
        if inner is message.DESCRIPTOR:
            yield " nested", lambda: [message, message] if field.is_repeated else message
            return
        if inner is not None and inner.GetOptions().map_entry:
            value, field = dict(value), inner.fields_by_name["value"]
            value = value or {_invented(inner.fields_by_name["key"]): _invented(field)}
        elif field.is_repeated:
            value = list(value) or [_invented(field)]
        yield from self.forms(value, _LARGEST.get(field.cpp_type, _LARGEST_IN_JSON))

    def _of_document(self, data: bytes) -> Forms:
        if signed := _opened(data):
            kind, payload = signed
            yield from _within(".signed", self.forms(payload), partial(sign, self._identity, kind))
        elif (document := _parsed(data)) is not None:
            yield from _within(".json", self.forms(document), _encoded)
        elif (inner := _embedded(data)) is not None:
            yield from _within(f".{inner.DESCRIPTOR.name}", self.forms(inner), type(inner).SerializeToString)

    def _with(self, message: Message, field: FieldDescriptor, value: Any) -> Message:
        members = {each.name: present for each, present in message.ListFields()}
        true = members.pop(field.name, None)
        # A signed payload can name an attachment by its digest. The liar signs for the false attachment.
        for old, new in zip(_digests(true), _digests(value), strict=False):
            for name, member in members.items():
                if isinstance(member, bytes) and (signed := _opened(member)) and old in signed[1]:
                    members[name] = sign(self._identity, signed[0], signed[1].replace(old, new))
        return type(message)(**members, **{field.name: value})


def _within(place: str, forms: Forms, put: Callable[[Any], Any]) -> Forms:
    for name, make in forms:
        yield place + name, lambda make=make: put(make())


def _replaced(container: Any, key: Any, value: Any) -> Any:
    copy = container.copy()
    copy[key] = value
    return copy


def _invented(field: FieldDescriptor) -> Any:
    """An entry for a list that the honest answer leaves empty."""
    return GetMessageClass(field.message_type)() if field.message_type else _INVENTED.get(field.type, 1)


def _digests(value: Any) -> list[bytes]:
    parts = [value] if isinstance(value, bytes | str) or not hasattr(value, "__len__") else value
    return [hashlib.sha256(each).hexdigest().encode() for each in parts if isinstance(each, bytes)]


def _embedded(data: bytes) -> Message | None:
    for kind in _EMBEDDED if data else ():
        with suppress(DecodeError):
            message = kind.FromString(data)
            message.DiscardUnknownFields()
            if message.SerializeToString() == data:
                return message
    return None


def _kind(entry: Any) -> object:
    """Only the first entry of each kind in a list is changed."""
    return type(_embedded(entry) if isinstance(entry, bytes) else entry)


def _parsed(data: bytes) -> Any:
    try:
        return json.loads(data)
    except ValueError:
        return None


def _encoded(document: Any) -> bytes:
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()


def _opened(data: bytes) -> tuple[str, bytes] | None:
    """The type and the payload of a DSSE envelope."""
    document = _parsed(data)
    if isinstance(document, dict) and "payloadType" in document:
        return document["payloadType"], base64.b64decode(document["payload"])
    return None
