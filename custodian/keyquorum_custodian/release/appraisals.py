"""A cache of accepted appraisals that survives restarts. Evidence is not verified again until its appraisal expires.

The cache key consists of the digests of the evidence document, the reference values, the inventory and the policy. If
one of these documents changes, all earlier appraisals are ignored. An appraisal was made while this custodian's nonce
was current. Each later request only checks that it has not expired and that it meets the manifest's requirements (the
gate does that). New appraisals are written to the keystore after the answer (:meth:`Appraisals.flush`). They are sealed
there, so that only this custodian can have written them. Revocations delete them (:meth:`Appraisals.drop`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

from keyquorum_core.attestation.appraisal import Appraisal, appraise
from keyquorum_core.attestation.evidence_type import FOREVER
from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.cache import Cache
from keyquorum_core.collateral.objections import check_against
from keyquorum_core.encoding.transcript import H
from keyquorum_custodian.decide.release.workers import common_appraisal
from keyquorum_custodian.decide.views import Sources, Views
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.appraisal_codec import decode, encode
from keyquorum_custodian.release.tpm_counters import Tpms
from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.trust.collateral import KeptCollateral

if TYPE_CHECKING:
    from keyquorum_core.attestation.services import AttestationService

_CAPACITY = 1024
_STEP = 32  # appraisals to decrypt at a time, in about 2 ms


class Appraisals:
    """One custodian's cache of appraisals. The attestation services that it requires are part of the cache key."""

    def __init__(
        self,
        sources: Sources,
        own_id: str,
        windows: Windows,
        keystore: Keystore,
        tpms: Tpms,
        services: Sequence[AttestationService],
        collateral: KeptCollateral,
        policy_digest: Callable[[], str],
    ) -> None:
        self._collateral = collateral
        self._services = services
        self._sources = sources
        self._policy_digest = policy_digest
        self._own_id = own_id
        self._windows = windows
        self._keystore = keystore
        self._tpms = tpms
        self._digests: tuple[str, ...] = ()
        self._context = b""
        self._kept: Cache[bytes, Appraisal] = Cache(_CAPACITY)
        self._compared: Cache[bytes, tuple[bytes, int]] = Cache(_CAPACITY)
        self._unsaved: dict[bytes, Appraisal] = {}

    def appraise(self, document: bytes, digest: bytes, required_types: Collection[str], now: int) -> Appraisal:
        """Return the appraisal of ``document`` at ``now``. ``digest`` is the document's SHA-256.

        Raises the errors of :func:`keyquorum_core.attestation.appraisal.appraise`. If reference values or inventory are
        missing or expired, it raises the error of :meth:`View.required`.
        """
        views = self._sources.views(REFERENCE_VALUES, INVENTORY)
        self._follow(views)
        kept = self._kept.get(digest)
        if kept is None:
            kept = self._load(digest, now)
        if kept is None or not kept.holds_at(now):
            judge = partial(
                appraise,
                document,
                required_types=required_types,
                now=now,
                own_id=self._own_id,
                current_nonces=self._windows.current_nonces(),
                tpm=self._tpms,
                services=self._services,
            )
            kept = common_appraisal(views, judge)
            self._compared.pop(digest, None)
            self._compare_with_collateral(views, document, digest, now)
            self._tpms.remember(kept.tpm_states)
            self._unsaved[digest] = kept
            self._kept[digest] = kept
            if len(self._unsaved) > _CAPACITY:  # only if the disk is full; the evidence is then verified again
                del self._unsaved[next(iter(self._unsaved))]
        else:
            self._kept[digest] = kept
            # Evidence that was accepted for one job could lack a type that this job requires.
            kept.require_types(required_types)
            # The coordinator could send evidence again that was accepted before its vendor revoked the chip.
            self._compare_with_collateral(views, document, digest, now)
        return kept

    def _compare_with_collateral(self, views: Views, document: bytes, digest: bytes, now: int) -> None:
        """Once for each bundle, and again when an exception ends, or one of the bundle's files begins."""
        # Another thread replaces the bundle, and then its digest. In this order, no new bundle counts as compared.
        bundle_digest = self._collateral.digest
        bundle = self._collateral.bundle
        compared_with, due_at = self._compared.get(digest, (b"", 0))
        if bundle is None or (compared_with == bundle_digest and now < due_at):
            return
        references = [each.value for each in views.versions(REFERENCE_VALUES)]
        for reference in references:
            # A host could leave out the vendor's list that revokes its chip.
            check_against(bundle, document, reference, now)
        dates = [until + 1 for each in references for _, until in each.grace_periods]
        dates += [span.issued_at for span in bundle.spans.values()]
        self._compared[digest] = bundle_digest, min((each for each in dates if each > now), default=FOREVER)

    def flush(self, now: int) -> None:
        """Write new appraisals to the keystore. Raises ``STORAGE``; the next call then tries again."""
        states = self._tpms.unsaved()
        if not self._unsaved and not states:
            return
        rows = [(digest, self._context, kept.not_after, encode(kept)) for digest, kept in self._unsaved.items()]
        self._keystore.save_appraisals(rows, states, now)
        self._unsaved.clear()
        self._tpms.saved()

    def rules_changed(self, before: Appraisal, now: int) -> bool:
        """Whether an unchanged machine might be refused now: by other documents, or after a grace period."""
        views = self._sources.views(REFERENCE_VALUES, INVENTORY)
        used = before.reference_digest, before.inventory_digest
        # No one is quarantined for a document that is not decided, or not accepted.
        if any(
            views.each(lambda view: (view.required(REFERENCE_VALUES).digest, view.required(INVENTORY).digest) != used)
        ):
            return True
        reference = views.newest.required(REFERENCE_VALUES).value
        return any(before.attested_at <= until < now for _, until in reference.grace_periods)

    def drop(self, hardware: Collection[str]) -> Iterator[None]:
        """Delete every appraisal of this hardware (``kind:id``), in steps of a few milliseconds.

        The caller must also refuse the hardware from now on, because the same appraisal could be made again. Raises
        ``STORAGE``.
        """

        def meant(kept: Appraisal) -> bool:
            return any(str(each) in hardware for each in kept.hardware)

        for digest in [digest for digest, kept in {**self._kept, **self._unsaved}.items() if meant(kept)]:
            self._kept.pop(digest, None)
            self._unsaved.pop(digest, None)
        last = b""
        while rows := self._keystore.appraisals(last, _STEP):
            last = rows[-1][0]
            gone = [digest for digest, verdicts in rows if any(meant(decode(each)) for each in verdicts)]
            if gone:
                self._keystore.drop_appraisals(gone)
            yield

    def _follow(self, views: Views) -> None:
        """Clear the cache in memory if one of the documents has changed."""
        reference, *later_references = views.versions(REFERENCE_VALUES)
        inventory, *later_inventories = views.versions(INVENTORY)
        later = (each.digest for each in (*later_references, *later_inventories))
        digests = reference.digest, inventory.digest, self._policy_digest(), *later
        if digests != self._digests:
            self._digests = digests
            services = (json.dumps(asdict(each)) for each in self._services)
            self._context = H("keyquorum/v1/appraisal-context", *(each.encode() for each in (*digests, *services)))
            self._kept.clear()
            self._compared.clear()
            self._unsaved.clear()

    def _load(self, digest: bytes, now: int) -> Appraisal | None:
        row = self._keystore.appraisal(digest, self._context, now)
        return None if row is None else decode(row)
