"""Writes the recovery copy of a key file and its profile.

Invariant: a copy has nothing from the state folder, and its profile names a new one. Two machines that shared a reserve
of key slots would encrypt different secrets under the same slot.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum.cluster.files.profile_settings import OperatorSection, OwnerSection, ProfileFile
from keyquorum.cluster.profile import ROSTERS, load_profile
from keyquorum_core.crypto.keywrap import KEYS_PURPOSE, keys_from, unwrap
from keyquorum_core.crypto.recovery_copy import MAX_COPY, RecoveryCopy, wrap_with_code
from keyquorum_core.encoding.setting_fields import read_table
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.operators.roster import MAX_ROSTER, peek_roster
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.memory import MEMORY, JoiningStore

PROFILE: Final = "profile.toml"
SUFFIX: Final = ".kqrecovery"


class CopyWriter:
    """The copies of one key file. ``profile`` need not exist yet, and is None for keys that have no profile.

    Raises ``PASSPHRASE``, ``NOT_FOUND`` and :class:`MalformedError`."""

    def __init__(self, key_file: Path, passphrase: str, profile: Path | None) -> None:
        self._key_file = read_bytes(key_file, "key file")
        self._keys = unwrap(self._key_file, passphrase, KEYS_PURPOSE)
        self._profile = profile
        keys = keys_from(self._keys)
        self.public = PublicKeys(keys.name, keys.role, keys.identity.public, keys.recipient.public)

    def unused_path(self, folder: Path, stem: str) -> Path:
        """A place for a copy in this folder, which has no other file than an earlier copy of the same keys."""
        path, number = folder / f"{stem}{SUFFIX}", 1
        while path.exists() and self._earlier(path) is None:
            number += 1
            path = folder / f"{stem}-{number}{SUFFIX}"
        return path

    def has_code(self, path: Path) -> bool:
        """Whether this file is a copy of the same keys, and has a recovery code."""
        earlier = self._earlier(path)
        return earlier is not None and bool(earlier.key_file_by_code)

    def write(self, path: Path, code: str = "") -> None:
        """Write a copy, read it back, and decrypt it. Without a ``code``, that of an earlier copy there stays valid.

        Raises ``EXISTS`` for a file that is not a copy of the same keys, and ``STORAGE``."""
        earlier = self._earlier(path)
        if earlier is None and path.exists():
            raise StateError(
                Reason.EXISTS,
                f"{path} exists, and is not a recovery copy of these keys; it was not changed",
                next_step="Choose another file.",
            )
        by_code = wrap_with_code(self._keys, code) if code else earlier.key_file_by_code if earlier else b""
        files = self._files()
        data = RecoveryCopy.seal(self._keys, self._key_file, by_code, files).encode()
        self._verify(data, files, code)  # a bad copy must not replace a good one
        replace_file(path, data, mode=0o600)  # `write_new` needs hard links, which USB drives often lack
        self._verify(read_bytes(path, "recovery copy", MAX_COPY), files, code)

    def _verify(self, data: bytes, files: Mapping[str, bytes], code: str) -> None:
        """The passphrase has just opened the same key file, so comparing that saves a second run of Argon2id."""
        copy = RecoveryCopy.parse(data)
        keys = copy.keys_by_code(code) if code else self._keys
        if copy.key_file != self._key_file or not hmac.compare_digest(keys, self._keys) or copy.files(keys) != files:
            raise UnavailableError(
                Reason.STORAGE, "the recovery copy differs from what was written", next_step="Choose another drive."
            )

    def _earlier(self, path: Path) -> RecoveryCopy | None:
        try:
            copy = RecoveryCopy.parse(read_bytes(path, "recovery copy", MAX_COPY))
            copy.files(self._keys)
        except KeyquorumError:
            return None
        return copy

    def _files(self) -> dict[str, bytes]:
        name, role = self.public.name, self.public.role
        files = {f"{name}.pub.json": self.public.to_bytes()}
        if self._profile is None:
            return files
        memory = JoiningStore(self._profile.parent)
        if memory.begun and str(memory.request) == f"{role} {name}":
            files[MEMORY] = memory.snapshot()
            files[f"{name}-key.pem"] = read_bytes(self._profile.parent / f"{name}-key.pem", "TLS key")
        if self._profile.exists():
            files |= _profile_files(self._profile, role, files.get(f"{name}-key.pem"))
        return files


def _profile_files(profile: Path, role: str, joined_with: bytes | None) -> dict[str, bytes]:
    """The profile for one role, and the files that it names. A profile that was written by hand can name any paths, so
    the copy gets the layout of ``join``. ``joined_with`` is the TLS key in the request to join."""
    verified = load_profile(profile, expired=True)
    fields = parse_toml(read_bytes(profile, "profile"), f"profile {profile}")
    written = read_table(ProfileFile, fields, profile.parent)
    table = written.owner if role == "owner" else written.operator
    if table is None:
        raise StateError(Reason.ROLE, f"the profile has no section [{role}]")
    section = read_table(OwnerSection if role == "owner" else OperatorSection, table, profile.parent)

    tls_key = read_bytes(section.tls_key, "TLS key")
    tls = section.name if joined_with in (None, tls_key) else f"{section.name}.issued"
    files = {
        "roster.json": verified.roster_envelope,
        "operators.json": read_bytes(written.operators, "operators file"),
        f"{tls}-key.pem": tls_key,
        f"{tls}-cert.pem": read_bytes(section.tls_certificate, "TLS certificate"),
    }
    if written.drill is not None:
        files["drill.pub.json"] = read_bytes(written.drill, "public key file")
    for path in (written.roster.parent / ROSTERS).glob("*.json") if verified.earlier else ():
        envelope = read_bytes(path, "earlier roster", 2 * MAX_ROSTER)
        if (roster := peek_roster(envelope)).digest in verified.earlier:
            files[f"{ROSTERS}/{roster.version}.json"] = envelope

    top = _toml(
        cluster=written.cluster,
        coordinator=written.coordinator,
        coordinator_name=written.coordinator_name,
        roster="roster.json",
        operators="operators.json",
        roster_sha256=verified.roster.digest,
        state_dir="state",
        default_key=written.default_key,
        drill="drill.pub.json" if written.drill else "",
    )
    own = _toml(
        name=section.name,
        key=f"{section.name}.key.json",
        tls_certificate=f"{tls}-cert.pem",
        tls_key=f"{tls}-key.pem",
        acts_for=section.acts_for if isinstance(section, OwnerSection) else "",
    )
    return files | {PROFILE: f"{top}\n[{role}]\n{own}".encode()}


def _toml(**settings: str) -> str:
    return "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items() if value)
