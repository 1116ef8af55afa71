"""Accepts the operators' revocation lists, and applies them to stored leases and cached appraisals.

A list comes from the ledger, or as a file from the custodian's admin, who needs no coordinator for this.
:mod:`keyquorum_custodian.decide.revocations` compares every request with the lists, so a revocation is in force at
once, however many entries and leases there are. The stored leases that match new entries are revoked afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from keyquorum_core.errors import Reason
from keyquorum_core.revocations import NOTHING, REVOCATIONS, Revocations, changes
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.decide.documents import Accepted
from keyquorum_custodian.decide.revocations import RevocationChecks
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.offload import on_the_spot
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.trust.bulletins import Bulletins

_APPLIED: Final = "revocations-applied"
"""In the table ``meta``: the digest of the last document whose leases were all revoked."""


class CustodianRevocations(RevocationChecks):
    """One custodian's revocations: the checks, and what it stores. Use them from one thread only."""

    def __init__(
        self,
        sources: Sources,
        bulletins: Bulletins,
        leases: Leases,
        keystore: Keystore,
        require_known: Callable[[], None],
    ) -> None:
        self._bulletins = bulletins
        self._leases = leases
        self._keystore = keystore
        applied = keystore.select("SELECT value FROM meta WHERE name = ?", _APPLIED)
        last = bulletins.last(REVOCATIONS)
        done = last is not None and applied == [(last.digest.encode(),)]
        known = last if last is not None and done else NOTHING
        self._applied = known.digest
        super().__init__(sources, require_known, lambda revoked: leases.end(revoked, Reason.REVOKED), known)

    async def accept(
        self, envelope: bytes, work: Offload = on_the_spot
    ) -> tuple[Accepted[Revocations], tuple[str, ...]]:
        """Accept a revocations document. Any caller may deliver it, because operators signed it. ``work`` verifies it.

        Returns the document and one line of text for each change. Raises the errors of :meth:`Bulletins.take`.
        """
        before = self._bulletins.last(REVOCATIONS) or NOTHING
        accepted = await self._bulletins.take(REVOCATIONS, envelope, work)
        return accepted, await work(changes, before, accepted.value)

    def sweep(self) -> Iterator[None]:
        """Revoke the leases and delete the appraisals that new entries name, in steps of a few milliseconds.

        Releases can run between two steps. Raises ``STORAGE``. The next call, also after a restart, then continues.
        """
        known = self._union
        yield from self._leases.sweep()
        if known.digest != self._applied:
            with self._keystore.transaction():
                self._keystore.put_meta(_APPLIED, known.digest.encode())
            self._applied = known.digest
