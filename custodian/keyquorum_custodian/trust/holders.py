"""Remembers whose each request to join is. The ledger has only their digests."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.joining.request import JoinRequest
from keyquorum_custodian.config import REQUESTS
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.install import content_of

RESTORED: Final = ".restored"


class RequestIdentities:
    """The fingerprint in each owner's request, in a file with the request's digest as its name. The digest covers the
    identity, so it does not matter who has shown the request.

    ``NAME.by-hand`` has the fingerprint of the last ``owner add``, until the running custodian has recorded it.
    ``NAME.added`` has the digest of the list at the last ``owner add``, and ``NAME.listed`` the name's request in it.
    ``REQUEST.by-admin`` has the fingerprint that was added then.
    ``NAME.restored`` marks an owner from a backup without a list of members, until ``join`` or ``owner add``.
    ``copied`` has the listed requests whose keys have come from the board."""

    def __init__(self, directory: Path) -> None:
        self._folder = directory / REQUESTS

    def note(self, request: JoinRequest) -> None:
        """Raises ``STORAGE``."""
        if self.of(request.digest) != (fingerprint := request.person[1].fingerprint):
            replace_file(self._folder / request.digest, fingerprint.encode())

    def of(self, digest: str) -> str:
        """The fingerprint. For an unknown request it is a text that no other request has."""
        return self._read(digest) or f"request {digest}"

    def is_known(self, digest: str) -> bool:
        return bool(self._read(digest))

    def note_added(self, name: str, members: str, request: str, fingerprint: str) -> None:
        """Raises ``STORAGE``."""
        if request:
            replace_file(self._folder / f"{request}.by-admin", fingerprint.encode())
        replace_file(self._folder / f"{name}.listed", request.encode())
        replace_file(self._folder / f"{name}.added", members.encode())

    def added(self, name: str) -> tuple[str, str]:
        """The digests of that list and that request. Each can be empty."""
        return self._read(f"{name}.added"), self._read(f"{name}.listed")

    def by_admin(self, request: str) -> str:
        """The fingerprint that the admin has added while this request was listed, or an empty text."""
        return self._read(f"{request}.by-admin")

    def note_copied(self, requests: set[str]) -> None:
        """Raises ``STORAGE``."""
        if requests != self.copied():
            replace_file(self._folder / "copied", "\n".join(sorted(requests)).encode())

    def copied(self) -> set[str] | None:
        """None if it was never noted."""
        file = self._folder / "copied"
        return set(content_of(file).decode("ascii", "replace").split()) if file.exists() else None

    def note_restored(self, name: str) -> None:
        """Raises ``STORAGE``."""
        replace_file(self._folder / f"{name}{RESTORED}", b"yes")

    def restored(self) -> list[str]:
        return sorted(file.stem for file in self._folder.glob(f"[!.]*{RESTORED}"))

    def forget_restored(self, name: str) -> None:
        """Raises ``STORAGE``."""
        try:
            (self._folder / f"{name}{RESTORED}").unlink(missing_ok=True)
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{REQUESTS}/ cannot be written", actual=error.strerror) from None

    def announce(self, name: str, fingerprint: str) -> None:
        """Raises ``STORAGE``."""
        replace_file(self._folder / f"{name}.by-hand", fingerprint.encode())
        self.forget_restored(name)

    def announced(self) -> dict[str, str]:
        """The fingerprints, by name."""
        return {file.stem: found for file in self._folder.glob("[!.]*.by-hand") if (found := self._read(file.name))}

    def forget_announced(self, announced: dict[str, str]) -> None:
        """Raises ``STORAGE``."""
        try:
            for name, fingerprint in announced.items():
                if self._read(f"{name}.by-hand") == fingerprint:
                    (self._folder / f"{name}.by-hand").unlink(missing_ok=True)
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{REQUESTS}/ cannot be written", actual=error.strerror) from None

    def _read(self, file: str) -> str:
        with suppress(KeyquorumError):
            found = read_bytes(self._folder / file, "a note about an owner", 64).decode("ascii", "replace")
            # Two damaged files must not make two owners one.
            if SHA256_HEX.fullmatch(found):
                return found
        return ""
