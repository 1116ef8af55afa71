"""Shows and lifts a custodian's quarantine entries for its admin. The custodian may be running or stopped."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.times import iso
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import open_keystore
from keyquorum_custodian.operator.client import admin_stub
from keyquorum_custodian.release.quarantine import Quarantine
from keyquorum_protos.v1 import custodian_pb2 as pb

_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class QuarantineListing:
    """A quarantine entry as the operator sees it. ``lifted_at`` is 0 while it is in force."""

    number: int
    subjects: tuple[str, ...]
    reason: str
    message: str
    job_id: str
    evidence_sha256: str
    raised_at: int
    lifted_at: int
    why: str
    evidence: bytes = field(default=b"", repr=False)

    def as_dict(self) -> dict[str, object]:
        """The members for ``--json``. The evidence is left out."""
        return {
            "number": self.number,
            "subjects": list(self.subjects),
            "reason": self.reason,
            "message": self.message,
            "job_id": self.job_id,
            "evidence_sha256": self.evidence_sha256,
            "raised_at": self.raised_at,
            "lifted_at": self.lifted_at,
            "why": self.why,
        }


async def fetch(directory: Path, *, evidence: bool = False) -> list[QuarantineListing]:
    """The entries of the running custodian of ``directory``, oldest first. Raises ``UNAVAILABLE`` if it does not
    answer."""
    async with admin_stub(directory) as stub:
        first = await stub.ListQuarantine(pb.ListQuarantineRequest(evidence=evidence), timeout=_TIMEOUT)
        return await _all(stub, first, evidence=evidence)


async def lift(directory: Path, number: int, why: str) -> list[QuarantineListing]:
    """Lift an entry in the running custodian. Raises ``NOT_FOUND``, ``MALFORMED`` and ``UNAVAILABLE``."""
    async with admin_stub(directory) as stub:
        request = pb.LiftQuarantineRequest(number=max(0, number), why=why)
        return await _all(stub, await stub.LiftQuarantine(request, timeout=_TIMEOUT))


async def _all(stub: Any, answer: pb.ListQuarantineResponse, *, evidence: bool = False) -> list[QuarantineListing]:
    """The entries of this answer, and those that did not fit into it."""
    entries = _told(answer)
    while answer.more:
        request = pb.ListQuarantineRequest(evidence=evidence, after=entries[-1].number)
        answer = await stub.ListQuarantine(request, timeout=_TIMEOUT)
        entries += _told(answer)
    return entries


def read_offline(directory: Path, passphrase: str) -> list[QuarantineListing]:
    """The entries of a stopped custodian, from its keystore. Raises the errors of :meth:`Keystore.open`."""
    keystore = open_keystore(load_config(directory), passphrase)
    try:
        return _stored(Quarantine(keystore))
    finally:
        keystore.close()


def reinstate_offline(directory: Path, passphrase: str, number: int, why: str, now: int) -> list[QuarantineListing]:
    """Lift an entry in the keystore of a stopped custodian."""
    keystore = open_keystore(load_config(directory), passphrase)
    try:
        quarantine = Quarantine(keystore)
        quarantine.lift(number, why, now)
        return _stored(quarantine)
    finally:
        keystore.close()


def _stored(quarantine: Quarantine) -> list[QuarantineListing]:
    return [
        QuarantineListing(
            each.number,
            each.subjects,
            each.reason,
            each.message,
            each.job_id,
            each.evidence_sha256,
            each.raised_at,
            each.lifted_at or 0,
            each.why or "",
            quarantine.evidence(each.number) if each.evidence_sha256 else b"",
        )
        for each in quarantine.entries()
    ]


def _told(answer: pb.ListQuarantineResponse) -> list[QuarantineListing]:
    return [
        QuarantineListing(
            each.number,
            tuple(each.subjects),
            each.reason,
            each.message,
            each.job_id,
            each.evidence_sha256,
            each.raised_at,
            each.lifted_at,
            each.why,
            each.evidence,
        )
        for each in answer.entries
    ]


def write_evidence(entries: Iterable[QuarantineListing], folder: Path) -> None:
    """Write ``NUMBER-evidence.json`` for each entry with evidence. Raises ``STORAGE``."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for entry in entries:
            if entry.evidence:
                (folder / f"{entry.number}-evidence.json").write_bytes(entry.evidence)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, "the evidence cannot be written", expected=f"a folder {folder}", actual=error.strerror
        ) from None


def show(entries: list[QuarantineListing]) -> str:
    """Text for the operator."""
    if not entries:
        return "no workers are or were in quarantine"
    lines = []
    for each in entries:
        state = f"lifted {iso(each.lifted_at)}: {each.why}" if each.lifted_at else "IN FORCE"
        lines.append(f"entry {each.number}: {each.reason}, since {iso(each.raised_at)}, {state}")
        lines.append(f"  {each.message}")
        lines += [f"  {subject}" for subject in each.subjects]
        if each.job_id:
            lines.append(f"  in job {each.job_id}")
        if each.evidence_sha256:
            lines.append(f"  evidence {each.evidence_sha256}")
    return "\n".join(lines)
