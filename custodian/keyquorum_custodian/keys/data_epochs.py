"""The epochs of the data sets in a request. A custodian that has joined later knows them only from the ledger.

It checks such data like any other, but has no parts of its key (docs/spec/data-set.md, "Decryption").
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.cache import Cache
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.errors import RefusedError, StateError
from keyquorum_custodian.decide.records import require_not_erased
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keys.epochs import EpochsInUse, HeldEpoch
from keyquorum_custodian.keys.verified_epochs import EpochCertificateFacts
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.ledger.changes import LedgerChanges

_KEPT: Final = 256


class DataEpochFinder:
    """Finds the epoch of a header for the custodian ``me``. Use it from one thread only."""

    def __init__(
        self, me: str, epochs: EpochsInUse, restore_state: RestoreState, changes: LedgerChanges, sources: Sources
    ) -> None:
        self._me = me
        self._epochs = epochs
        self._restore_state = restore_state
        self._changes = changes
        self._sources = sources
        self._certified: Cache[str, tuple[EpochCertificateFacts, bool]] = Cache(_KEPT)

    def in_use(self, header: DataSetHeader) -> HeldEpoch | EpochCertificateFacts:
        """The held epoch, or the facts of one that was made for other custodians. Raises as
        :meth:`EpochsInUse.active`."""
        # A restored custodian could open data whose epoch the others have destroyed.
        self._restore_state.require_served(header.key_id, header.epoch)
        try:
            return self._epochs.active(header.key_id, header.epoch)
        except (RefusedError, StateError):
            if (facts := self._of_others(header)) is None:
                raise
        # Liars that are a quorum of the earlier rule could keep a job's lease alive with seeds that they did not erase.
        self._sources.views().require(lambda view: require_not_erased(view, header.key_id, header.epoch))
        return facts

    def _of_others(self, header: DataSetHeader) -> EpochCertificateFacts | None:
        # A packed job has no other key than the one in its header.
        if header.description.layout == "job":
            return None
        if (found := self._changes.certificate_of(header.key_id, header.epoch)) is None:
            return None
        if (known := self._certified.get(found.digest)) is None:
            certificate = peek_certificate(found.content)
            known = self._certified[found.digest] = (
                EpochCertificateFacts.of(certificate, ()),
                self._me in certificate.plan.quorum.ids,
            )
        facts, is_member = known
        # A member that lacks its seeds must refuse. The coordinator would count on its parts, and spend a grant's run.
        return None if is_member else facts
