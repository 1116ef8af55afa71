"""Finds the listed owners whose keys this custodian has not got from the board yet.

The ledger's list of members has only the digests of requests. Without their keys, the list is not in force here.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.documents import ADMITTED, MEMBERS
from keyquorum_custodian.trust.bulletins import Bulletins
from keyquorum_custodian.trust.owners import Owners
from keyquorum_runtime.joining.memory import JoiningStore

ADDED: Final = "added owners"
"""The note with the requests whose keys were copied once. If such a file is gone, the admin has removed it."""
_NAMES_SHOWN: Final = 5


class AwaitedOwners:
    """A custodian without a board awaits no one: its admin adds the owners. Used from one thread."""

    def __init__(self, bulletins: Bulletins, owners: Owners, memory: JoiningStore) -> None:
        self._bulletins, self._owners, self._memory = bulletins, owners, memory
        self._digest = ""
        self._awaited: frozenset[tuple[str, str]] = frozenset()

    def held_back(self) -> list[str]:
        """The digest of the accepted list of members, if an owner is awaited."""
        return [self._bulletins.digest(MEMBERS)] if self._names() else []

    def warnings(self) -> list[str]:
        found = {
            "these listed owners' keys are not on the board, or the admin has added other keys for them": self._names(),
            "the list of members has removed these owners' entries; remove their files, or repeat `owner add`": (
                self._owners.ended()
            ),
        }
        return [
            f"{text}: {', '.join(names[:_NAMES_SHOWN])}" + " and others" * (len(names) > _NAMES_SHOWN)
            for text, names in found.items()
            if names
        ]

    def _names(self) -> list[str]:
        digest = self._bulletins.digest(MEMBERS)
        if not digest:
            return []
        # A fault of the disk must not stop statements about other changes. The owners then stay awaited.
        with suppress(KeyquorumError):
            if digest != self._digest:
                self._awaited = self._bulletins.last(ADMITTED) or frozenset()
                self._awaited, self._digest = self._never_added(self._awaited), digest
            if self._awaited:
                self._awaited = self._owners.without_file(self._awaited)
        return sorted(name for name, _ in self._awaited)

    def _never_added(self, listed: frozenset[tuple[str, str]]) -> frozenset[tuple[str, str]]:
        if not self._memory.begun:
            return frozenset()
        added = set(json.loads(self._memory.get(ADDED) or "[]"))
        return frozenset((name, request) for name, request in listed if request not in added)
