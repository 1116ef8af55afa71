"""Keeps this custodian's own copy of the vendors' newest revocations, so that a worker's host cannot hide them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cryptography.x509 import ReasonFlags, ocsp

from keyquorum_core.attestation.formats.collateral_files import ValidityPeriod, kind_of, reading, span_of
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.changes.state import InForce
from keyquorum_core.changes.topics import document_topic
from keyquorum_core.collateral.bundle import CUSTODIANS, MAX_BUNDLE, SIGNER, CollateralBundle, Signers, open_bundle
from keyquorum_core.collateral.objections import max_ages
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.decide.collateral import appointment_in
from keyquorum_custodian.decide.views import Views
from keyquorum_custodian.trust.bulletins import Bulletins, replace_file
from keyquorum_runtime.disk.files import read_bytes


class KeptCollateral:
    """The bundle in the file ``path``. It stays in use after it expires, because it can only refuse workers.

    Invariant: a vendor's final revocation stays until a file of the same name replaces it. Those that the bundle
    lacks are in a folder beside it, and ``bundle`` has them too."""

    def __init__(self, path: Path, by: Signers, bulletins: Bulletins, clock: Callable[[], float]) -> None:
        self._path, self._by, self._bulletins, self._clock = path, by, bulletins, clock
        self.bundle: CollateralBundle | None = None
        self.digest = b""
        self._problem = ""
        self._folder = path.with_suffix(".earlier")
        self._earlier = dict(_revocations_in(self._folder))
        if path.exists():
            try:
                envelope = read_bytes(path, "the collateral bundle", MAX_BUNDLE)
                bundle = open_bundle(envelope, by, min(int(clock()), peek_bulletin(envelope).expires_at - 1))
                bundle.check_replaces(CUSTODIANS, (0, 0))
                self._use(envelope, bundle)
            except KeyquorumError as error:
                self._problem = f"the stored collateral is not used, so hosts can hide recent revocations: {error}"

    def take(self, envelope: bytes, in_ledger: InForce | None = None, later: Iterable[Roster] = ()) -> None:
        """:meth:`verify` and :meth:`store`, without a wait between them."""
        self.store(envelope, self.verify(envelope, in_ledger, later))

    def verify(self, envelope: bytes, in_ledger: InForce | None, later: Iterable[Roster]) -> CollateralBundle:
        """Returns a newer bundle, or raises the reason. ``in_ledger`` is the ledger's appointment.
        ``later`` are its rosters that are not installed. It may run in another thread."""
        kept = self.bundle
        bundle = open_bundle(envelope, self._by, int(self._clock()), appointed_before=kept.appointment if kept else "")
        for roster in later:
            # Removed operators could appoint a signer that leaves out the vendors' revocations.
            open_bundle(envelope, Signers.of(roster), int(self._clock()))
        # The coordinator could withhold the new signer's bundles, and bring those of the thief of the old key.
        if in_ledger is not None and bundle.appointment != in_ledger.digest:
            raise RefusedError(
                Reason.ROLLBACK,
                "the operators have appointed another collateral signer since",
                expected=f"the ledger's appointment of version {document_topic(SIGNER.name).read(in_ledger)}",
                actual=f"another one of version {bundle.rank[0]}",
            )
        # A replaced signer must not keep the ledger's signer out with a high version.
        if kept is not None and in_ledger is not None and kept.appointment != in_ledger.digest:
            kept = None
        bundle.check_replaces(CUSTODIANS, kept.rank if kept else (0, 0))
        return bundle

    def store(self, envelope: bytes, bundle: CollateralBundle) -> None:
        """Keeps a bundle that was verified against the present ledger and the stored bundle. Raises ``STORAGE``."""
        # A fetcher that has lost its folder knows nothing of a machine that the coordinator hides.
        for name, data in self.bundle.files.items() if self.bundle else ():
            has_room = sum(map(len, self._earlier.values())) + len(data) <= MAX_BUNDLE
            if name not in bundle.files and name not in self._earlier and has_room and _is_final(name, data):
                replace_file(self._folder / name, data)
                self._earlier[name] = data
        replace_file(self._path, envelope)
        self._use(envelope, bundle)

    def _use(self, envelope: bytes, bundle: CollateralBundle) -> None:
        for name in self._earlier.keys() & bundle.files.keys():
            del self._earlier[name]
            with suppress(OSError):
                (self._folder / name).unlink()
        spans = {name: span_of(name, data) for name, data in self._earlier.items()}
        self.bundle = replace(bundle, files={**self._earlier, **bundle.files}, spans={**spans, **bundle.spans})
        self.digest = hashlib.sha256(envelope).digest()
        self._problem = ""

    def max_ages(self) -> dict[str, int]:
        reference = self._bulletins.accepted(REFERENCE_VALUES)
        return {} if reference is None else max_ages(reference.value)

    def spans(self) -> list[ValidityPeriod]:
        """The dates of the bundle and its lists. The first to expire comes first.

        NVIDIA's responses and the files of earlier bundles only count as revocations, which do not end."""
        if self.bundle is None:
            return []
        ages = self.max_ages()
        own = (span for name, span in self.bundle.spans.items() if name not in self._earlier)
        lists = [span for span in own if span.kind != "nvidia-ocsp"]
        return sorted((span.within(ages) for span in (self.bundle.span, *lists)), key=lambda span: span.expires_at)

    def warnings(self) -> list[str]:
        now = int(self._clock())
        first = {each.kind: each for each in reversed(self.spans()) if each.due(now)}
        effect = "From then on, workers that need it get no keys. Check `keyquorum collateral refresh`."
        return [self._problem] if self._problem else [f"{each.says(now)}. {effect}" for each in first.values()]

    def signer_warnings(self, views: Views) -> list[str]:
        try:
            appointed = appointment_in(views)
        except RefusedError as error:
            return [error.message]
        if self.bundle and appointed and self.bundle.appointment != appointed.digest:
            return ["the stored collateral is from a replaced signer. Run `keyquorum collateral refresh`."]
        return []


def _is_final(name: str, data: bytes) -> bool:
    """Whether the file can have a revocation that its vendor never takes back. Intel's files expire instead."""
    if kind_of(name) != "nvidia-ocsp":
        return kind_of(name) == "amd-crl"
    with suppress(KeyquorumError), reading("an OCSP response"):
        response = ocsp.load_der_ocsp_response(data)
        is_revoked = response.certificate_status is ocsp.OCSPCertStatus.REVOKED
        # A bundle ends a hold by leaving it out.
        return is_revoked and response.revocation_reason is not ReasonFlags.certificate_hold
    return False


def _revocations_in(folder: Path) -> Iterator[tuple[str, bytes]]:
    for path in folder.glob("[!.]*"):
        with suppress(KeyquorumError):
            data = read_bytes(path, "a vendor's revocation", MAX_BUNDLE)
            span_of(path.name, data)
            yield path.name, data
