"""Enters in a continuation the changes of the old log that only custodians still have.

Nothing here needs to be trusted. Each custodian compares the new log with its own records.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

import grpc.aio

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.ledger.outbox import request_id
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_core.entries.types import ChangeEntry, SuccessorLedgerEntry
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.ledger.cosignatures import CLOCK_SKEW
from keyquorum_core.operators.roster import Roster
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_runtime.system.logs import logger

_ANSWER_SECONDS: Final = 10.0
_PAGE: Final = 2048
"""The leaves that are taken from one answer. An honest custodian sends no more."""
_CONTINUATION: Final = f'"type":"{SuccessorLedgerEntry.TYPE}"'.encode()

_log = logger()


class CustodianReport(NamedTuple):
    """The change leaves that a custodian has read, and how many of them it knows to be decided. NOT VERIFIED."""

    leaves: Sequence[bytes]
    decided: int


async def enter_lost_changes(sequencer: Sequencer, fanout: Fanout, contents: ChangeContents, now: int) -> None:
    """Call this before the roster is entered, because the old changes must come first. It may be repeated.

    Raises ``UNAVAILABLE`` until a quorum has answered, ``QUOTA``, ``STORAGE``, and as :meth:`Sequencer.append`."""
    if not sequencer.latest.checkpoint.size:
        return
    (first,) = await sequencer.leaves(0, 1)
    if _CONTINUATION not in first:
        return
    # Otherwise each later roster would let a liar set the ledger's time, or hold up all changes with its report.
    if await _is_named(sequencer, contents, fanout.roster):
        return
    with contextlib.suppress(TimeoutError):
        await fanout.ready(_ANSWER_SECONDS)
    reports = await _reports(fanout, contents)
    if not fanout.quorum.is_qualified(reports):
        raise UnavailableError(Reason.UNAVAILABLE, "too few custodians have sent the old ledger's changes")
    for name, leaf in in_order(_without_needless_future(reports, fanout, now)).items():
        try:
            await sequencer.append(leaf, name)
        except StateError as error:
            if error.reason is not Reason.EXISTS:
                raise


async def _is_named(sequencer: Sequencer, contents: ChangeContents, own: Roster) -> bool:
    """Whether the log has a roster that names it: ``own``, or one before it. The old changes came before that leaf."""
    roster: Roster | None = own
    while roster is not None and roster.log_key == own.log_key:
        # A liar can have a copy stored that never gets a leaf.
        for sha256 in await contents.copy_digests(roster.digest):
            if await sequencer.find(change_id(sha256)) is not None:
                return True
        roster = await contents.roster(roster.previous)
    return False


async def _reports(fanout: Fanout, contents: ChangeContents) -> dict[str, CustodianReport]:
    """Also stores the contents that the database lacks. All reports advance together, so that each page can be
    compared with the others' before anything is stored."""
    reports = {}
    reading = {name: _Reading(link, contents) for name, link in fanout.links.items()}
    while reading:
        pages = {name: await each.next_page() for name, each in reading.items()}
        holders = defaultdict[tuple[int, bytes], set[str]](set)
        for name, page in pages.items():
            for placed in page or ():
                holders[placed].add(name)
        # An honest custodian has these on its disk too.
        shared = {placed for placed, names in holders.items() if fanout.quorum.is_qualified(names)}
        for name, page in pages.items():
            if page is None or not await reading[name].take(page, shared):
                _log.warning("ledger.no_old_changes", custodian=name)
                del reading[name]
            elif not page:
                reports[name] = reading.pop(name).report
    return {name: reports[name] for name in fanout.links if name in reports}


class _Reading:
    """A custodian's report, while it arrives.

    Leaves that no quorum shares count for this custodian's quota. A report over the quota is neither cut nor left out,
    because it could be the only one with a decided change. The next attempt goes on from what is stored."""

    def __init__(self, link: CustodianLink, contents: ChangeContents) -> None:
        self._link = link
        self._contents = contents
        self._leaves: list[bytes] = []
        self._decided = 0
        self._sizes: dict[str, int] = {}
        self._repeats = 0

    @property
    def report(self) -> CustodianReport:
        return CustodianReport(self._leaves, self._decided)

    async def next_page(self) -> list[tuple[int, bytes]] | None:
        """The next leaves, with their places. None if the custodian does not answer."""
        request = pb.ReadRequest(first=len(self._leaves), changes=True)
        try:
            answer = await self._link.ledger_copies.Read(request, timeout=_ANSWER_SECONDS)
        except (grpc.aio.AioRpcError, KeyquorumError):
            return None
        if answer.leaves:
            self._decided = answer.decided
        return list(enumerate(answer.leaves[:_PAGE], request.first))

    async def take(self, page: list[tuple[int, bytes]], shared: set[tuple[int, bytes]]) -> bool:
        """False if a leaf cannot be in the ledger. Raises ``QUOTA`` and ``STORAGE``."""
        for place, leaf in page:
            change, limited = ChangeEntry.recognise(leaf), (place, leaf) not in shared
            if change is None:
                return False
            is_new = change.content_sha256 not in self._sizes
            # A liar could repeat one stored content endlessly.
            if limited and not is_new:
                size = self._sizes[change.content_sha256]
                self._repeats = self._contents.count_repeat(self._link.id, self._repeats, size)
            named_by = self._link.id if limited else ""
            if is_new:
                row = await self._contents.find(change.content_sha256, of_leaf=True, named_by=named_by)
                # It could stop all reading at a missing content.
                if row is None:
                    return False
                self._sizes[change.content_sha256] = row.size
            self._leaves.append(leaf)
        return True


def _without_needless_future(reports: Mapping[str, CustodianReport], fanout: Fanout, now: int) -> list[CustodianReport]:
    """Each report up to its first leaf that would set the ledger's time ahead, and that the new log can do without.

    The ledger's time never goes back. A future one stops nothing, but last moments no longer pass."""
    read = {name: set(report.leaves) for name, report in reports.items()}
    times = {leaf: ChangeEntry.parse(leaf).time for leaf in set[bytes]().union(*read.values())}
    shared = now + CLOCK_SKEW
    for leaf, time in times.items():
        if time > shared and fanout.quorum.is_qualified({name for name in read if leaf in read[name]}):
            shared = time
    latest = shared
    for name, report in reports.items():
        # Corrupt custodians can deny a decided leaf, and the honest one accepts no log without it.
        decided = max((times[leaf] for leaf in report.leaves[: report.decided]), default=0)
        latest = max(latest, decided)
        if decided > shared:
            _log.warning("ledger.time_ahead", custodian=name, ledger_time=decided)
    return [
        CustodianReport(list(takewhile(lambda leaf: times[leaf] <= latest, report.leaves)), report.decided)
        for report in reports.values()
    ]


def in_order(reports: Sequence[CustodianReport]) -> dict[bytes, bytes]:
    """The leaves of all reports, by their request ids. Where reports contradict each other, a decided leaf comes first,
    because its custodian accepts nothing else. Among equals, the order of the most comes first."""
    first: list[bytes] = []
    agreeing = list(reports)
    while agreeing := [each for each in agreeing if len(each.leaves) > len(first)]:
        place = len(first)
        read = Counter(each.leaves[place] for each in agreeing)
        decided = [each.leaves[place] for each in agreeing if each.decided > place]
        first.append(max(decided or read, key=read.__getitem__))
        agreeing = [each for each in agreeing if each.leaves[place] == first[place]]
    found = dict(with_request_ids(first))
    for report in reports:
        for name, leaf in with_request_ids(report.leaves):
            found.setdefault(name, leaf)
    return found


def with_request_ids(leaves: Iterable[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """A content usually enters once. But if the old log had it twice, the new one needs both for the same history."""
    seen = Counter[str]()
    for leaf in leaves:
        sha256 = ChangeEntry.parse(leaf).content_sha256
        yield change_id(sha256, seen[sha256]), leaf
        seen[sha256] += 1


def change_id(sha256: str, earlier: int = 0) -> bytes:
    """The request id of a leaf with this content, after so many ``earlier`` ones."""
    return request_id(ChangeEntry.TYPE, sha256, str(earlier)) if earlier else request_id(ChangeEntry.TYPE, sha256)
