"""A cache of verified epoch certificates. A rotation reads the same certificate five times, a repair three times.

The cache finds certificates by the SHA-256 digest of their envelope. It also knows the digests of those that were
verified before the last start (:mod:`keyquorum_custodian.keys.verified_epochs`).
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Final

from keyquorum_core.ceremony.certified import read_certificate, verify_certificate
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.offload import at_once, on_the_spot

_KEPT: Final = 64
_KEPT_BYTES: Final = 16 << 20
_SMALL: Final = 1 << 16


class Certificates:
    """One custodian's cache of verified certificates. It drops the least recently used ones. Used from the keystore's
    thread."""

    def __init__(self, keystore: Keystore) -> None:
        self._keystore = keystore
        self._opened: OrderedDict[bytes, EpochCertificate] = OrderedDict()
        self._bytes = 0
        self._last = b"", hashlib.sha256().digest()
        """The last envelope and its digest. Each step of a rotation asks for the same one."""
        self._roster: tuple[str, Roster] | None = None
        self.verified: set[bytes] = set()
        """SHA-256 digests of envelopes that this custodian has verified. A roster that it accepted stays accepted."""

    async def open(self, envelope: bytes, work: Offload = on_the_spot) -> EpochCertificate:
        """Verify a certificate, or take it from the cache.

        It must be signed by all custodians that it does not name as absent. Its committee and quorum rule must be those
        of the roster that its plan names, and this custodian must have accepted that roster. Raises ``SIGNATURE…``,
        ``CEREMONY``, ``QUORUM_RULE``, or ``ROSTER`` for an unknown roster.
        """
        if envelope == self._last[0]:
            digest = self._last[1]
        else:
            digest = hashlib.sha256(envelope).digest()
            self._last = (envelope, digest) if len(envelope) <= _SMALL else self._last
        known = self._opened.get(digest)
        if known is not None:
            self._opened.move_to_end(digest)
            return known
        unverified, found = await work(read_certificate, envelope)
        if digest not in self.verified:
            await work(verify_certificate, unverified, found, self.roster(found.plan.roster_digest))
            self.verified.add(digest)
        self._keep(digest, found)
        return found

    def open_now(self, envelope: bytes) -> EpochCertificate:
        """:meth:`open` as a normal function, without a separate thread."""
        return at_once(self.open(envelope))

    def certified(self, certificate: EpochCertificate, custodian: str) -> RosterCustodian | None:
        """A custodian's roster entry from when the epoch was certified; None if it was not in the committee. Raises
        ``ROSTER``."""
        if custodian not in certificate.plan.quorum.ids:
            return None
        return self.roster(certificate.plan.roster_digest).custodian(custodian)

    def roster(self, digest: str) -> Roster:
        """A roster that this custodian accepted. Raises ``ROSTER``."""
        if self._roster is None or self._roster[0] != digest:
            stored = self._keystore.roster_payload(digest)
            if stored is None or hashlib.sha256(stored).hexdigest() != digest:
                raise RefusedError(
                    Reason.ROSTER,
                    "the epoch certificate names a roster that this custodian never accepted",
                    expected="a roster that this custodian accepted",
                    actual=digest,
                )
            self._roster = digest, Roster.parse(stored)
        return self._roster[1]

    def _keep(self, digest: bytes, certificate: EpochCertificate) -> None:
        if digest in self._opened:  # two steps opened it at the same time
            return
        self._opened[digest] = certificate
        self._bytes += len(certificate.to_payload())
        while len(self._opened) > 1 and (len(self._opened) > _KEPT or self._bytes > _KEPT_BYTES):
            _, dropped = self._opened.popitem(last=False)
            self._bytes -= len(dropped.to_payload())
