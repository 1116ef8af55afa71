"""Recognises an encrypted file by its first bytes."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from keyquorum.addons.recovery import age_file
from keyquorum.addons.recovery.derived import locked_mapping
from keyquorum.addons.recovery.locked_items import Locked, first_that_opens, remarks_on, require_owner
from keyquorum.addons.recovery.small_secrets import Labels, locked_secrets
from keyquorum.cluster.files.streams import open_file, writing
from keyquorum.cluster.progress import silent
from keyquorum.data.formats.mapping_header import MAGIC as MAPPING_MAGIC
from keyquorum.data.sealed.file import decrypt_sealed, read_sealed
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets import body
from keyquorum_core.job import data_file
from keyquorum_core.job.artifact import decrypt_stream
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.items import NamedKey, SealedKey

_SUFFIXES: Final = (".kqs", ".kqd", ".kq", ".age")
_FRONT_BYTES: Final = 1 << 16
"""Each format has random bytes within these."""


def locked_file(path: Path, owner: LoadedKeys, labels: Labels) -> Locked:
    """Reads only what names the key. Raises :class:`KeyquorumError` if the owner cannot ask for that."""
    with open_file(path) as file:
        front = file.read(_FRONT_BYTES)
        size = file.seek(0, os.SEEK_END)
    return replace(_recognised(path, front, owner, labels), source=f"{size}:{hashlib.sha256(front).hexdigest()}")


def _recognised(path: Path, front: bytes, owner: LoadedKeys, labels: Labels) -> Locked:
    name = path.stem if path.suffix in _SUFFIXES else path.name
    if front.startswith(body.MAGIC):
        return _sealed(path, name, owner.name)
    if front.startswith((data_file.MAGIC, data_file.UNCONFIRMED_MAGIC)):
        return _under_data_key(path, name, owner.name)
    if front.startswith(MAPPING_MAGIC):
        return locked_mapping(path, f"{name}.json", owner.name)
    if front.lstrip().startswith(age_file.FIRST_LINES):
        return age_file.locked_age_file(path, name, owner)
    return locked_secrets(path, name, owner.name, labels)


def _sealed(path: Path, name: str, owner: str) -> Locked:
    header = read_sealed(path)
    require_owner(header.description.owner, owner)
    item = SealedKey(header)

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        decrypt_sealed(keys.unsealed(item), path, out, silent, digest=header.digest)
        return remarks_on(header)

    return Locked(name, (item,), open_)


def _under_data_key(path: Path, name: str, owner: str) -> Locked:
    with open_file(path) as file:
        preamble = data_file.read_preamble(file)
    header = preamble.header
    require_owner(header.owner, owner)
    items = tuple(NamedKey(header.key_id, key.epoch, data_file.PURPOSE, header.name) for key in header.keys)

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        def unwrap(number: int) -> bytes:
            data_key = keys.derived(items[number], [bytes.fromhex(header.keys[number].key_check)]).key
            return preamble.unwrap(data_key.purpose_key("data"), number)

        file_key = first_that_opens(range(len(items)), unwrap)
        with open_file(path) as file, writing(out) as sink:
            file.seek(data_file.PREAMBLE_BYTES)
            decrypt_stream(file_key, file, sink, header.binding())
        return ()

    return Locked(name, items, open_)
