"""What every type of evidence must provide, and how its code is loaded (docs/adr/0045-one-of-each.md).

Each vendor's package has a module ``evidence_type``, whose ``TYPES`` are objects of :class:`EvidenceType`. Every member
of that class is abstract. So a type that forgets a check cannot be loaded, and "this does not apply" is written down.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from importlib import import_module
from typing import Any, Final, Protocol

from keyquorum_core.attestation.evidence import (
    EvidenceDocument,
    EvidenceItem,
)
from keyquorum_core.attestation.formats.collateral_files import (
    CollateralFiles,
    ValidityPeriod,
    reading,
)
from keyquorum_core.attestation.inventory import HardwareId, Inventory
from keyquorum_core.attestation.roles import AcceptedImage, Roles
from keyquorum_core.attestation.tpm_counters import QuoteState
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.evidence_types import EVIDENCE_TYPES

FOREVER: Final = 253402300799  # 9999-12-31T23:59:59Z


class TpmRecords(Protocol):
    """The TPM counters that a custodian has stored."""

    def last(self, ak: str) -> QuoteState | None:
        """The state at the last accepted quote by this attestation key, or ``None`` if there was none."""
        ...


class NoTpmRecords:
    """Empty records: each quote is treated as the first by its TPM."""

    def last(self, ak: str) -> QuoteState | None:
        return None


@dataclass(frozen=True, slots=True)
class AppraisedItem:
    """The facts from accepted evidence of one type. For GPUs, it covers all of them."""

    type: str
    hardware: tuple[HardwareId, ...]
    product: str
    """The product that signed the evidence: ``Milan``, ``TDX``, ``GH100``, ``RSA-2048`` …"""
    image: str
    """The image's name in the reference values. For GPUs, the versions of driver and VBIOS. For Azure, the
    paravisor. Empty for a TPM whose reference values list no images."""
    measurement: str
    """The launch measurement, MRTD or PCR0, in hex. Empty for TPMs and GPUs, which have many measurements."""
    tcb: Mapping[str, int]
    """The TCB levels that an SEV-SNP chip reports, by component, or the evaluation data number of TDX. Policies see
    them as tags. ``shared_host`` and ``protected_pcie`` are 1 if they apply, and otherwise missing."""
    development: bool
    """Hardware did not make this evidence: its root is a development root in the reference values."""
    not_before: int
    not_after: int
    """Unix seconds: the time in which all certificates, collateral and needed grace periods are valid."""
    roles: Roles = None
    guest_image: str = ""
    """For Azure: the name of the image that the vTPM measured, if the reference values list images."""
    processor: str = ""
    """The generation in the vendor's certificate. Empty if the evidence proves none."""

    @property
    def software(self) -> str:
        """The name of the image that gets the key. Empty if this evidence names none."""
        return load_type(self.type).software(self)


@dataclass(frozen=True, slots=True)
class Case:
    """An evidence document, and what its types need to judge it."""

    document: EvidenceDocument
    inventory: Inventory
    tpm: TpmRecords
    now: int
    tpm_states: list[QuoteState]
    """Output of the TPM appraiser: the TPM's state at its quote. It counts only if the whole document is accepted."""
    report_data: dict[str, bytes] = field(default_factory=dict)
    """Output of the appraisers for SEV-SNP and TDX: the report data that the hardware signed, by type of item."""


@dataclass(frozen=True, slots=True)
class Endorser:
    """Adds a vendor's collateral to a worker's evidence. Its functions raise :class:`MalformedError`."""

    vendor: str
    endorsements: Callable[[EvidenceItem, Mapping[str, bytes], int], tuple[bytes, ...]]
    """The item's endorsements together with those of the files that it needs, at a time. The newer file is used."""
    complete: Callable[[EvidenceItem], bool]
    """Whether the item has the files without which no custodian accepts it."""
    spans: Callable[[EvidenceItem], list[ValidityPeriod]]
    """The dates of the item's endorsements."""

    def endorse(self, item: EvidenceItem, files: Mapping[str, bytes], now: int) -> EvidenceItem:
        """The item with those of the ``files`` that it needs."""
        if not files:
            return item
        with reading("an endorsement"):
            return replace(item, endorsements=self.endorsements(item, files, now))


class EvidenceType[Section](ABC):
    """One type of evidence. ``Section`` is its part of the reference values."""

    def __init__(self, name: str) -> None:
        self.name = name

    # -- reference values --

    @abstractmethod
    def read_section(self, value: object) -> Section:
        """Read parsed JSON. Raises :class:`MalformedError` that names the wrong, missing or empty member."""

    @abstractmethod
    def trusts_development(self, section: Section) -> bool:
        """Whether the section accepts evidence that hardware did not make."""

    @abstractmethod
    def images(self, section: Section) -> list[AcceptedImage]:
        """Each image that can get a key. The name is empty if an image has none."""

    @abstractmethod
    def measurements(self, section: Section) -> list[tuple[str, bytes]]:
        """Name and measurement of each image. Empty for a type whose appraisals have no measurement."""

    @abstractmethod
    def warnings(self, section: Section) -> list[str]:
        """What operators should correct in the section."""

    # -- a custodian's decision --

    @abstractmethod
    def appraise(self, section: Section, case: Case, items: Sequence[EvidenceItem]) -> AppraisedItem:
        """Check that all items of this type are genuine, acceptable, and bound to the document.

        Raises :class:`MalformedError` and :class:`RefusedError`.
        """

    @abstractmethod
    def software(self, appraised: AppraisedItem) -> str:
        """The name of the image that gets the key. Empty if this evidence names none."""

    @abstractmethod
    def check_collateral(self, section: Section, item: EvidenceItem, collateral: CollateralFiles, now: int) -> None:
        """Look in the custodian's own collateral for a revocation that the host left out of an accepted item.

        Raises :class:`RefusedError` (``REVOKED``, ``TCB``). Use :func:`only_asserted_by_vendor` for each file.
        """

    @abstractmethod
    def max_ages(self, section: Section) -> dict[str, int]:
        """How old each kind of collateral may be, in seconds."""

    # -- what an item claims: NOT VERIFIED. These raise MalformedError --

    @abstractmethod
    def hardware_item(self, item: EvidenceItem) -> EvidenceItem:
        """The item as its chip made it. Only a cloud's type, which wraps another type, changes it."""

    @abstractmethod
    def identities(self, item: EvidenceItem) -> list[HardwareId]:
        """The identities by which an appraisal would find the machine."""

    @abstractmethod
    def identity_bytes(self, kind: str, identity: str) -> bytes:
        """An identity of the inventory, as it occurs in evidence or in a certificate."""

    @abstractmethod
    def names_vendor(self, item: EvidenceItem) -> bool:
        """Whether the item contains its vendor's root. If not, a leaf of the ledger says ``development``."""

    @abstractmethod
    def registers(self, evidence: bytes) -> dict[str, bytes]:
        """The measurements, by the names that services use (docs/spec/service.md)."""

    @abstractmethod
    def endorser(self) -> Endorser | None:
        """How a worker adds collateral. ``None`` if the type needs none."""


@cache
def load_type(name: str) -> EvidenceType[Any]:
    """The type with this name in the table. The first call imports its vendor's package."""
    module = import_module(f"keyquorum_core.attestation.{EVIDENCE_TYPES[name].package}.evidence_type")
    declared: tuple[EvidenceType[Any], ...] = module.TYPES
    (found,) = (each for each in declared if each.name == name)
    return found


def find_type(name: str) -> EvidenceType[Any] | None:
    """Like :func:`load_type`, but ``None`` for a name that is not in the table."""
    return load_type(name) if name in EVIDENCE_TYPES else None


def unwrapped(item: EvidenceItem) -> EvidenceItem:
    """The item as its chip made it. An item of an unknown type stays as it is. Raises :class:`MalformedError`."""
    kind = find_type(item.type)
    return item if kind is None else kind.hardware_item(item)


def refuse_endorsements(item: EvidenceItem) -> None:
    if item.endorsements:
        raise MalformedError(
            Reason.MALFORMED,
            f"evidence of type {item.type} does not have endorsements",
            expected="none",
            actual=f"{len(item.endorsements)} parts",
        )


def pcr_registers(values: Mapping[int, bytes]) -> dict[str, bytes]:
    return {f"pcr{index}": value for index, value in values.items()}


@contextmanager
def only_asserted_by_vendor() -> Iterator[None]:
    """Lets only a vendor's revocation refuse. Any other fault of a collateral file is ignored."""
    try:
        yield
    except KeyquorumError as error:
        if error.reason in (Reason.REVOKED, Reason.TCB):
            error.details["source"] = "this custodian's collateral"
            raise
