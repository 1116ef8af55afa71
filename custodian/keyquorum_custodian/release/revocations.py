"""Applies the operators' revocations to requests, leases and cached appraisals.

Revocations are a bulletin of kind ``revocations``. It comes from the ledger, or as a file from the custodian's
admin, who needs no coordinator for this. If this custodian has never accepted such a bulletin, nothing is
revoked. If the bulletin has expired, or if the present operators did not sign it, all releases stop until a new one is
accepted.

The gate compares every request with the accepted document, so a revocation is in force at once, however many entries
and leases there are. The stored leases that match a version's new entries are revoked afterwards
(:meth:`Withdrawn.sweep`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from keyquorum_core.errors import Reason
from keyquorum_core.revocations import NOTHING, REVOCATIONS, Revocations, changes
from keyquorum_custodian.decide.documents import accumulated
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.offload import Work, on_the_spot
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.trust.bulletins import Accepted, Bulletins

__all__ = ["Withdrawn"]

_APPLIED: Final = "revocations-applied"
"""In the table ``meta``: the digest of the last document whose leases were all revoked."""


class Withdrawn:
    """One custodian's revocations. Use them from one thread only.

    ``require_known`` raises an error if the operators may have revoked more than this custodian knows.
    """

    def __init__(
        self,
        sources: Sources,
        bulletins: Bulletins,
        leases: Leases,
        keystore: Keystore,
        require_known: Callable[[], None],
    ) -> None:
        self._require_known = require_known
        self._sources = sources
        self._bulletins = bulletins
        self._leases = leases
        self._keystore = keystore
        applied = keystore.select("SELECT value FROM meta WHERE name = ?", _APPLIED)
        last = bulletins.last(REVOCATIONS)
        done = last is not None and applied == [(last.digest.encode(),)]
        self._known = last if last is not None and done else NOTHING
        self._applied = self._known.digest

    def current(self) -> Revocations:
        """Return the present revocations. Every request must be compared with them.

        Raises ``EXPIRED``, ``NOT_YET_VALID`` or ``SIGNATURE…`` if the latest document is not valid now, and ``STALE``
        if it may be missing. Nothing may be released then.
        """
        found = self._bulletins.find(REVOCATIONS)
        self._require_known()
        present = NOTHING if found is None else found.value
        upcoming = self._bulletins.known(REVOCATIONS).upcoming
        digest = "+".join((present.digest, *(each.digest for each in upcoming)))
        if digest != self._known.digest:
            present = accumulated(present, upcoming, digest)
            self._leases.end(present.revoked.keys() - self._known.revoked.keys(), Reason.REVOKED)
            self._known = present
        return self._known

    def require_unlisted(self, target: str, subject: str) -> None:
        """Raises ``REVOKED``. Unlike :meth:`current`, it needs no valid list: a new custodian must get its seeds."""
        for listed in self._sources.views(REVOCATIONS).each(lambda view: view.last(REVOCATIONS)):
            if listed is not None:
                listed.value.require_standing(target, subject)

    def require_signer(self, fingerprint: str) -> None:
        """For a change in the ledger, which is read only once, perhaps while the list has expired. Raises ``REVOKED``
        and ``STALE``."""
        self.require_unlisted("owner", fingerprint)
        self._require_known()

    async def accept(self, envelope: bytes, work: Work = on_the_spot) -> tuple[Accepted[Revocations], tuple[str, ...]]:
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
        known = self._known
        yield from self._leases.sweep()
        if known.digest != self._applied:
            with self._keystore.transaction():
                self._keystore.put_meta(_APPLIED, known.digest.encode())
            self._applied = known.digest
