"""The workers that this custodian's documents would accept: a machine of the inventory with an accepted image.

There is no evidence here. So what only evidence shows, such as firmware levels, counts in a worker's favour.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

from keyquorum_core.attestation.inventory import INVENTORY, HardwareId, InventoryMachine
from keyquorum_core.attestation.reference import REFERENCE_VALUES, ReferenceValues
from keyquorum_core.attestation.roles import AGENT, WORKER, AcceptedImage
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.policy.facts import NEVER_INSPECTED, WorkerFacts
from keyquorum_core.times import moment
from keyquorum_custodian.decide.release.workers import keeps_inspection
from keyquorum_custodian.node import CustodianNode

_OF_THE_MACHINE: Final = frozenset({"region", "provider", "model", "inspected_by", "inspection_age_days"})
_ACCEPT: Final = "Operators accept its image in the reference values, or the owner names an accepted one."
_END: Final = attrgetter("ends_at")
_GPU: Final = EVIDENCE_TYPES["nvidia-gpu"].hardware


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a subject asks of a worker. ``regions`` and ``images`` have lists that must each allow it, unless empty."""

    role: str | None = None
    regions: Sequence[Collection[str]] = ()
    images: Sequence[Collection[str]] = ()
    evidence_types: Collection[str] = ()
    machines: Sequence[Mapping[str, str]] = ()
    """The registers that a service names."""


@dataclass(frozen=True, slots=True)
class WorkerCandidate:
    """A kind of machine with an image."""

    machine: InventoryMachine
    image: AcceptedImage
    simulated: bool
    """True if only simulated hardware can run the image. Otherwise only evidence would show."""
    known: frozenset[str]
    """The attributes of a worker that follow from this candidate."""

    def facts(self, now: int) -> WorkerFacts:
        """Only the attributes in :attr:`known` have their true values."""
        machine, inspection = self.machine, self.machine.inspection
        return WorkerFacts(
            hardware="",
            region=machine.region,
            provider=machine.provider,
            evidence=(),
            model=machine.model,
            development=self.simulated,
            images=(self.image.name,) if self.image.name else (),
            inspected_by="" if inspection is None else inspection.by,
            inspection_age_days=NEVER_INSPECTED if inspection is None else inspection.age_days(now),
        )


class WorkerCandidates:
    """The candidates under the present documents, revocations and quarantine. Raises as :meth:`Bulletins.get`."""

    def __init__(self, node: CustodianNode) -> None:
        self._clock = node.clock
        self._revocations = node.revocations.current()
        views = node.sources.views(REFERENCE_VALUES, INVENTORY)
        self._references = [each.value for each in views.versions(REFERENCE_VALUES)]
        listed, *others = (each.value.machines for each in views.versions(INVENTORY))
        for later in others:
            listed = {hardware: each for hardware, each in listed.items() if _stays(each, later.get(hardware))}
        self._images = _common_images(self._references)
        self._machines: dict[tuple[InventoryMachine, str], KeyquorumError | None] = {}
        """Each kind of machine and hardware, with the reason why none of them gets keys."""
        usable = dict[InventoryMachine, set[str]]()
        for hardware, machine in listed.items():
            kinds = usable.setdefault(machine, set())
            refusal = None if hardware.kind in kinds else self._refusal(node, hardware)
            if refusal is None:
                kinds.add(hardware.kind)
            where = replace(machine, name="", owner=""), hardware.kind
            if hardware.kind not in _GPU and (where not in self._machines or self._machines[where] is not None):
                self._machines[where] = refusal
        self._parts: dict[InventoryMachine, set[frozenset[str]]] = {}
        """For each kind of machine, the kinds of usable hardware that one machine has together."""
        for machine, kinds in usable.items():
            self._parts.setdefault(replace(machine, name="", owner=""), set()).add(frozenset(kinds))
        one_type = len({each.type for each in self._images}) == 1
        # With several types of evidence, a worker could have several images.
        self._known = _OF_THE_MACHINE | {"images"} if one_type else _OF_THE_MACHINE
        self.role_of_jobs = WORKER if any(each.has_role(WORKER) for each in self._images) else None
        """None in a cluster that runs only services."""

    def _refusal(self, node: CustodianNode, hardware: HardwareId) -> KeyquorumError | None:
        try:
            node.quarantine.require_hardware([hardware])
            self._revocations.require_standing("hardware", str(hardware))
        except KeyquorumError as error:
            return error.with_traceback(None)
        return None

    def candidates(self, wanted: Wanted) -> Iterator[WorkerCandidate]:
        """At least one candidate; those whose image lasts longest come first. Raises :class:`RefusedError`."""
        for reference in self._references:
            for kind in wanted.evidence_types:
                reference.section(kind)
        images = self._usable(wanted)
        near = {
            where: refusal
            for where, refusal in self._machines.items()
            if all(where[0].region in each for each in wanted.regions if each)
            if any(_runs_on(image, where[1]) for image in images)
        }
        if not near:
            step = "Operators add a machine to the inventory, or the owner allows another region."
            raise RefusedError(Reason.REGION, "the inventory has no machine in its regions", next_step=step)
        if all(refusals := list(near.values())) and (first := refusals[0]) is not None:
            message = f"every machine for it is revoked or in quarantine: {first.message}"
            raise RefusedError(first.reason, message, next_step=first.next_step, details={"target": "hardware"})
        choices, last = self._needed_types(wanted)
        whole = [where for where, refusal in near.items() if refusal is None and self._has_parts(*where, choices)]
        if not whole:
            message = f"no machine for it has usable hardware for all of {', '.join(sorted(choices[0]))}"
            step = "Operators add such a machine to the inventory, or lift the revocation or quarantine."
            raise RefusedError(Reason.PROVENANCE, message, next_step=step)
        for image in images:
            simulated = any(image.type in each.only_simulated for each in self._references)
            known = self._known | {"development"} if simulated else self._known
            for machine, kind in whole:
                if _runs_on(image, kind):
                    yield WorkerCandidate(machine, min(image, last, key=_END), simulated, known)

    def _needed_types(self, wanted: Wanted) -> tuple[list[set[str]], AcceptedImage]:
        """A worker needs all types of evidence in one of these sets, and no set outlasts this image. Raises
        ``MEASUREMENT`` if there is no set."""
        now, with_images, found, ending = self._clock(), {each.type for each in self._images}, [], []
        standing = [
            each
            for each in sorted(self._images, key=_END)
            if now < each.ends_at and not self._is_revoked(each) and (wanted.role is None or each.has_role(wanted.role))
        ]
        for registers in wanted.machines or [{}]:
            named = {name.partition(".")[0] for name in registers}
            latest = {each.type: each for each in standing if each.type not in named or _is_named(each, registers)}
            if standing and (needed := named | with_images.intersection(wanted.evidence_types)) <= latest.keys():
                found.append(named.union(wanted.evidence_types))
                ending.append(min((latest[each] for each in sorted(needed)), key=_END, default=standing[-1]))
        if not found:
            raise RefusedError(
                Reason.MEASUREMENT, "one of its types of evidence has no accepted image", next_step=_ACCEPT
            )
        return found, max(ending, key=_END)

    def _has_parts(self, machine: InventoryMachine, kind: str, choices: list[set[str]]) -> bool:
        return any(
            kind in parts and all(parts.intersection(EVIDENCE_TYPES[each].hardware or parts) for each in types)
            for parts in self._parts[machine]
            for types in choices
        )

    def _is_revoked(self, image: AcceptedImage) -> bool:
        return self._revocations.find("measurement", f"{image.type}:{image.measurement}") is not None

    def _usable(self, wanted: Wanted) -> list[AcceptedImage]:
        fitting = [
            each
            for each in self._images
            if wanted.role is None or each.has_role(wanted.role)
            if all(each.name in names for names in wanted.images if names)
            if not wanted.machines or any(_is_named(each, registers) for registers in wanted.machines)
            if not self._is_revoked(each)
        ]
        fitting.sort(key=lambda each: -each.ends_at)
        now = self._clock()
        if usable := [each for each in fitting if now < each.ends_at]:
            return usable
        message = f"no accepted image may run it as {'an agent' if wanted.role == AGENT else 'a job'}"
        if fitting:
            message = f"the grace period of its last image, {fitting[0].name}, expired on {moment(fitting[0].ends_at)}"
        raise RefusedError(Reason.MEASUREMENT, message, next_step=_ACCEPT)


def _stays(machine: InventoryMachine, later: InventoryMachine | None) -> bool:
    if later is None or replace(machine, inspection=later.inspection) != later:
        return False
    return keeps_inspection(machine.inspection, later.inspection)


def _common_images(references: Sequence[ReferenceValues]) -> list[AcceptedImage]:
    """The images that all these reference values accept, each until its first end."""
    ends = [
        {replace(each, ends_at=0): each.ends_at for each in sorted(one.accepted_images(), key=_END)}
        for one in references
    ]
    return [
        replace(image, ends_at=min(each[image] for each in ends))
        for image in ends[0]
        if all(image in each for each in ends)
    ]


def _runs_on(image: AcceptedImage, hardware: str) -> bool:
    """A cloud's type of evidence brings no hardware of its own."""
    own = EVIDENCE_TYPES[image.type].hardware
    return not own or hardware in own


def _is_named(image: AcceptedImage, registers: Mapping[str, str]) -> bool:
    """Whether a machine with this image could have these registers."""
    values = {"image": image.paravisor or image.name, "measurement": image.measurement, "mrtd": image.measurement}
    own = {name.partition(".")[2]: value for name, value in registers.items() if name.partition(".")[0] == image.type}
    for name in own.keys() & image.registers.keys():
        if own[name] not in {each.hex() for each in image.registers[name]}:
            return False
    return bool(own) and all(values[name] == value for name, value in own.items() if values.get(name))
