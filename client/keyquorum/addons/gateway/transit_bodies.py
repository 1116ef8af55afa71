"""Reads the bodies of transit requests, and writes ciphertexts as Vault does. Errors never repeat a caller's value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum.secrets.vault_form import ciphertext_text, read_base64, read_ciphertext
from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.release.ciphertext import epoch_of

MAX_BATCH: Final = 1000
_MAX_CONTAINERS: Final = 20 * MAX_BATCH
_CONTEXT_LABEL: Final = "keyquorum/v1/gateway-context"
_UNSUPPORTED: Final = ("nonce", "convergent_encryption", "padding_scheme")
"""Members that would change a ciphertext in Vault. To ignore them would be a silent fallback."""
_COMMON: Final = frozenset({"context", "associated_data", "key_version", "reference", *_UNSUPPORTED})
_KNOWN: Final = {
    "encrypt": _COMMON | {"plaintext", "type"},
    "decrypt": _COMMON | {"ciphertext"},
    "rewrap": _COMMON | {"ciphertext"},
    "datakey": _COMMON | {"bits"},
}
_UNSET: Final = (None, "", False, "false")
_NEVER_SET: Final = ("exportable", "allow_plaintext_backup", "convergent_encryption")
_ENCRYPTING_TYPES: Final = (None, "", "aes256-gcm96", "aes128-gcm96", "chacha20-poly1305")
_BATCH: Final = frozenset({"batch_input", "partial_failure_response_code"})


@dataclass(slots=True)
class TransitItem:
    """One plaintext or ciphertext, or the size of a data key. ``epoch`` is the one that the caller demands, or 0."""

    data: bytes = b""
    associated: bytes = b""
    bits: int = 256
    epoch: int = 0
    reference: str = ""
    error: KeyquorumError | None = None


@dataclass(slots=True)
class TransitRequest:
    """``partial_status`` is for a batch in which only some items fail; 0 means the status of their errors."""

    items: list[TransitItem]
    batch: bool
    partial_status: int
    warnings: list[str]


def ciphertext_members(ciphertext: bytes) -> dict[str, object]:
    return {"ciphertext": ciphertext_text(ciphertext), "key_version": epoch_of(ciphertext)}


def read_request(operation: str, body: bytes, *, derived: bool) -> TransitRequest:
    """Raises :class:`MalformedError` if the whole request is wrong. A wrong item only has an ``error``."""
    members = _members(body)
    batch = members.get("batch_input")
    if batch is None or operation == "datakey":
        ignored = _ignored(operation, members, derived) - (frozenset() if operation == "datakey" else _BATCH)
        return TransitRequest([_item(operation, members, derived)], False, 0, _warnings(ignored))
    if not isinstance(batch, list) or not 1 <= len(batch) <= MAX_BATCH:
        raise MalformedError(Reason.MALFORMED, f"batch_input must be a list of 1 to {MAX_BATCH} items")
    # Vault ignores these beside a batch. The caller would believe that its ciphertexts are bound to them.
    for name in ("associated_data", "context", "key_version", *_UNSUPPORTED):
        if members.get(name):
            raise MalformedError(Reason.MALFORMED, f"{name} belongs into each item of batch_input")
    entries = [_object(each, "an item of batch_input") for each in batch]
    ignored = _ignored(operation, members, derived) - _BATCH
    ignored = ignored.union(*(_ignored(operation, each, derived) for each in entries))
    status = _integer(members, "partial_failure_response_code", 0)
    if status and (not 200 <= status <= 599 or status in (204, 304)):
        raise MalformedError(Reason.MALFORMED, "partial_failure_response_code must be an HTTP status with a body")
    return TransitRequest([_item(operation, each, derived) for each in entries], True, status, _warnings(ignored))


def read_creation(body: bytes, *, derived: bool) -> list[str]:
    """The warnings about a request to create a key that exists. Raises :class:`MalformedError` if the caller expects a
    key that can do something else."""
    members = _members(body)
    for name in _NEVER_SET:
        if members.get(name) not in _UNSET:
            raise MalformedError(Reason.UNSUPPORTED, f"the gateway has no keys with {name}")
    if members.get("type") not in _ENCRYPTING_TYPES:
        raise MalformedError(Reason.UNSUPPORTED, "the gateway's keys only encrypt", expected="the type aes256-gcm96")
    # The caller would believe that its ciphertexts are bound to their context.
    if members.get("derived") not in _UNSET and not derived:
        raise MalformedError(
            Reason.UNSUPPORTED, "this key is not derived", next_step="Add a key with `derived = true` to gateway.toml."
        )
    return _warnings(members.keys() - {"type", "derived", *_NEVER_SET})


def _members(body: bytes) -> Mapping[str, object]:
    # A megabyte of "{}," would take 25 MB as Python objects.
    if len(body) > _MAX_CONTAINERS and sum(map(body.count, (b"{", b"[", b","))) > _MAX_CONTAINERS:
        raise MalformedError(Reason.TOO_LARGE, f"the body has too many values; a batch has at most {MAX_BATCH} items")
    parsed = loads(body or b"null", "the body", max_bytes=len(body) + 4, max_depth=4)  # the server limits its size
    return {} if parsed is None else _object(parsed, "the body")


def _object(value: object, what: str) -> Mapping[str, object]:
    if not isinstance(value, dict):
        raise MalformedError(Reason.MALFORMED, f"{what} is not a JSON object")
    return value


def _ignored(operation: str, members: Mapping[str, object], derived: bool) -> set[str]:
    ignored = members.keys() - _KNOWN[operation]
    if members.get("context") and not derived:
        ignored.add("context")
    return ignored


def _warnings(ignored: set[str]) -> list[str]:
    if not ignored:
        return []
    return [f"the gateway ignored these fields: {', '.join(sorted(ignored))[:200]}"]


def _item(operation: str, members: Mapping[str, object], derived: bool) -> TransitItem:
    item = TransitItem()
    try:
        item.reference = _text(members, "reference") or ""
        for name in _UNSUPPORTED:
            if members.get(name) not in _UNSET:
                raise MalformedError(Reason.UNSUPPORTED, f"the gateway does not support {name}")
        item.associated = _associated(members, derived)
        if operation != "decrypt":
            item.epoch = _integer(members, "key_version", 0)
        if operation == "encrypt":
            item.data = read_base64(_required(members, "plaintext"), "plaintext")
        elif operation == "datakey":
            item.bits = _integer(members, "bits", 256)
        else:
            item.data = read_ciphertext(_required(members, "ciphertext"))
    except MalformedError as error:
        item.error = error.with_traceback(None)
    return item


def _associated(members: Mapping[str, object], derived: bool) -> bytes:
    associated = read_base64(_text(members, "associated_data") or "", "associated_data")
    context = read_base64(_text(members, "context") or "", "context")
    if not derived:
        return associated
    if not context:
        raise MalformedError(Reason.MALFORMED, "context is missing, and this key is derived")
    return transcript(_CONTEXT_LABEL, context, associated)


def _text(members: Mapping[str, object], name: str) -> str | None:
    value = members.get(name)
    if value is not None and not isinstance(value, str):
        raise MalformedError(Reason.MALFORMED, f"{name} is not a string")
    return value


def _required(members: Mapping[str, object], name: str) -> str:
    value = _text(members, name)
    if value is None:
        raise MalformedError(Reason.MALFORMED, f"{name} is missing")
    return value


def _integer(members: Mapping[str, object], name: str, default: int) -> int:
    """The command vault sends numbers as strings."""
    value = members.get(name)
    if value is None:
        return default
    if not re.fullmatch(r"[0-9]{1,10}", str(value)):
        raise MalformedError(Reason.MALFORMED, f"{name} is not a whole number")
    return int(str(value))
