"""Begins the log of a coordinator that replaces a lost one (docs/spec/ledger.md, "Successor ledgers").

Only the custodians still know the old log. Its last checkpoint goes into the first leaf. Its submissions and releases
follow, so that stored results stay provable. :mod:`lost_log` then enters the changes.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import closing
from typing import Final

import grpc.aio

from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.ledger.outbox import release_id, request_id
from keyquorum_coordinator.ledger.restoring.successor_ledger import FIRST_LEAF
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.setup import open_log
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.entries.types import JobSubmitted, parse_ledger_entry
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.ledger.checkpoints import Checkpoint
from keyquorum_core.ledger.compact import CompactRange
from keyquorum_core.ledger.log_keys import LogKeys, log_name, open_checkpoint
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_protos.v1 import ledger_copies_pb2 as pb
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.system.logs import logger

_ANSWER_SECONDS: Final = 10.0
_PAUSE_SECONDS: Final = 1.0
_LATE_SECONDS: Final = 5.0
"""How long to wait for further custodians after a quorum. One of them can have a later checkpoint."""
_PAGE: Final = 1024

_log = logger()


async def begin_as_successor(
    config: CoordinatorConfig, sequencer: Sequencer, fanout: Fanout, clock: Callable[[], float]
) -> None:
    """Call this before the log opens. It waits for a quorum, and does nothing if the log has begun before."""
    if sequencer.witnessed is not None:
        return
    lost_logs = await asyncio.to_thread(_lost_logs, config, sequencer.keys)
    while lost_logs:
        try:
            await _begin(config, sequencer.keys, lost_logs, fanout, clock)
        except KeyquorumError as error:
            _log.warning("ledger.not_begun", reason=str(error.reason), message=error.message)
            await asyncio.sleep(_PAUSE_SECONDS)
        else:
            return


def _lost_logs(config: CoordinatorConfig, own: LogKeys) -> list[LogKeys]:
    """The logs of earlier rosters, the newest first. Empty unless ``own`` was made by ``start``, as their successor."""
    memory = JoiningStore(config.directory)
    if not memory.begun or memory.request.text("log_key") != own.encode():
        return []
    history = memory.peek(()).history()
    if not history or history[-1].log_key != own:
        return []
    earlier = [roster.log_key for roster in reversed(history) if roster.log_key and roster.log_key != own]
    return list({keys.encode(): keys for keys in earlier}.values())


async def _begin(
    config: CoordinatorConfig, own: LogKeys, lost_logs: list[LogKeys], fanout: Fanout, clock: Callable[[], float]
) -> None:
    await _wait_for_quorum(fanout)
    # This folder is an old copy. A second beginning would fork the log.
    if await _last_checkpoint(own, fanout) is not None:
        return
    lost, last, copies = await _last_log(lost_logs, fanout)
    with closing(await asyncio.to_thread(open_log, config, clock=clock)) as log:
        if not log.size:
            first = continue_from(lost, last, int(clock()))
            await asyncio.to_thread(log.add, [(FIRST_LEAF, first.to_bytes())])
        async for leaves in _shared_entries(lost, last.size, copies, fanout):
            named = [(name, leaf) for leaf in leaves if (name := _request_id_of(leaf))]
            if named:
                await asyncio.to_thread(log.add, named)  # of a job's submissions, only the first enters
        _log.info("ledger.begun", continues=lost.origin, after=last.size, size=log.size)


async def _wait_for_quorum(fanout: Fanout) -> None:
    links = fanout.links
    connecting = [asyncio.create_task(link.first_stream.wait()) for link in links.values()]
    try:
        waiting = set(connecting)
        while not fanout.quorum.is_qualified(name for name in links if links[name].first_stream.is_set()):
            _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait(connecting, timeout=_LATE_SECONDS)
    finally:
        for task in connecting:
            task.cancel()


async def _last_log(lost_logs: list[LogKeys], fanout: Fanout) -> tuple[LogKeys, Checkpoint, dict[str, range]]:
    """The newest log that a custodian has accepted. An earlier successor can have been lost before its log began."""
    for keys in lost_logs:
        if found := await _last_checkpoint(keys, fanout):
            return keys, *found
    return lost_logs[0], Checkpoint(lost_logs[0].origin, 0, CompactRange().root()), {}


async def _last_checkpoint(keys: LogKeys, fanout: Fanout) -> tuple[Checkpoint, dict[str, range]] | None:
    """The checkpoint at which this log ends, and the leaves that each custodian has. None if no one has accepted the
    log. Raises ``UNAVAILABLE`` unless a quorum answers."""
    accepted: dict[str, Checkpoint] = {}
    copies: dict[str, range] = {}

    async def ask(link: CustodianLink) -> None:
        try:
            answer = await link.ledger_copies.Newest(pb.NewestRequest(log=log_name(keys)), timeout=_ANSWER_SECONDS)
            if answer.checkpoint:
                checkpoint = open_checkpoint(answer.checkpoint, keys).checkpoint
                continue_from(keys, checkpoint, 1)  # a thief of the old key can sign a size that no leaf can name
                accepted[link.id] = checkpoint
            copies[link.id] = range(answer.first, answer.end)
        except (grpc.aio.AioRpcError, KeyquorumError):
            return

    await asyncio.gather(*(ask(link) for link in fanout.links.values() if link.connected))
    if not fanout.quorum.is_qualified(copies):
        raise UnavailableError(Reason.UNAVAILABLE, f"too few custodians have said where {keys.origin} expires")
    if not accepted:
        return None
    return max(accepted.values(), key=lambda each: each.size), copies


async def _shared_entries(
    keys: LogKeys, size: int, copies: Mapping[str, range], fanout: Fanout
) -> AsyncIterator[list[bytes]]:
    """The old leaves of which a quorum has the same copy, in order. No liar can add a release in this way."""

    def has_quorum(place: int) -> bool:
        return fanout.quorum.is_qualified(name for name in copies if place in copies[name])

    place = 0
    while place < size:
        if not has_quorum(place):
            later = [each.start for each in copies.values() if each.start > place]
            place = min(later, default=size)
            continue
        names = [name for name in copies if place in copies[name]]
        pages = await asyncio.gather(*(_page(fanout.links[name], keys, place) for name in names))
        holders = defaultdict[tuple[int, bytes], set[str]](set)
        for name, page in zip(names, pages, strict=True):
            for placed in enumerate(page, place):
                holders[placed].add(name)
        shared = sorted(placed for placed in holders if fanout.quorum.is_qualified(holders[placed]))
        if not shared:  # the custodians have followed different forks from here on
            return
        yield [leaf for _, leaf in shared]
        place = shared[-1][0] + 1


async def _page(link: CustodianLink, keys: LogKeys, first: int) -> list[bytes]:
    try:
        answer = await link.ledger_copies.Read(pb.ReadRequest(log=log_name(keys), first=first), timeout=_ANSWER_SECONDS)
    except (grpc.aio.AioRpcError, KeyquorumError):
        _log.warning("ledger.no_old_leaves", custodian=link.id, first=first)
        return []
    return list(answer.leaves[:_PAGE])


def _request_id_of(data: bytes) -> bytes:
    """The request id of a submission or a release. Empty for other leaves."""
    try:
        leaf = parse_ledger_entry(data)
    except KeyquorumError:
        return b""
    if isinstance(leaf, JobSubmitted):
        return request_id(leaf.TYPE, leaf.job_id)
    return release_id(data) if isinstance(leaf, ReleaseEntry) else b""
