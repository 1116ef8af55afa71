"""Holds the user's keys and connections for the console, and follows new rosters while it runs."""

from __future__ import annotations

import asyncio
import functools
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum.admin.proposals.joining import catch_up
from keyquorum.aio import AsyncClient
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.files.keyfiles import PassphraseSource, passphrase_for
from keyquorum.cluster.profile import load_profile
from keyquorum.cluster.progress import silent
from keyquorum.jobs.outcomes.results import JobFailedError, Result
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import require_in_date
from keyquorum_runtime.joining.memory import JoiningStore

_ROSTER_SECONDS: Final = 60


class ConsoleClient(AsyncClient):
    """The client, with the methods that only the console needs."""

    async def unlock(self) -> None:
        """Open the key files now, while the caller still looks at the terminal."""
        for each in filter(None, (self.profile.owner, self.profile.operator)):
            await self._session.unlocked(each.role)

    def changes(self, role: str) -> ClusterChanges:
        """Asks the custodians about the ledger's changes, as ``role``."""
        return ClusterChanges(self._session.connection(role), self.profile)

    async def ending(self, job_id: str) -> Result:
        """The verified result of an ended job, also of a failed one. It is closed, and has no output files."""
        try:
            result = await self._jobs.result_now(job_id, silent, only_log=True)
        except JobFailedError as error:
            result = error.result
        result.close()
        return result


class ConsoleUser:
    """Provides a client for the profile at ``path``. It asks once for the passphrase of each key file."""

    def __init__(self, path: Path, passphrase: PassphraseSource) -> None:
        self.path = path
        self.passphrase = functools.cache(lambda key_file: passphrase_for(key_file, passphrase))
        self._clients: list[ConsoleClient] = []  # earlier ones may still follow a job
        self._looked = time.monotonic()

    @property
    def joined(self) -> bool:
        """Whether ``keyquorum join`` has connected the profile to a board."""
        return JoiningStore(self.path.parent).begun

    async def client(self) -> ConsoleClient:
        """Verifies the profile again, as each command does. Raises the errors of :func:`load_profile`."""
        if time.monotonic() - self._looked > _ROSTER_SECONDS and self.joined:
            self._looked = time.monotonic()
            with suppress(KeyquorumError):  # the pinned roster stays in use
                await asyncio.to_thread(catch_up, self.path)
        profile = await asyncio.to_thread(load_profile, self.path, expired=True)
        # A read-only file keeps its roster. The coordinator could hide the later ones, and answer as its quorum.
        if self._clients and profile.roster.digest in self._clients[-1].profile.earlier:
            profile = self._clients[-1].profile
        require_in_date(profile.roster, max(int(time.time()), profile.roster.issued_at))
        if not self._clients or self._clients[-1].profile.roster.digest != profile.roster.digest:
            self._clients.append(ConsoleClient(profile, passphrase=self.passphrase))
        return self._clients[-1]

    async def close(self) -> None:
        self.passphrase.cache_clear()
        for each in self._clients:
            await each.close()
