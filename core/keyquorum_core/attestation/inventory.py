"""The inventory: a document, signed by the operators, that says where each machine is, who owns it, and which hardware
it contains (docs/spec/evidence.md).

Hardware is identified by what it proves: a chip id, a PPID, a TPM's attestation key, the serial number in a GPU's
device certificate, or an instance id. Operators list a TPM's key after its enrolment, which proves that the key is in a
genuine TPM (:mod:`~keyquorum_core.attestation.tpm2.enrolment`).

Each identity belongs to one machine. A worker's region, provider, model and owner come only from here. All evidence in
one document must come from one machine, so that a worker cannot combine evidence from different machines.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Final

from keyquorum_core.attestation.formats.reference_fields import bad
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind

_WHAT = "inventory"
_MAX_MACHINES = 32768
_MAX_IDS = 64
_DAY = 86400
_DATE = re.compile(r"2[0-9]{3}-[0-9]{2}-[0-9]{2}", re.ASCII)
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?", re.ASCII)

HARDWARE: Final[Mapping[str, re.Pattern[str]]] = MappingProxyType(
    {kind: re.compile(ids, re.ASCII) for entry in EVIDENCE_TYPES.values() for kind, ids in entry.hardware.items()}
)
"""The form of each kind of hardware identity. ``sev-snp``: the report's chip id, 64 bytes; ``tdx``: the PPID;
``tpm2``: SHA-256 of the attestation key's SubjectPublicKeyInfo; ``nvidia-gpu`` and ``nvidia-switch``: the serial number
of the device certificate; ``nitro``: the EC2 instance id; ``sev-snp-vlek``: the provider's name in a VLEK,
which identifies all of its hosts in one region that sign with it."""


@dataclass(frozen=True, slots=True)
class HardwareId:
    """An identity that hardware proves. ``kind`` is a key of :data:`HARDWARE`."""

    kind: str
    id: str

    def __str__(self) -> str:
        return f"{self.kind}:{self.id}"


@dataclass(frozen=True, slots=True)
class Inspection:
    """Who last inspected a machine. ``at`` is the start of that day in UTC, in unix seconds."""

    by: str
    at: int

    def age_days(self, now: int) -> int:
        """The number of whole days since the inspection."""
        return max(now - self.at, 0) // _DAY


@dataclass(frozen=True, slots=True)
class InventoryMachine:
    """One machine. Its ``region`` is compared with the regions that manifests allow."""

    name: str
    region: str
    provider: str
    model: str
    owner: str
    inspection: Inspection | None = None


@dataclass(frozen=True, slots=True)
class Inventory:
    """A checked inventory, read by :meth:`read`."""

    version: int
    digest: str
    """SHA-256 of the bulletin's payload, hex."""
    machines: Mapping[HardwareId, InventoryMachine]

    @classmethod
    def read(cls, bulletin: Bulletin) -> Inventory:
        """Read the bulletin's body.

        Its form is ``{"machines": [{"name", "region", "provider", "model", "owner", "hardware": {kind: [id]}}]}``.
        A machine can also have ``"inspection": {"by", "date"}``.

        Raises :class:`MalformedError`, also if a machine has no hardware, or a name or identity occurs twice.
        """
        fields = Fields(bulletin.body, _WHAT)
        listed = fields.list("machines", min_items=1, max_items=_MAX_MACHINES)
        fields.done()
        machines: dict[HardwareId, InventoryMachine] = {}
        names: set[str] = set()
        for each in listed:
            machine, ids = _machine(each)
            if machine.name in names:
                raise bad(_WHAT, "machines", "each name once", machine.name)
            names.add(machine.name)
            _check_inspected_before(machine, bulletin.issued_at)
            for identity in ids:
                if identity in machines:
                    raise bad(_WHAT, "hardware", "each identity once", f"{identity} in {machine.name} again"[:200])
                machines[identity] = machine
        return cls(bulletin.version, bulletin.digest, MappingProxyType(machines))

    def machine_of(self, hardware: Iterable[HardwareId]) -> InventoryMachine:
        """The machine to which all of this hardware belongs.

        Raises :class:`RefusedError`: ``PROVENANCE`` if some hardware is not listed or belongs to another machine, and
        ``REGION`` if that machine is also in another region.
        """
        found: dict[HardwareId, InventoryMachine] = {}
        for each in hardware:
            machine = self.machines.get(each)
            if machine is None:
                raise RefusedError(
                    Reason.PROVENANCE,
                    f"this hardware ({each.kind}) is not in the inventory",
                    expected="an identity that the inventory lists",
                    actual=each.id,
                    next_step="find out which machine contains it, and add it to the inventory",
                )
            found[each] = machine
        if not found:
            raise RefusedError(
                Reason.PROVENANCE,
                "the evidence does not identify any hardware",
                expected="at least one identity",
                actual="none",
            )
        first, machine = next(iter(found.items()))
        for each, other in found.items():
            if other is not machine:
                apart = other.region != machine.region
                raise RefusedError(
                    Reason.REGION if apart else Reason.PROVENANCE,
                    "the evidence comes from hardware in several regions"
                    if apart
                    else "the evidence comes from hardware of several machines",
                    expected=f"all in {machine.name} ({machine.region}), like {first}",
                    actual=f"{each} in {other.name} ({other.region})",
                )
        return machine


def _machine(value: object) -> tuple[InventoryMachine, list[HardwareId]]:
    fields = Fields(value, f"{_WHAT}.machines")
    name = fields.text("name", max_length=64)
    if not _NAME.fullmatch(name):
        raise bad(_WHAT, "name", _NAME.pattern, ascii(name))
    machine = InventoryMachine(
        name=name,
        region=fields.text("region", max_length=64),
        provider=fields.text("provider", max_length=128),
        model=fields.text("model", max_length=128),
        owner=fields.text("owner", max_length=128),
        inspection=_inspection(fields.object("inspection")) if "inspection" in fields else None,
    )
    ids = list(_hardware(fields.object("hardware")))
    fields.done()
    if not ids:
        raise bad(_WHAT, "hardware", "at least one identity", f"none for {name}")
    return machine, ids


def _inspection(fields: Fields) -> Inspection:
    by, date = fields.text("by", max_length=128), fields.text("date", max_length=32)
    fields.done()
    wrong = bad(_WHAT, "date", 'a day such as "2026-11-03"', ascii(date))
    if not _DATE.fullmatch(date):
        raise wrong
    try:
        day = datetime.fromisoformat(date).replace(tzinfo=UTC)
    except ValueError:
        raise wrong from None
    return Inspection(by, int(day.timestamp()))


def _check_inspected_before(machine: InventoryMachine, issued_at: int) -> None:
    """A date in the future would make an inspection recent for years. One day is allowed for time zones."""
    if machine.inspection is None or not issued_at:  # a body that is not signed yet has no date
        return
    if machine.inspection.at > issued_at + _DAY:
        raise bad(_WHAT, "inspection", "a day that is not after the inventory's own", f"a later one for {machine.name}")


def _hardware(fields: Fields) -> Iterator[HardwareId]:
    for kind in fields.names():
        pattern = HARDWARE.get(kind)
        if pattern is None:
            raise bad(_WHAT, "hardware", f"kinds among {', '.join(HARDWARE)}", ascii(kind)[:80])
        for each in fields.texts(kind, min_items=1, max_items=_MAX_IDS, max_length=128):
            if not pattern.fullmatch(each) or not each.strip("0"):
                raise MalformedError(
                    Reason.MALFORMED,
                    f"{_WHAT}: bad identity of kind {kind!r}",
                    expected=f"{pattern.pattern}, not all zeros",
                    actual=ascii(each)[:160],
                )
            yield HardwareId(kind, each)


INVENTORY: Final = BulletinKind("inventory", Inventory.read)
