"""What this rank and the others tell each other. The coordinator carries it, and can only delay it.

A rank believes a note only under the attempt's keys. It runs its program only as long as every other rank has shown
that it still has a lease, so a coordinator cannot keep a job running by hiding that a rank is gone.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from keyquorum_core.derivation import MOST_KEYS, DerivedKey
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.ranks import AGREEMENT_CHECK, Attempt, Card, RankNote
from keyquorum_core.times import duration
from keyquorum_gpu_worker.cluster.documents import JobDocuments
from keyquorum_gpu_worker.jobs.attempt.context import JobLostError, Surroundings
from keyquorum_gpu_worker.jobs.network.private import Network, NetworkPeer
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_gpu_worker.lease import JobLease, Stop
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.rpc.retry import Backoff, may_pass
from keyquorum_runtime.rpc.unverified import UnverifiedValue, hint, to_verify

READY: Final = 1
ENDED: Final = 2
JOIN_SECONDS: Final = 900
"""How long a rank waits for all cards, and then for all first notes. One release can take five minutes."""
_CALL_SECONDS: Final = 10.0
_WATCH_SECONDS: Final = 0.25
_REMEMBERED: Final = 256  # own notes whose time is kept


class Meeting:
    """Call :meth:`open`, get the keys, then run :meth:`attend` as a task. Always call :meth:`close` at the end."""

    def __init__(self, around: Surroundings, job: UnverifiedValue[pb.Job], documents: JobDocuments, stop: Stop) -> None:
        self._with = around
        self._job_id = documents.job_id
        self.seat = hint(job).seat
        self._stop = stop
        self.nodes = documents.manifest.options.nodes
        self.rank = hint(job).rank
        """The coordinator chooses it. If two machines get the same one, at most one of them finds its card there."""
        if self.rank >= self.nodes or not self.seat:
            raise RefusedError(Reason.BINDING, "the coordinator gave this worker no rank in the job")
        self.network: Network
        self.attempt: Attempt
        self.ranks: tuple[str, ...] = ()
        self._keys: Sequence[DerivedKey] = ()
        self.running = False
        """Set while this rank's program runs."""
        self.restricted = False
        """Set if a grant limits or reviews what the job may tell its owner."""
        self.done: list[bool] = [False] * self.nodes
        """Which ranks have stored their parts, as the coordinator says."""
        self._closing: list[Callable[[], None]] = []
        self._cards: list[Card] = []
        self._own = RankNote(0, (0,) * self.nodes, 0)
        self._others: dict[int, RankNote] = {}
        self._read: dict[int, bytes] = {}
        self._sent_at: dict[int, float] = {}
        self._leased_until = dict.fromkeys(set(range(self.nodes)) - {self.rank}, 0.0)
        self._unsent = True
        self._stored = self._own
        self._waiting = 0
        self._hurry = asyncio.Event()
        self._heard = asyncio.Event()
        self._agreed = asyncio.Event()
        self._quickest = 0.02 + self.nodes / 200  # seconds between calls

    async def open(self, keys: JobKeys) -> None:
        """Publish this rank's card, and wait for all others. Raises :class:`KeyquorumError`."""
        self.network = await asyncio.to_thread(Network, self._with.provider.network, self.rank, self.nodes)
        self._closing.append(self.network.close)
        own = Card(hashlib.sha256(keys.recipient.public).hexdigest(), self.network.public_key, self.network.endpoint)
        request = pb.MeetRequest(card=own.payload(), wants_cards=True)
        backoff = Backoff(first=self._quickest, factor=1.2, longest=1.0)
        began = self._with.lease_clock()
        while (said := await self._call(request)) is None or not all(each.card for each in said):
            self._require_in_time(began)
            request.card = own.payload() if said is None else b""
            await backoff.wait()
        self._cards = [Card.parse(each.card) for each in said[: self.nodes + 1]]
        self.ranks = Attempt.listed(self._cards, self.nodes, self.rank, own)

    @property
    def needs_keys(self) -> bool:
        """Whether the next release is the first one."""
        return bool(self._closing) and not self._keys

    def take_keys(self, keys: Sequence[DerivedKey]) -> None:
        """Take the possible keys of the attempt. Only those of the first release count."""
        if self._closing:
            self._keys = self._keys or keys

    async def close(self) -> None:
        """Leave the network, and forget the attempt's keys. A second call does nothing."""
        self._keys = ()
        with suppress(AttributeError):  # the ranks may not have agreed on any
            del self.attempt
        while self._closing:
            await asyncio.to_thread(self._closing.pop())

    async def attend(self, lease: JobLease, inputs: bytes) -> KeyquorumError:
        """Agree on the attempt's key, then exchange notes until this is cancelled. Otherwise it returns why the job is
        lost. If the attempt must end for another reason, it ends ``lease``."""
        watching = asyncio.create_task(self._watch(lease))
        try:
            await self._agree(inputs)
            await self._exchange(lease)
        except JobLostError as error:
            return error
        except KeyquorumError as error:
            lease.end(error)
        # The program must not go on while nothing watches the leases of the other ranks.
        except Exception as error:
            message = "an unexpected error ended the exchange of notes"
            lease.end(UnavailableError(Reason.UNAVAILABLE, message, actual=type(error).__name__))
        finally:
            watching.cancel()
        return await asyncio.Future[KeyquorumError]()  # the lease's end stops the job

    # -- for the rank's work ------------------------------------------------------------------------------------------

    @property
    def notes(self) -> list[RankNote]:
        """The newest note of every rank."""
        return [self._own, *self._others.values()]

    @property
    def failed(self) -> bool:
        """Whether the program of a rank has failed, or could not start."""
        return any(each.failed for each in self.notes)

    @property
    def leased(self) -> bool:
        """Whether every other rank has shown that it has a lease now."""
        return min(self._leased_until.values()) > self._with.lease_clock()

    async def agreed(self) -> None:
        """Wait until every rank has authenticated its card."""
        await self._agreed.wait()

    def tell(self, **changes: Any) -> None:
        """Change members of this rank's note."""
        self._own, self._unsent = replace(self._own, **changes), True
        self._hurry.set()

    async def all(self, reached: Callable[[RankNote], bool]) -> bool:
        """Wait until the notes of all ranks have ``reached`` something. False if a rank fails first."""
        await self.until(lambda: self.failed or all(map(reached, self.notes)))
        return not self.failed

    async def told(self) -> None:
        """Wait until the coordinator has this rank's last step and stage."""
        await self.until(lambda: (self._stored.step, self._stored.stage) == (self._own.step, self._own.stage))

    async def until(self, condition: Callable[[], bool]) -> None:
        """Ask for notes more often, until ``condition`` holds."""
        self._waiting += 1
        try:
            if not condition():
                self._hurry.set()
            while not condition():
                await self._heard.wait()
        finally:
            self._waiting -= 1

    # -- inside -------------------------------------------------------------------------------------------------------

    async def _call(self, request: pb.MeetRequest) -> Sequence[pb.RankSaid] | None:
        """None if the coordinator is away."""
        link = self._with.link
        request.job_id, request.seat = self._job_id, self.seat
        try:
            return to_verify(await link.once(link.workers.Meet, request, timeout=_CALL_SECONDS)).ranks
        except KeyquorumError as error:
            if isinstance(error, UnavailableError) or may_pass(error):
                return None
            raise JobLostError(Reason.STATE, f"the attempt has ended: {error.message}") from None

    async def _agree(self, inputs: bytes) -> None:
        """Choose the first key under which every rank has sealed a note. That authenticates all cards."""
        keys = sorted(self._keys, key=lambda each: each.key_check)
        possible = [Attempt.of(self._job_id, self._cards, inputs, key) for key in keys]
        self._own = replace(self._own, number=1)
        request = pb.MeetRequest(notes=[each.seal(self.rank, self._own) for each in possible], number=1)
        backoff = Backoff(first=self._quickest, factor=1.2, longest=1.0)
        began = self._with.lease_clock()
        while (said := await self._call(request)) is None or sum(bool(each.notes) for each in said) != self.nodes:
            self._require_in_time(began)
            if said is not None:
                del request.notes[:]
            await backoff.wait()
        for attempt in possible:
            others = {rank: _open(attempt, rank, said[rank].notes) for rank in self._leased_until}
            notes = {rank: note for rank, note in others.items() if note is not None}
            # The coordinator could exchange a key or an address, add a machine of its own or of the job's owner, or
            # show each rank other cards.
            if len(notes) == self.nodes - 1:
                self.attempt, self._others = attempt, notes
                peers = [NetworkPeer(rank, card.public_key, card.endpoint) for rank, card in enumerate(self._cards)]
                await asyncio.to_thread(self.network.join, peers, attempt.preshared_key)
                self._agreed.set()
                return
        raise _no_agreement("the ranks do not confirm the same cards, headers and grants under the attempt's key")

    def _require_in_time(self, began: float) -> None:
        # A rank that only reports to the coordinator would hold all the others.
        if self._with.lease_clock() - began > JOIN_SECONDS:
            raise _no_agreement(f"not all ranks have joined within {duration(JOIN_SECONDS)}")

    async def _exchange(self, lease: JobLease) -> None:
        clock = self._with.lease_clock
        slowest = min(lease.grant.terms.seconds / 20, max(1.0, self.nodes / 16))
        due, pause = 0.0, self._quickest
        while True:
            self._hurry.clear()
            request = pb.MeetRequest()
            if self._unsent or clock() >= due:
                due, self._unsent = clock() + slowest, False
                request.notes.append(self._next_note(lease))
                request.number = self._own.number
            sent = self._own
            said = await self._call(request)
            if said is None:
                self._unsent, pause = True, slowest
            else:
                self._stored = sent if request.notes else self._stored
                self._take(said)
            heard, self._heard = self._heard, asyncio.Event()
            heard.set()
            await asyncio.sleep(min(slowest, self._quickest))
            pause = min(slowest, 1.3 * pause) if self._waiting else slowest
            with suppress(TimeoutError):
                async with asyncio.timeout(min(pause, due - clock())):
                    await self._hurry.wait()
                pause = self._quickest

    def _next_note(self, lease: JobLease) -> bytes:
        number = self._own.number + 1
        heard = tuple(self._others[rank].number if rank != self.rank else 0 for rank in range(self.nodes))
        left = 0 if lease.over else max(0, int(1000 * lease.left))
        self._own = replace(self._own, number=number, heard=heard, lease_ms=left)
        self._sent_at[number] = self._with.lease_clock()
        self._sent_at.pop(number - _REMEMBERED, None)
        return self.attempt.seal(self.rank, self._own)

    def _take(self, said: Sequence[pb.RankSaid]) -> None:
        for rank, each in enumerate(said[: self.nodes]):
            self.done[rank] = each.done
            if rank == self.rank or not each.notes or self._read.get(rank) == each.notes[0]:
                continue
            self._read[rank] = each.notes[0]
            note = _open(self.attempt, rank, each.notes)
            # The coordinator could show an older note again.
            if note is None or note.number <= self._others[rank].number:
                continue
            if self._others[rank].number == 1:  # that rank waits for a first answer
                self.tell()
            self._others[rank] = note
            # It could deliver notes late. So the time counts from this rank's note that the other one had read.
            if (sent_at := self._sent_at.get(note.heard[self.rank])) is not None:
                self._leased_until[rank] = max(self._leased_until[rank], sent_at + note.lease_ms / 1000)

    async def _watch(self, lease: JobLease) -> None:
        """Stop this rank's program if another one has failed, if a lease has ended, or if the network is broken."""
        while True:
            await asyncio.sleep(_WATCH_SECONDS)
            if not self.running:
                continue
            if self.failed and self.leased:
                self._stop.ask()
            elif self.failed:
                self._stop.set()
            elif not self.leased:
                rank = min(self._leased_until, key=self._leased_until.__getitem__)
                lease.end(RefusedError(Reason.LEASE, f"rank {rank} has not shown that it still has a lease"))
            elif why := self.network.broken():
                # By overloading its tunnel, a job could choose the ranks in this text.
                why = "a grant withholds the details" if self.restricted else why
                lease.end(UnavailableError(Reason.UNAVAILABLE, f"the network of the ranks is broken: {why}"))


def _no_agreement(why: str) -> RefusedError:
    return RefusedError(
        Reason.BINDING,
        why,
        next_step="The job is started again. If this repeats, tell the coordinator's operator.",
        details={"check": AGREEMENT_CHECK},
    )


def _open(attempt: Attempt, rank: int, sealed: Sequence[bytes]) -> RankNote | None:
    for each in sealed[:MOST_KEYS]:
        with suppress(KeyquorumError):
            return attempt.open(rank, each)
    return None
