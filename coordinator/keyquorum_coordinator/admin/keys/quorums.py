"""The committee and quorum rule of each epoch, read from its certificate. They can differ from the current roster's.

Certificates were verified before they were stored, and never change. They can be large, so only the quorum rule and the
digests are kept in memory, and the few certificates that workers got last.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache

from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.keys.stored_certificates import EpochId, pages, stored_certificates
from keyquorum_coordinator.pacing import Pacer
from keyquorum_coordinator.storage.database import Database, KeyRow
from keyquorum_coordinator.storage.rosters import older_rosters
from keyquorum_core.cache import Cache
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, MAX_CERTIFICATE, EpochCertificate
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.succession import MAX_EARLIER
from keyquorum_core.quorum import Quorum

_KEPT = 100_000  # the metrics ask for the active epoch of every key, in turn
_KEPT_WHOLE = 4


@dataclass(frozen=True, slots=True)
class CertifiedQuorum:
    """The quorum rule of an epoch. ``digest`` is the SHA-256 of the certificate's payload, in hex."""

    quorum: Quorum
    digest: str
    roster_digest: str
    policy: KeyPolicy
    created_at: int


@dataclass(frozen=True, slots=True)
class Handed:
    """A certificate (DSSE envelope) for a client that has the current roster. ``rosters`` has the earlier rosters back
    to the one that the certificate names."""

    certificate: bytes
    rosters: tuple[bytes, ...]


class CertifiedEpochs:
    """The certified epochs in the database. Each certificate is parsed once."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._known: Cache[tuple[str, int], CertifiedQuorum] = Cache(_KEPT)
        self._handed: Cache[str, Handed] = Cache(_KEPT_WHOLE)

    async def of(self, key_id: str, epoch: int) -> CertifiedQuorum | None:
        """The quorum rule of an epoch. None if this coordinator does not have the certificate yet."""
        where = key_id, epoch
        known = self._known.get(where)
        if known is None:
            envelope = (await stored_certificates(self._database, [where])).get(where)
            if envelope is None:
                return None
            known = self._known[where] = await asyncio.to_thread(_read, envelope)
        return known

    async def read_ahead(self, epochs: Sequence[EpochId], pacer: Pacer) -> None:
        """Prepare :meth:`of` for many epochs, without delaying callers. Raises ``STORAGE``."""
        for page in pages(epochs):
            if all(where in self._known for where in page):
                continue
            async with pacer.step():
                envelopes = await stored_certificates(self._database, page)
                self._known.update(await asyncio.to_thread(_read_all, envelopes))

    async def handed(self, key_id: str, epoch: int, roster: Roster, *, always: bool = False) -> Handed | None:
        """An epoch's certificate for a client that has ``roster``. None if this coordinator does not have it.

        Also None if the epoch's quorum rule is the roster's, unless ``always`` is set."""
        certified = await self.of(key_id, epoch)
        if certified is None or (certified.quorum == roster.quorum_of() and not always):
            return None

        def load(session: Session) -> Handed | None:
            row = session.get(KeyRow, (key_id, epoch))
            rosters = older_rosters(session, roster, certified.roster_digest)
            return None if row is None else Handed(row.certificate, tuple(rosters[:MAX_EARLIER]))

        if certified.roster_digest != roster.digest:  # an earlier roster may be missing, and come later
            return await self._database.read(load)
        handed = self._handed.use(certified.digest) or await self._database.read(load)
        if handed is not None and not handed.rosters:
            self._handed[certified.digest] = handed
        return handed


@lru_cache(maxsize=256)
def _shared(quorum: Quorum) -> Quorum:
    """One object for all equal rules. Almost all epochs have the same."""
    return quorum


def _read_all(envelopes: Mapping[EpochId, bytes]) -> dict[EpochId, CertifiedQuorum]:
    quorums = {}
    for where, envelope in envelopes.items():
        with suppress(KeyquorumError):  # whoever needs this epoch gets the error
            quorums[where] = _read(envelope)
    return quorums


def _read(envelope: bytes) -> CertifiedQuorum:
    payload = peek_payload(envelope, CERTIFICATE_TYPE, "epoch certificate", MAX_CERTIFICATE)
    plan = EpochCertificate.parse(payload).plan
    return CertifiedQuorum(
        _shared(plan.quorum), hashlib.sha256(payload).hexdigest(), plan.roster_digest, plan.policy, plan.created_at
    )
