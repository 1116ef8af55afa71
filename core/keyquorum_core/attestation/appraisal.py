"""Decides whether a custodian accepts a worker's evidence document (docs/spec/evidence.md).

:func:`appraise` makes these checks in this order, and refuses at the first one that fails:

1. the document is canonical and within its size limits                            ``MALFORMED``, ``TOO_LARGE``
2. every item has a known type, every required type is present, and GPU evidence is not the only type
                                                                                   ``EVIDENCE_TYPE``
3. the challenge contains this custodian's nonce, and the nonce is current         ``STALE``
4. for each type, GPUs first: the reference values accept the type (``EVIDENCE_TYPE``), and the evidence is genuine,
   acceptable, and bound to the challenge and the keys                             the reasons of the type's modules
5. all hardware belongs to one machine in the inventory, which gives region and provider
                                                                                   ``PROVENANCE``, ``REGION``
6. the attestation services that this custodian requires vouch for the same reports
   (:mod:`~keyquorum_core.attestation.services`)                                   that module's reasons

Check 3 ensures that the evidence is fresh for this custodian. It is made once: the custodian then keeps the appraisal
until the evidence is ``max_evidence_age`` old, or until a certificate or grace period ends.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from keyquorum_core.attestation.evidence import SERVICE_TOKENS, EvidenceDocument
from keyquorum_core.attestation.evidence_type import AppraisedItem, Case, NoTpmRecords, TpmRecords, load_type
from keyquorum_core.attestation.inventory import HardwareId, Inventory, InventoryMachine
from keyquorum_core.attestation.reference import ReferenceValues
from keyquorum_core.attestation.roles import ROLES, WORKER, common_roles
from keyquorum_core.attestation.tpm_counters import QuoteState, proceed
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.release.protocol import WINDOW_SECONDS
from keyquorum_core.times import between, duration, moment

if TYPE_CHECKING:
    from keyquorum_core.attestation.services import AttestationService


@dataclass(frozen=True)
class Appraisal:
    """The facts from an accepted evidence document. Valid while ``not_before <= now <= not_after``."""

    hpke_key: bytes
    signing_key: bytes
    items: tuple[AppraisedItem, ...]
    """One for each type, in the document's order."""
    machine: InventoryMachine
    """Looked up in the inventory by the attested hardware identities. The worker has no influence on it."""
    evidence_sha256: str
    """Digest of the document, hex."""
    reference_version: int
    reference_digest: str
    inventory_version: int
    inventory_digest: str
    attested_at: int
    """Unix seconds: the start of the nonce's window. The age of the evidence counts from this time."""
    not_before: int
    not_after: int
    """Unix seconds: when the first certificate, collateral or grace period ends, or ``max_evidence_age`` is reached."""
    tpm_states: tuple[QuoteState, ...] = ()
    """The counters of each TPM at its quote, which the custodian stores."""

    @cached_property
    def types(self) -> tuple[str, ...]:
        return tuple(item.type for item in self.items)

    @cached_property
    def hardware(self) -> tuple[HardwareId, ...]:
        """All hardware identities that the evidence proves."""
        return tuple(each for item in self.items for each in item.hardware)

    @property
    def region(self) -> str:
        return self.machine.region

    @property
    def provider(self) -> str:
        return self.machine.provider

    @cached_property
    def development(self) -> bool:
        """Whether some of this evidence comes from a development root instead of a vendor's hardware."""
        return any(item.development for item in self.items)

    @cached_property
    def images(self) -> tuple[str, ...]:
        """The names, in the reference values, of the images that the evidence measures. Sorted."""
        # The host could give a confidential guest without a name the name of a quote from its own TPM.
        if any(item.measurement and not item.software for item in self.items):
            return ()
        return tuple(sorted({item.software for item in self.items} - {""}))

    @cached_property
    def roles(self) -> frozenset[str]:
        """The roles that every part of the evidence allows. A second kind of evidence can never add a role."""
        stated = common_roles(item.roles for item in self.items)
        return ROLES if stated is None else stated

    def require_role(self, role: str) -> None:
        """Raises :class:`RefusedError` ``MEASUREMENT`` unless the reference values give the image this role."""
        if role not in self.roles:
            raise RefusedError(
                Reason.MEASUREMENT,
                f"the image {', '.join(self.images)} is not accepted for {'jobs' if role == WORKER else 'services'}",
                expected=f"an image with the role {role}",
                actual=", ".join(sorted(self.roles)) or "no role that all of its entries share",
                next_step="Start an image with this role, or ask the operators to change `roles` in the reference"
                " values.",
            )

    def require_image(self, allowed: Collection[str], named_by: str) -> None:
        """Raises :class:`RefusedError` ``MEASUREMENT`` unless the evidence measures only these images.

        ``named_by`` is the document with the list, such as ``the job``. An empty list sets no limit.
        """
        if not allowed:
            return
        # Evidence without a name could be from any accepted image.
        named = bool(self.images)
        # An image that is not listed must not pass by adding a TPM quote of one that is.
        listed = set(self.images) <= set(allowed)
        if not (named and listed):
            raise RefusedError(
                Reason.MEASUREMENT,
                f"{named_by} does not allow this image",
                expected=", ".join(sorted(allowed)),
                actual=", ".join(self.images) or "an image without a name in the reference values",
                next_step="Start a worker with one of the allowed images.",
            )

    def holds_at(self, now: int) -> bool:
        """Whether the appraisal is still valid at ``now``."""
        return self.not_before <= now <= self.not_after

    def require_types(self, required: Collection[str]) -> None:
        """Raises :class:`RefusedError` ``EVIDENCE_TYPE`` if a required type was not appraised."""
        _require_types(self.types, required)

    def require_region(self, allowed: Collection[str]) -> None:
        """Raises :class:`RefusedError` ``REGION`` if the machine is outside the allowed regions."""
        if self.region not in allowed:
            raise RefusedError(
                Reason.REGION,
                "the worker's hardware is not in an allowed region",
                expected=", ".join(sorted(allowed)) or "no region is allowed",
                actual=self.region,
            )


def appraise(
    document: bytes,
    reference: ReferenceValues,
    inventory: Inventory,
    *,
    required_types: Collection[str],
    now: int,
    own_id: str,
    current_nonces: Mapping[int, bytes],
    tpm: TpmRecords | None = None,
    services: Sequence[AttestationService] = (),
) -> Appraisal:
    """Appraise an evidence document as custodian ``own_id`` at ``now`` (unix seconds).

    ``current_nonces`` maps each current window to this custodian's nonce for it (32 bytes).
    Raises :class:`MalformedError` and :class:`RefusedError` with the reasons in the module's list.
    """
    parsed = EvidenceDocument.parse(document)
    types = tuple(dict.fromkeys(item.type for item in parsed.items if item.type != SERVICE_TOKENS))
    unknown = set(types) - EVIDENCE_TYPES.keys()
    if unknown:
        raise RefusedError(
            Reason.EVIDENCE_TYPE,
            "the document contains evidence of an unknown type",
            expected=", ".join(sorted(EVIDENCE_TYPES)),
            actual=", ".join(sorted(unknown)),
        )
    _require_types(types, required_types)
    attested_at = _check_fresh(parsed, now, own_id, current_nonces)
    fresh_until = attested_at + reference.max_evidence_age
    if now > fresh_until:
        raise _stale(
            "the evidence is too old",
            f"at most {duration(reference.max_evidence_age)}",
            duration(now - attested_at),
        )
    case = Case(parsed, inventory, tpm or NoTpmRecords(), now, [])
    items = tuple(_appraise_type(each, reference, case) for each in types)
    machine = inventory.machine_of(each for item in items for each in item.hardware)
    if services:
        from keyquorum_core.attestation.services import check_tokens

        tokens = next((item.evidence for item in parsed.items if item.type == SERVICE_TOKENS), b"[]")
        signed = case.report_data
        reports = {item.type: (signed[item.type].hex(), item.measurement) for item in items if item.type in signed}
        fresh_until = min(fresh_until, check_tokens(services, tokens, reports, now))
    return Appraisal(
        hpke_key=parsed.hpke_key,
        signing_key=parsed.signing_key,
        items=items,
        machine=machine,
        evidence_sha256=hashlib.sha256(document).hexdigest(),
        reference_version=reference.version,
        reference_digest=reference.digest,
        inventory_version=inventory.version,
        inventory_digest=inventory.digest,
        attested_at=attested_at,
        not_before=max(item.not_before for item in items),
        not_after=min(fresh_until, *(item.not_after for item in items)),
        tpm_states=tuple(case.tpm_states),
    )


def check_continues(previous: Appraisal, current: Appraisal) -> None:
    """Check that a worker that attested again is the same worker as before: it has the same keys, hardware and types of
    evidence, and none of its TPMs was reset or restarted.

    Raises :class:`RefusedError` ``BINDING``, ``PROVENANCE``, ``STALE``.
    """
    if not hmac.compare_digest(previous.hpke_key, current.hpke_key) or not hmac.compare_digest(
        previous.signing_key, current.signing_key
    ):
        raise RefusedError(
            Reason.BINDING,
            "the new evidence is not bound to this worker's keys",
            expected=f"the keys of evidence {previous.evidence_sha256}",
            actual="other keys",
        )
    if previous.hardware != current.hardware:
        raise RefusedError(
            Reason.PROVENANCE,
            "the new evidence does not come from this worker's hardware",
            expected=", ".join(map(str, previous.hardware))[:400],
            actual=", ".join(map(str, current.hardware))[:400],
        )
    for before, after in zip(previous.tpm_states, current.tpm_states, strict=True):  # the hardware is the same
        proceed(before, after)


def _appraise_type(kind: str, reference: ReferenceValues, case: Case) -> AppraisedItem:
    """Check 4. The section comes first: a worker must not make a custodian load code that it has no use for."""
    section = reference.section(kind)
    return load_type(kind).appraise(section, case, [item for item in case.document.items if item.type == kind])


def _require_types(types: Collection[str], required: Collection[str]) -> None:
    missing = set(required) - set(types)
    if missing or not required:
        raise RefusedError(
            Reason.EVIDENCE_TYPE,
            "a required type of evidence is missing" if missing else "no type of evidence is required",
            expected=", ".join(sorted(required)) or "at least one required type",
            actual=", ".join(sorted(types)),
        )


def _check_fresh(document: EvidenceDocument, now: int, own_id: str, current_nonces: Mapping[int, bytes]) -> int:
    """Check 3. Returns the time from which the evidence's age counts: the start of the nonce's window."""
    own = document.nonce_of(own_id)
    if own is None:
        raise _stale(
            f"the challenge does not contain a nonce of custodian {own_id}",
            f"a nonce of {own_id}",
            f"nonces of {', '.join(each.custodian for each in document.nonces)}"[:200],
        )
    current = current_nonces.get(own.window)
    if current is None:
        oldest = min(current_nonces, default=now // WINDOW_SECONDS) * WINDOW_SECONDS
        raise _stale(
            f"the nonce of custodian {own_id} is not current",
            f"a nonce {between(oldest, now)}",
            f"a nonce from {moment(own.window * WINDOW_SECONDS)}",
        )
    if not hmac.compare_digest(current, own.nonce):
        raise _stale(
            f"custodian {own_id} did not publish this nonce",
            "a nonce that it published since its start",
            "another nonce",
        )
    return min(now, own.window * WINDOW_SECONDS)


def _stale(message: str, expected: str, actual: str) -> RefusedError:
    return RefusedError(
        Reason.STALE,
        message,
        expected=expected,
        actual=actual,
        next_step="Attest again. If this repeats, the worker's log says whether its evidence takes too long.",
    )
