"""Lists the jobs, services and data sets that were released to one machine (docs/reference/audit.md).

Custodians release only what the verified ledger shows, and each release there names its evidence by a digest. The
coordinator supplies the evidence, and the digest proves it. A release is left out only if its evidence is from other
hardware. So a coordinator that withholds or changes evidence makes the list longer, never shorter.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keyquorum_core.attestation.identities import SHARED_HOST, identities_in
from keyquorum_core.attestation.inventory import HARDWARE, HardwareId, Inventory
from keyquorum_core.entries.types import SuccessorLedgerEntry
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.job.shared_fields import ANYWHERE
from keyquorum_core.release.protocol import LEAF_TYPE, ReleaseEntry

_SKEW: Final = 120  # custodians accept a leaf that is dated this many seconds before the release
_AT_ONCE: Final = 16
_RELEASE: Final = f'"type":"{LEAF_TYPE}"'.encode()
_CONTINUATION: Final = f'"type":"{SuccessorLedgerEntry.TYPE}"'.encode()

Fetch = Callable[[str], Awaitable[bytes]]
"""Returns the evidence document with this SHA-256 (hex), NOT VERIFIED, or no bytes."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """The machine in question. ``listed`` is all hardware in the inventories, or None if one part is in question."""

    hardware: frozenset[HardwareId]
    listed: frozenset[HardwareId] | None

    @classmethod
    def named(cls, name: str, inventories: Sequence[Inventory]) -> Suspect:
        """The machine with this name in any of the inventories, or the hardware ``KIND:ID``. Raises ``NOT_FOUND``."""
        kind, _, identity = name.partition(":")
        if kind in HARDWARE and HARDWARE[kind].fullmatch(identity):
            return cls(frozenset({HardwareId(kind, identity)}), None)
        entries = [entry for each in inventories for entry in each.machines.items()]
        hardware = frozenset(identity for identity, machine in entries if machine.name == name)
        if not hardware:
            raise StateError(
                Reason.NOT_FOUND,
                "no inventory has this machine",
                expected=", ".join(sorted({machine.name for _, machine in entries}))[:1000] or "an inventory",
                actual=ascii(name[:160]),
                next_step="Give an inventory that lists it with --inventory, or name its hardware as KIND:ID.",
            )
        return cls(hardware, frozenset(identity for identity, _ in entries))

    def made(self, document: bytes, sha256: str) -> bool | None:
        """Whether the evidence with this digest is from this machine. None if ``document`` does not prove either."""
        # The coordinator could answer with the evidence of an innocent machine.
        if hashlib.sha256(document).hexdigest() != sha256:
            return None
        try:
            found = identities_in(document)
        except KeyquorumError:
            return None
        if found & self.hardware:
            return True
        # The host decides whether a chip signs with a VLEK, so it can also be one that is listed by its id.
        if SHARED_HOST in found and any(each.kind in ("sev-snp", SHARED_HOST.kind) for each in self.hardware):
            return None
        # The coordinator could withhold a newer inventory, in which this hardware belongs to the machine.
        if self.listed is not None and not found - {SHARED_HOST} <= self.listed:
            return None
        return False


@dataclass(slots=True)
class WorkerReleases:
    """Collects the releases to workers since ``begin`` (unix seconds), while the log is verified."""

    begin: int
    leaves: list[tuple[int, ReleaseEntry]] = field(default_factory=list)
    unreadable: list[int] = field(default_factory=list)
    """The indexes of releases in a form that this release of keyquorum does not know."""
    continued: bool = False
    """Whether the log continues an earlier one."""

    def add(self, first: int, leaves: Iterable[bytes]) -> None:
        """Refusals are ignored: only the coordinator reports them, so it could call a release refused."""
        for index, data in enumerate(leaves, first):
            self.continued |= _CONTINUATION in data
            if _RELEASE not in data:
                continue
            try:
                leaf = ReleaseEntry.parse(data)
            except KeyquorumError:
                self.unreadable.append(index)
                continue
            if leaf.recipient == "worker" and leaf.time >= self.begin - _SKEW:
                self.leaves.append((index, leaf))


@dataclass(slots=True)
class Exposed:
    """A job or service whose key was asked for the machine. Unless ``certain``, it may have been another machine."""

    id: str
    kind: str
    key_id: str
    epoch: int
    data_sets: tuple[str, ...]
    certain: bool
    first: int
    last: int
    leaves: list[int]


async def exposure(releases: WorkerReleases, suspect: Suspect, fetch: Fetch) -> list[Exposed]:
    """Everything that did or may have reached the machine, in the order of the ledger. The log must be verified."""
    digests = list(dict.fromkeys(leaf.evidence_sha256 for _, leaf in releases.leaves))
    made: dict[str, bool | None] = {}
    for start in range(0, len(digests), _AT_ONCE):
        batch = digests[start : start + _AT_ONCE]
        documents = await asyncio.gather(*map(fetch, batch))
        made |= {digest: suspect.made(document, digest) for digest, document in zip(batch, documents, strict=True)}
    found: dict[tuple[object, ...], Exposed] = {}
    for index, leaf in releases.leaves:
        verdict = made[leaf.evidence_sha256]
        if verdict is False:
            continue
        kind = "service" if ANYWHERE in leaf.egress else "job"
        # A false leaf, which custodians refused, must not stand in for a true one of the same job.
        facts = leaf.job_id, kind, leaf.key_id, leaf.epoch, leaf.data
        entry = found.setdefault(facts, Exposed(*facts, certain=False, first=leaf.time, last=leaf.time, leaves=[]))
        entry.certain |= verdict is True
        entry.first, entry.last = min(entry.first, leaf.time), max(entry.last, leaf.time)
        entry.leaves.append(index)
    return list(found.values())
