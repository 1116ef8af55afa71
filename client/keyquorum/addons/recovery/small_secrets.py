"""Small secrets in a file: one ciphertext in bytes or base64, or lines that the gateway has written for Vault."""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from keyquorum.addons.gateway.transit_bodies import read_request
from keyquorum.addons.recovery.locked_items import Locked, write_plaintext
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.items import SlotItem
from keyquorum_core.release.ciphertext import VERSION, Header, SlotKey
from keyquorum_core.release.slots import SlotScope
from keyquorum_runtime.disk.files import read_bytes

_MAX_FILE: Final = 64 << 20
_VAULT_PREFIX: Final = b"vault:"


@dataclass(frozen=True, slots=True)
class Labels:
    """What a small ciphertext needs, and has no room for. ``context`` is that of a gateway's derived key."""

    key: str = ""
    name: str = "secrets"
    classification: str = ""
    export_control: str = ""
    associated_data: bytes = field(default=b"", repr=False)
    context: bytes = field(default=b"", repr=False)


def locked_secrets(path: Path, name: str, owner: str, labels: Labels) -> Locked:
    """The output is the plaintext, or for several ciphertexts one line of base64 for each."""
    ciphertexts = _ciphertexts(read_bytes(path, "a file of small secrets", _MAX_FILE), labels)
    headers = [Header.parse(ciphertext) for ciphertext, _ in ciphertexts]
    if not (labels.key and labels.classification):
        raise MalformedError(
            Reason.MALFORMED,
            "a small secret does not name its key",
            next_step="Give the --key, --classification and --name that encrypted it.",
        )
    scope = SlotScope(labels.key, owner, labels.name, labels.classification, labels.export_control)
    for header in headers:
        header.require_scope(scope, scope.digest)
    items = tuple(
        SlotItem(scope.key_id, header.epoch, scope.name, scope.classification, scope.export_control, header.slot)
        for header in headers
    )

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        plaintexts = []
        for item, header, (ciphertext, associated_data) in zip(items, headers, ciphertexts, strict=True):
            key = keys.derived(item, [header.key_check]).key.purpose_key("data")
            slot_key = SlotKey(scope.digest, header.epoch, header.slot, header.key_check, key)
            plaintexts.append(slot_key.decrypt(ciphertext, associated_data))
        if len(plaintexts) == 1:
            write_plaintext(out, plaintexts[0])
            return ()
        write_plaintext(out, b"".join(base64.b64encode(plaintext) + b"\n" for plaintext in plaintexts))
        return ["it has one line of base64 for each ciphertext"]

    return Locked(name, items, open_)


def _ciphertexts(content: bytes, labels: Labels) -> list[tuple[bytes, bytes]]:
    """Each ciphertext with its associated data. Raises :class:`MalformedError`."""
    if content.lstrip().startswith(_VAULT_PREFIX):
        return [_from_gateway(line, labels) for line in content.split()]
    try:
        ciphertext = base64.b64decode(b"".join(content.split()), validate=True)
    except binascii.Error:
        ciphertext = content
    if ciphertext[:1] != bytes([VERSION]):
        raise MalformedError(
            Reason.MALFORMED,
            "keyquorum has not encrypted this file",
            expected="a data set, a small secret, ciphertexts of the gateway, a file of age, or a mapping of tokens",
        )
    return [(ciphertext, labels.associated_data)]


def _from_gateway(line: bytes, labels: Labels) -> tuple[bytes, bytes]:
    members = {
        "ciphertext": line.decode("ascii", "replace"),
        "associated_data": base64.b64encode(labels.associated_data).decode(),
        "context": base64.b64encode(labels.context).decode(),
    }
    (asked,) = read_request("decrypt", json.dumps(members).encode(), derived=bool(labels.context)).items
    if asked.error is not None:
        raise asked.error
    return asked.data, asked.associated
