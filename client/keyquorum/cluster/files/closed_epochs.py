"""Remembers which epochs take no new data, because a quorum has stated a later one or their erasure as decided.

Liars and a custodian that has missed that change are a quorum too, and could state such an epoch as the newest.

On disk, each number is an empty file. So neither a late answer nor another process can lower it.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from keyquorum_core.encoding.transcript import H

_CHANGING = threading.Lock()


class EndedEpochs:
    """The last ended epoch of each key, or 0.

    ``roster`` is the digest of the roster whose custodians have stated it. Replaced ones could invent a high number.
    """

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._known: dict[tuple[str, str], int] = {}

    def known(self, roster: str, key_id: str) -> int:
        """What this client has learned or read so far. Any thread may call this."""
        return self._known.get((roster, key_id), 0)

    def read(self, roster: str, key_id: str) -> int:
        """Also what other processes of the profile have learned."""
        self._raise_to(roster, key_id, max(_numbers(self._folder(roster, key_id)), default=0))
        return self.known(roster, key_id)

    def read_many(self, roster: str, key_ids: Iterable[str]) -> dict[str, int]:
        """As :meth:`read`, but keys without an ended epoch need no access to the disk."""
        stored = set[str]()
        with suppress(OSError):
            stored.update(os.listdir(self._state_dir / "ended-epochs"))
        return {each: (self.read if _name(roster, each) in stored else self.known)(roster, each) for each in key_ids}

    def note(self, roster: str, key_id: str, epoch: int) -> None:
        """Remember that all epochs up to this one have ended. With a read-only profile, only this client does."""
        if epoch <= self.known(roster, key_id) or epoch <= self.read(roster, key_id):
            return
        self._raise_to(roster, key_id, epoch)
        folder = self._folder(roster, key_id)
        with suppress(OSError):
            for each in (self._state_dir, folder.parent, folder):
                each.mkdir(mode=0o700, parents=True, exist_ok=True)
            (folder / str(epoch)).touch(mode=0o600)
            for lower in sorted(_numbers(folder))[:-1]:
                (folder / str(lower)).unlink(missing_ok=True)

    def _raise_to(self, roster: str, key_id: str, epoch: int) -> None:
        with _CHANGING:
            if epoch > self.known(roster, key_id):
                self._known[roster, key_id] = epoch

    def _folder(self, roster: str, key_id: str) -> Path:
        return self._state_dir / "ended-epochs" / _name(roster, key_id)


def _name(roster: str, key_id: str) -> str:
    return H("keyquorum/v1/ended-epochs", roster.encode(), key_id.encode()).hex()[:32]


def _numbers(folder: Path) -> list[int]:
    try:
        return [int(each.name) for each in folder.iterdir() if each.name.isdecimal()]
    except OSError:
        return []
