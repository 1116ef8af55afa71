"""The part of a status that answers "would it work?" for each key, classification, data set, grant and service."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, TypeVar

from keyquorum.admin.status.findings import Finding
from keyquorum.admin.status.health import CustodianHealth, KeyHealth
from keyquorum.cluster.changes import Changes, Reading
from keyquorum.cluster.profile import Profile
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.outlook.calendar import CalendarEntry, of_undecided
from keyquorum_runtime.outlook.prospects import Circumstances, Outlooks, Prospect, ServedEpoch, Verdict, own_ends
from keyquorum_runtime.outlook.subjects import MAX_CLASSIFICATIONS
from keyquorum_runtime.timestamps import moment, span

__all__ = ["Judged", "ask", "judge", "prospect_findings"]

_K = TypeVar("_K", bound=Hashable)
_STORED: Final = ("data", "grant", "service")
_SOON: Final = 14 * 86400
_NAMED: Final = 3
_GROUPS: Final = 8
_PATIENCE_SECONDS: Final = 20.0


@dataclass(frozen=True, slots=True)
class Judged:
    """The prospects, and the calendar's entries that follow from them."""

    prospects: tuple[Prospect, ...] = ()
    ends: tuple[CalendarEntry, ...] = ()


async def ask(changes: Changes, profile: Profile, known: Iterable[str], *, patient: bool) -> tuple[Reading, Outlooks]:
    """The custodians' statements. With ``patient``, it asks again for a while if they have not judged everything."""
    known, deadline = tuple(known), time.monotonic() + _PATIENCE_SECONDS
    owed: list[int] = []
    while True:
        reading = await changes.status(known, patient=patient)
        given = profile.roster, reading.statements, reading.attachments, reading.subjects
        outlooks = await asyncio.to_thread(Outlooks, *given)
        owed.append(outlooks.pending)
        stuck = len(owed) > 2 and owed[-1] >= owed[-3]
        if not patient or not outlooks.pending or stuck or time.monotonic() >= deadline:
            return reading, outlooks
        await asyncio.sleep(0.2)


def judge(
    outlooks: Outlooks,
    custodians: Sequence[CustodianHealth],
    keys: Sequence[KeyHealth],
    message: pb.ClusterStatusResponse,
) -> Judged:
    """``message`` is the coordinator's word. It can only make a prospect worse, except about the witnesses."""
    epochs = {
        (key.key_id, key.epoch): ServedEpoch(key.record.quorum, key.lacking, key.active, key.canary, key.verified)
        for key in keys
        if key.record is not None
    }
    absent = {
        each.custodian: each.waits_for if each.verified and each.waits_for and not each.sealed else each.why_in_words
        for each in custodians
        if not each.serving
    }
    witnesses = [each.name for each in message.ledger.witnesses[:64] if each.cosigned_at and not each.problem]
    witnesses = [name for name in witnesses if all(name != each.custodian for each in custodians)]
    admission = Verdict.of_coordinator(message.refuses_jobs, map(CalendarEntry.read, message.ends[:256]))
    refusals = dict(islice(message.refuses_classifications.items(), MAX_CLASSIFICATIONS))
    prospects = outlooks.prospects(Circumstances(epochs, absent, witnesses, admission, refusals))
    return Judged(prospects, (*own_ends(prospects), *of_undecided(outlooks.undecided_ends(witnesses))))


def prospect_findings(prospects: Sequence[Prospect], now: int) -> Iterator[Finding]:
    """What does not work, what survives fewer losses than its key, and what stops soon. Equal causes are joined."""
    # Operators may keep a classification that nothing uses yet, and that no machine suits.
    some_work = any(each.works for each in prospects if each.kind == "classification")
    stopped = [each for each in prospects if not each.works]
    for (state, cause, step, unused), alike in _groups(
        stopped, lambda each: (each.state, each.cause, each.next_step, some_work and each.kind == "classification")
    ):
        verb = {"fails": "cannot be released", "ended": "ended on purpose", "unknown": "not judged yet"}[state]
        yield Finding(state != "ended" and not unused, _names(alike), f"{verb}: {cause}. {step}".strip())
    of_key = {each.key_id: each.losses for each in prospects if each.kind == "key"}
    working = [each for each in prospects if each.works]
    weak = [each for each in working if each.kind in _STORED and each.losses < of_key.get(each.key_id, 0)]
    for (losses, cause, step), alike in _groups(weak, lambda each: (each.losses, each.cause, each.next_step)):
        why = cause or "each new run needs enough custodians or witnesses to decide"
        yield Finding(
            False, _names(alike), f"can lose {f'only {losses}' if losses else 'no custodian'}: {why}. {step}".strip()
        )
    soon = sorted((each for each in working if each.stops_at <= now + _SOON), key=lambda each: each.stops_at)
    for because, alike in _groups(soon, lambda each: each.stops_because):
        dates = {each.stops_at for each in alike}
        first, at = "stops" if len(dates) == 1 else "the first stops", min(dates)
        text = f"{first} in {span(at - now)}, on {moment(at)}: {because}. See `keyquorum cluster calendar`"
        yield Finding(False, _names(alike), text)


def _groups(prospects: Iterable[Prospect], key: Callable[[Prospect], _K]) -> list[tuple[_K, list[Prospect]]]:
    """The first groups. A long status would hide the worst, so failures come first."""
    groups: dict[_K, list[Prospect]] = {}
    for each in sorted(prospects, key=lambda each: (each.state == "ended", each.kind == "classification")):
        groups.setdefault(key(each), []).append(each)
    return list(groups.items())[:_GROUPS]


def _names(prospects: Sequence[Prospect]) -> str:
    """Services come first, because they stop by themselves."""
    first = sorted(prospects, key=lambda each: each.kind != "service")[:_NAMED]
    more = f" and {len(prospects) - _NAMED} more" if len(prospects) > _NAMED else ""
    return ", ".join(each.label for each in first) + more
