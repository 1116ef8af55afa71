"""Recognises the caller's own private keys, and copies of them, so that no job or data set takes them along."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum.cluster.profile import Profile


class ProfileKeys:
    """The key files and TLS keys of a profile, and its state folder, which has the keys of jobs."""

    def __init__(self, files: Iterable[Path] = (), state_dir: Path | None = None) -> None:
        self._files = tuple(files)
        self.paths = frozenset(os.path.realpath(path) for path in (*self._files, state_dir) if path is not None)
        """Their real paths."""

    @staticmethod
    def of(profile: Profile) -> ProfileKeys:
        principals = [principal for principal in (profile.owner, profile.operator) if principal is not None]
        stored = [principal for principal in principals if principal.workload is None]
        files = [principal.key_file for principal in stored]
        files += [key for principal in stored for _, key in principal.tls.pairs]
        return ProfileKeys(files, profile.state_dir)

    @staticmethod
    def with_key_file(key_file: Path) -> ProfileKeys:
        """For work without a profile: ``NAME.key.json``, and the TLS keys that are created beside it."""
        name = glob.escape(key_file.name.removesuffix(".key.json"))
        return ProfileKeys([key_file, *key_file.parent.glob(f"{name}[.-]*key.pem")])

    @cached_property
    def _contents(self) -> set[bytes]:
        contents = set()
        for path in self._files:
            with suppress(FileNotFoundError):
                contents.add(path.read_bytes().strip())
        return contents - {b""}

    def are_in(self, content: bytes) -> bool:
        """Whether these bytes contain one of the keys."""
        return any(key in content for key in self._contents)

    def require_none_in(self, name: str, content: bytes) -> None:
        """Raises :class:`RefusedError` (``BUNDLE``) if the file with this name contains one of the keys."""
        if self.are_in(content):
            raise RefusedError(
                Reason.BUNDLE,
                f"{name} has a private key of your profile, which must stay on this machine",
                next_step="Move it out of what you send. To back up your keys, use `keyquorum identity backup`.",
            )

    def require_no_copy(self, name: str, path: str, size: int) -> None:
        """As :meth:`require_none_in`, but reads the file only if it has about the size of a key."""
        if any(0 <= size - len(key) <= 2 for key in self._contents):
            self.require_none_in(name, Path(path).read_bytes())
