"""Keeps the subjects that coordinators have shown, and a verdict for each until something that it rests on changes.

A status asks about thousands of subjects, in the thread that also releases keys. So signatures are verified once, in
another thread, and only outdated verdicts are made again, in short steps.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.dry_runs.evaluation import DryRunVerdict, Judge, refused
from keyquorum_custodian.dry_runs.expiries import ends, has_had_workers, waiting_roster_expiries
from keyquorum_custodian.dry_runs.stored_subjects import StoredSubject
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import outlook_pb2 as pb
from keyquorum_runtime.readiness.subjects import ANY_KEY, classification

_MAX_WEIGHT: Final = 1 << 30
_UNREADABLE_WEIGHT: Final = 1 << 10
_UNUSED_SECONDS: Final = 3600
_STEP_SECONDS: Final = 0.002
_ANSWER_SECONDS: Final = 1.5
_KEPT_SECONDS: Final = 3600
"""A verdict is made again after one to two times this long, even if nothing is known to have changed."""
_RUNS: Final = "runs"


@dataclass(slots=True)
class _Entry:
    """``rests_on`` has the hashes of the topics, epochs and counters that the verdict has read."""

    stored: StoredSubject | None
    weight: int
    asked_at: float
    verdict: DryRunVerdict | None = None
    rests_on: tuple[int, ...] = ()
    since: int = 0
    until: int = 0


class VerdictCache:
    """One custodian's verdicts. Use them from the keystore's thread only."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node
        self._entries: dict[bytes, _Entry] = {}
        self._weight = 0
        self._swept_at = time.monotonic()
        self._judge: Judge | DryRunVerdict | None = None
        """A verdict, if it is the same for all subjects."""
        self._documents: Hashable = None
        self._general: list[tuple[bytes, DryRunVerdict]] = []
        self._facts: set[tuple[Hashable, Hashable]] = set()
        self._ledger = "", 0

    def keep(self, read: Mapping[bytes, StoredSubject | None]) -> None:
        """Keep these subjects by their handles. None stands for documents that cannot be read."""
        now = time.monotonic()
        if now - self._swept_at > _UNUSED_SECONDS / 60:
            self._entries = {
                name: each for name, each in self._entries.items() if now - each.asked_at < _UNUSED_SECONDS
            }
            self._weight, self._swept_at = sum(each.weight for each in self._entries.values()), now
        for handle, stored in read.items():
            weight = _UNREADABLE_WEIGHT if stored is None else stored.weight
            # A coordinator could fill the memory with subjects that it has signed itself.
            if handle not in self._entries and self._weight + weight <= _MAX_WEIGHT:
                self._entries[handle] = _Entry(stored, weight, now)
                self._weight += weight

    def missing(self, handles: Iterable[bytes]) -> list[bytes]:
        """The handles whose documents it lacks."""
        return [each for each in handles if each not in self._entries]

    async def outlook(self, handles: Sequence[bytes], seconds: float = _ANSWER_SECONDS) -> bytes:
        """The encoded ``Outlook``. Its verdicts hold when it returns. It leaves out what it could not judge in time."""
        asked_at = time.monotonic()
        entries = [found for each in handles if (found := self._entries.get(each)) is not None]
        for entry in entries:
            entry.asked_at = asked_at
        while (outdated := self._outdated(entries)) and time.monotonic() < asked_at + seconds:
            pause_at = time.monotonic() + _STEP_SECONDS
            for entry in outdated:
                self._renew(entry)
                if time.monotonic() >= pause_at:
                    await asyncio.sleep(0)
                    if (pause_at := time.monotonic() + _STEP_SECONDS) > asked_at + seconds:
                        break
        rows = [(subject, b"", verdict) for subject, verdict in self._general]
        rows += [
            (each.stored.subject, each.stored.needs, each.verdict) for each in entries if each.stored and each.verdict
        ]
        return _encode(rows, len(handles) - len(entries) + len(outdated))

    def _outdated(self, entries: Sequence[_Entry]) -> list[_Entry]:
        """Forget every verdict whose grounds have changed. Returns those of ``entries`` that need a new one."""
        now = int(self._node.clock())
        changed = self._changed()
        if (documents := self._read_documents(now)) != self._documents:
            self._begin()
            self._documents = documents
        elif changed:
            for entry in self._entries.values():
                if not changed.isdisjoint(entry.rests_on):
                    entry.verdict = None
        for entry in entries:
            if not entry.since <= now < entry.until:
                entry.verdict = None
        return [each for each in entries if each.verdict is None and each.stored is not None]

    def _begin(self) -> None:
        for entry in self._entries.values():
            entry.verdict = None
        try:
            self._judge = judge = Judge(self._node)
            self._general = [(classification(name), judge.classification(name)) for name in judge.classifications()]
            self._general.append((ANY_KEY, judge.any_key()))
        except KeyquorumError as error:
            if error.reason is Reason.STORAGE:  # that may be over at the next question
                raise
            self._judge = refused(error)
            self._general = [(ANY_KEY, self._judge)]

    def _renew(self, entry: _Entry) -> None:
        stored, judge, now = entry.stored, self._judge, int(self._node.clock())
        if stored is None or judge is None:
            return
        with self._node.changes.watched() as tags:
            entry.verdict = judge.stored(stored) if isinstance(judge, Judge) else judge
        grounds: set[Hashable] = set(tags)
        for header, grant in stored.data.sets:
            grounds |= {(header.key_id, header.epoch), header.description.owner}
            if grant is not None:
                grounds |= {grant.to, _RUNS} if grant.runs else {grant.to}
        dates = [stored.not_after, entry.verdict.until]
        if stored.service is not None:
            signed = stored.service.manifest
            grounds |= {(signed.key_id, signed.epoch), signed.owner}
            dates.append(signed.not_before)
        entry.rests_on, entry.since = tuple(map(hash, grounds)), now
        at_latest = now + _KEPT_SECONDS + hash(stored.subject) % _KEPT_SECONDS
        entry.until = min([at_latest, *(each for each in dates if each > now)])

    def _changed(self) -> set[int]:
        """The hashes of the topics, epochs and counters that have changed since the last call."""
        node = self._node
        facts: set[tuple[Hashable, Hashable]] = {
            *(((each.key_id, each.epoch), each.state) for each in node.epochs.all()),
            *((where, "withheld") for where in node.restore_state.withheld),
            *((owner, "over its quota") for owner in node.gate.checks.own.quota.exhausted(int(node.clock()))),
            (_RUNS, node.reader.runs.total()),
        }
        changed = {name for name, _ in facts ^ self._facts}
        # A leaf that was read before may have been decided since.
        ledger = node.changes.history, node.changes.committed_size
        if ledger != self._ledger and self._entries:
            changed |= node.changes.tags_since(self._ledger[1])
        self._facts, self._ledger = facts, ledger
        return set(map(hash, changed))

    def _read_documents(self, now: int) -> Hashable:
        """A value that changes with everything that all verdicts rest on."""
        node = self._node
        problems = []
        for check in (
            node.gate.dry_run().require_ready,
            lambda: node.bulletins.find(REFERENCE_VALUES),
            lambda: node.bulletins.find(INVENTORY),
        ):
            try:
                check()
            except KeyquorumError as error:
                problems.append(error.message)
        owners = [(name, each, node.owners.for_drills(name)) for name, each in node.owners.all().items()]
        timed = isinstance(self._judge, Judge) and self._judge.reads_clock
        return (
            tuple(problems),
            node.bulletins.versions(),
            has_had_workers(node),
            tuple((each.what, each.at) for each in waiting_roster_expiries(node)),
            tuple(owners),
            node.quarantine.subjects,
            sum(each.at <= now for each in ends(node)),
            sum(0 < verdict.until <= now for _, verdict in self._general),
            now // 60 if timed else 0,
        )


def _encode(rows: Sequence[tuple[bytes, bytes, DryRunVerdict]], pending: int) -> bytes:
    needs: dict[bytes, int] = {}
    verdicts: dict[DryRunVerdict, int] = {}
    message = pb.Outlook(
        subjects=[subject for subject, _, _ in rows],
        needs_of=[needs.setdefault(each, len(needs)) for _, each, _ in rows],
        verdict_of=[verdicts.setdefault(each, len(verdicts)) for _, _, each in rows],
        pending=pending,
    )
    message.needs.extend(needs)
    message.verdicts.extend(pb.Verdict(**each._asdict()) for each in verdicts)
    return message.SerializeToString()
