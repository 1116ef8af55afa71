"""The operators and owners that this custodian trusts, read from files of its own operator. Unknown members are
refused.

- ``operators.json``, ``{"threshold": n, "operators": {name: identity}}``: the operators who may sign rosters and
  ceremony plans.
- ``owners/NAME.json``, ``{"name": NAME, "identity": identity}``: one file for each owner whose manifests are accepted.
  With ``"canary": true`` it is an owner for drills, who gets only canary keys. With ``"request": DIGEST`` it is a copy
  from the board, which ``delivery`` wrote. Such an owner counts only while the list of members has this digest.

An identity is base64 of 1984 bytes.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Callable, Mapping
from pathlib import Path

from keyquorum_core.crypto.signing import PUBLIC_IDENTITY_SIZE, PublicIdentity
from keyquorum_core.encoding import names
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.operators.roster import parse_operators
from keyquorum_custodian.decide.documents import Operators
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.file_stamps import Stamp, settled, stamp_of
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger

_MAX_OWNERS = 100_000


def load_operators(path: Path, what: str = "operators file") -> Operators:
    """Read an operators file. Raises ``NOT_FOUND`` or :class:`MalformedError`."""
    identities, threshold = parse_operators(read_bytes(path, what))
    return Operators(threshold, identities)


def _identity(fields: Fields, name: str) -> PublicIdentity:
    raw = fields.base64(name, min_bytes=PUBLIC_IDENTITY_SIZE, max_bytes=PUBLIC_IDENTITY_SIZE)
    return PublicIdentity.from_bytes(raw)


class OwnerFolder:
    """The owners' files, whether or not their owners still count. They are read again after each change. An unreadable
    file affects only its own owner.

    If a file is added, removed or renamed, the folder's stamp changes. If a file is rewritten in place, only its own
    stamp changes. A check for one owner therefore takes two ``stat`` calls, for the folder and for the owner's file, no
    matter how many owners there are.
    """

    def __init__(self, folder: Path) -> None:
        self._requests: dict[str, str] = {}
        self._folder, self._folder_text = folder, str(folder)
        self._folder_stamp: Stamp | None = None
        self._identities: dict[str, PublicIdentity] = {}
        self._canary: frozenset[str] = frozenset()
        self._stamps: dict[str, tuple[str, Stamp | None]] = {}
        self._broken: dict[str, str] = {}

    @property
    def broken(self) -> Mapping[str, str]:
        """The files that could not be read at the last look, each with its problem."""
        return self._broken

    def requests(self) -> Mapping[str, str]:
        """For each owner whose file is from the board, the digest of its request. Raises like :meth:`in_files`."""
        self._refresh(tuple(self._stamps))
        return self._requests

    def by_hand(self) -> Mapping[str, PublicIdentity]:
        """The owners whose files name no request, also those that no longer count. Raises like :meth:`in_files`."""
        from_board = self.requests()
        return {name: identity for name, identity in self._identities.items() if name not in from_board}

    def without_file(self, listed: frozenset[tuple[str, str]]) -> frozenset[tuple[str, str]]:
        """Of these names and requests, those with no file from that request. Raises like :meth:`in_files`."""
        self._refresh(tuple(name for name, _ in listed))
        return frozenset((name, request) for name, request in listed if self._requests.get(name) != request)

    def in_files(self) -> Mapping[str, PublicIdentity]:
        """The identities by name. Raises ``STORAGE`` if the folder cannot be read, and ``TOO_LARGE`` if there are too
        many owners."""
        self._refresh(tuple(self._stamps))
        return self._identities

    def in_file(self, name: str) -> PublicIdentity | None:
        """The identity in this owner's file, also if it no longer counts. Raises like :meth:`in_files`."""
        self._refresh((name,))
        return self._identities.get(name)

    def fingerprint_in_file(self, name: str) -> str:
        """According to the last look at the files, also if the owner no longer counts. Empty without a file."""
        return self._identities[name].fingerprint if name in self._identities else ""

    def request_of(self, name: str) -> str:
        """The digest of this owner's request, according to the last look at the files. Empty unless its file is from
        the board."""
        return self._requests.get(name, "")

    def _refresh(self, looked_at: tuple[str, ...]) -> None:
        """Read all files again if the folder has changed, or the file of an owner in ``looked_at``."""
        try:
            stamp = stamp_of(self._folder_text)
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE, "the owners' folder cannot be read", expected=self._folder, actual=error.strerror
            ) from None
        if stamp == self._folder_stamp and all(map(self._unchanged, looked_at)):
            return
        self._folder_stamp = None
        self._identities = self._read()
        self._folder_stamp = settled(stamp)

    def _unchanged(self, name: str) -> bool:
        known = self._stamps.get(name)
        if known is None:  # the owner has no file: a new one would have changed the folder's stamp
            return True
        path, stamp = known
        try:
            return stamp == stamp_of(path)
        except OSError:
            return False

    def _read(self) -> dict[str, PublicIdentity]:
        paths = sorted(self._folder.glob("*.json"))
        if len(paths) > _MAX_OWNERS:
            raise MalformedError(Reason.TOO_LARGE, "too many owners", expected=f"at most {_MAX_OWNERS}")
        out: dict[str, PublicIdentity] = {}
        canary: set[str] = set()
        requests: dict[str, str] = {}
        stamps: dict[str, tuple[str, Stamp | None]] = {}
        broken: dict[str, str] = {}
        for path in paths:
            with contextlib.suppress(OSError):  # reading the file below gives the exact error
                stamps[path.stem] = (str(path), settled(stamp_of(path)))
            try:
                out[path.stem], for_drills, request = _read_owner(path)
            except KeyquorumError as error:
                broken[path.name] = f"{error.reason}: {error.message}"
                continue
            if for_drills:
                canary.add(path.stem)
            if request:
                requests[path.stem] = request
        for name in broken.keys() - self._broken.keys():
            logger().error("owner file skipped: this custodian refuses its owner", file=name, problem=broken[name])
        self._stamps, self._broken, self._requests = stamps, broken, requests
        self._canary = frozenset(canary)
        return out

    def for_drills(self, name: str) -> bool:
        """Whether this owner gets only canary keys, according to the last look at the files."""
        return name in self._canary


class Owners(OwnerFolder):
    """The owners in a folder that the operators' list of members still admits.

    ``require_listed`` gets an owner's name and the digest of its request. It raises unless the members list both.
    ``require_not_removed`` does this job for a file that names no request, and gets its identity.
    """

    def __init__(
        self,
        folder: Path,
        require_listed: Callable[[str, str], None],
        require_not_removed: Callable[[str, PublicIdentity], None],
    ) -> None:
        super().__init__(folder)
        self._require_listed = require_listed
        self._require_not_removed = require_not_removed

    def all(self) -> Mapping[str, PublicIdentity]:
        """The identities of the owners that count, by name. Raises like :meth:`in_files`."""
        self._refresh(tuple(self._stamps))
        return {name: identity for name, identity in self._identities.items() if self._counts(name)}

    def identity(self, name: str) -> PublicIdentity:
        """An owner's identity. Raises :class:`RefusedError` (``UNKNOWN_OWNER``), and as ``require_listed``."""
        self._refresh((name,))
        found = self._identities.get(name)
        problem = self._broken.get(f"{name}.json")
        if problem is not None:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                "this custodian cannot read its file for the manifest's owner",
                expected=f"a valid file {name[:64]}.json",
                actual=problem,
                next_step="Ask the custodian's admin to remove the file and run `keyquorum-custodian owner add`.",
            )
        if found is None:
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                "this custodian does not know the manifest's owner",
                expected="an owner that this custodian's admin added",
                actual=name[:64],
                next_step="Ask the custodian's admin to run `keyquorum-custodian owner add`."
                " If this owner was removed on purpose, revoke the grants to it instead.",
            )
        self._require_standing(name)
        return found

    def ended(self) -> list[str]:
        """The owners added by hand that no longer count, according to the last look at the files."""
        return sorted(name for name in self._identities if name not in self._requests and not self._counts(name))

    def _counts(self, name: str) -> bool:
        try:
            self._require_standing(name)
        except KeyquorumError:
            return False
        return True

    def _require_standing(self, name: str) -> None:
        # The coordinator can keep a file alive by withholding the board. The list of members decides.
        if name in self._requests:
            self._require_listed(name, self._requests[name])
        else:
            self._require_not_removed(name, self._identities[name])


def _read_owner(path: Path) -> tuple[PublicIdentity, bool, str]:
    """Read an owner file. Returns the identity, whether the owner is for drills, and the digest of its request or an
    empty text. Raises :class:`KeyquorumError`."""
    what = f"owner file {path.name}"
    fields = Fields(loads(read_bytes(path, what, 64 << 10), what, max_depth=1), what)
    fields.literal("name", path.stem)
    names.check(names.PRINCIPAL, path.stem, "owner name")
    identity = _identity(fields, "identity")
    for_drills = "canary" in fields and fields.boolean("canary")
    request = fields.hex("request", 32).hex() if "request" in fields else ""
    fields.done()
    return identity, for_drills, request


def add_owner(
    folder: Path, public_file: bytes, *, canary: bool = False, request: str = ""
) -> tuple[str, PublicIdentity]:
    """Accept an owner from now on. ``public_file`` is the owner's ``NAME.pub.json`` (name, role, identity, HPKE key).

    With ``canary``, the owner gets only canary keys. With ``request``, it counts only while the members list that
    digest. Adding the same owner again changes nothing. Raises :class:`MalformedError`, ``ROLE`` (the file of an
    operator), ``EXISTS`` (the name has another identity or another ``canary``) or ``STORAGE``.
    """
    what = "public identity file"
    fields = Fields(loads(public_file, what, max_bytes=4 << 20, max_depth=1), what)
    name = fields.text("name", max_length=64)
    names.check(names.PRINCIPAL, name, "owner name")
    role = fields.text("role", max_length=32)
    identity = _identity(fields, "identity")
    if "hpke" in fields:
        fields.base64("hpke", max_bytes=2 << 20)
    fields.done()
    if role != "owner":
        raise RefusedError(Reason.ROLE, "this is not the file of an owner", expected="role owner", actual=role)
    owners = OwnerFolder(folder)
    known = owners.in_files().get(name)
    if known is not None and known != identity:
        raise StateError(
            Reason.EXISTS,
            f"there already is an owner {name} with another identity",
            expected=known.fingerprint,
            actual=identity.fingerprint,
            next_step=f"If the owner changed keys, remove {folder / name}.json first.",
        )
    if known is not None and owners.for_drills(name) != canary:
        raise StateError(
            Reason.EXISTS,
            f"there already is an owner {name} with other rights",
            expected="for canary keys only" if owners.for_drills(name) else "for all keys except canary keys",
            actual="for canary keys only" if canary else "for all keys except canary keys",
            next_step=f"Remove {folder / name}.json first.",
        )
    document: dict[str, object] = {"name": name, "identity": base64.b64encode(identity.to_bytes()).decode()}
    if canary:
        document["canary"] = True
    if request := request or owners.requests().get(name, ""):
        document["request"] = request
    replace_file(folder / f"{name}.json", f"{json.dumps(document, indent=1)}\n".encode(), mode=0o600)
    return name, identity
