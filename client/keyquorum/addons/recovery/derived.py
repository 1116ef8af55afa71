"""Keys that an owner has derived, and the mappings of tokens that such a key encrypts."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final, cast

from keyquorum.addons.prepare.mapping import read_mapping
from keyquorum.addons.recovery.locked_items import Locked, require_owner, write_plaintext
from keyquorum.cluster.files.streams import open_file
from keyquorum.data.formats.mapping_header import read_header
from keyquorum_core.derivation import PURPOSES
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.items import NamedKey

_DERIVED: Final = re.compile(r"([^:]+):([0-9]{1,15}):([^:]+):([^:]+)(?::([0-9a-f]{32}))?")


def locked_key(text: str) -> Locked:
    """For ``KEY:EPOCH:PURPOSE:NAME``, with ``:KEY_CHECK`` if that is known. The output is a JSON object."""
    parts = _DERIVED.fullmatch(text)
    if parts is None:
        expected = "KEY:EPOCH:PURPOSE:NAME, or KEY:EPOCH:PURPOSE:NAME:KEY_CHECK with 32 hex digits"
        raise MalformedError(Reason.MALFORMED, "this names no derived key", expected=expected, actual=ascii(text[:200]))
    item = NamedKey(parts[1], int(parts[2]), parts[3], parts[4])
    checks = [bytes.fromhex(parts[5])] if parts[5] else []

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        key = keys.derived(item, checks).key
        members = {
            "confirmed": bool(checks),
            "context": key.context.hex(),
            "key_check": key.key_check.hex(),
            "root": key.root.hex(),
            "purpose_keys": {purpose: key.purpose_key(purpose).hex() for purpose in PURPOSES},
        }
        write_plaintext(out, json.dumps(members, indent=1).encode() + b"\n")
        return () if checks else ["no key check confirms it. Try it on your data, and encrypt nothing with it"]

    ending = "json" if checks else "unconfirmed.json"
    name = f"keys/{item.key_id}.{item.epoch}.{item.purpose}.{item.name}.{ending}"
    return Locked(name, (item,), open_, source=text, confirmed=bool(checks))


def locked_mapping(path: Path, name: str, owner: str) -> Locked:
    """The output is a JSON object with the value of each token."""
    with open_file(path) as file:
        header = read_header(cast(BinaryIO, file))
        start = file.tell()
    require_owner(header.owner, owner)
    item = NamedKey(header.key_id, header.epoch, "tokenize", header.name)

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        key = keys.derived(item, [bytes.fromhex(header.key_check)]).key
        with open_file(path) as file:
            file.seek(start)
            values = read_mapping(cast(BinaryIO, file), header, key.purpose_key("mapping"))
        write_plaintext(out, json.dumps(values, indent=1, ensure_ascii=False).encode() + b"\n")
        return ()

    return Locked(name, (item,), open_)
