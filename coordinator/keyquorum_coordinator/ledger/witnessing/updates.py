"""Remembers what each custodian has received of the ledger, and makes the update that it needs next.

A custodian gets each checkpoint only once per stream, so many releases share one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_coordinator.ledger.log import LogPosition
from keyquorum_coordinator.ledger.sequencer import Sequencer
from keyquorum_coordinator.ledger.witnessing.copies import MAX_TAIL, fit_one_message
from keyquorum_coordinator.ledger.witnessing.cosignatures import Cosignatures, Cosigned, merged
from keyquorum_core.ledger.log_keys import SignedCheckpoint, bare
from keyquorum_protos.v1 import custodian_pb2 as pb

_REMEMBERED = 256
_VOUCH_AGAIN = 30


@dataclass(slots=True)
class _Place:
    """The ledger updates that one custodian has received over its current stream.

    ``sent`` has the checkpoint sizes, and ``size`` is the largest of them. ``vouched`` is the newest note with a
    quorum's cosignatures. ``heard`` has the time of the newest cosignature of each custodian and witness.
    ``read`` is the number of leaves that the custodian has read, while that is less than ``size``."""

    connection: int
    size: int
    sent: OrderedDict[int, None] = field(default_factory=OrderedDict)
    vouched: bytes = b""
    heard: dict[str, int] = field(default_factory=dict)
    read: int | None = None

    def reach(self, size: int) -> None:
        self.size = max(self.size, size)
        self.sent[size] = None
        if len(self.sent) > _REMEMBERED:
            self.sent.popitem(last=False)


@dataclass(frozen=True, slots=True)
class Update:
    """The ledger update that one custodian still needs. ``data`` is a serialised ``update`` field, or empty. The other
    values describe what the custodian has afterwards."""

    data: bytes
    size: int
    vouched: bytes
    heard: Mapping[str, int] = field(default_factory=dict)
    has_leaves: bool = False


class Updates:
    """It sends nothing. The caller holds one lock from :meth:`make` until :meth:`sent`."""

    def __init__(self, sequencer: Sequencer, cosignatures: Cosignatures, contents: ChangeContents | None) -> None:
        self._sequencer = sequencer
        self._cosignatures = cosignatures
        self._contents = contents
        self._places: dict[str, _Place] = {}
        self._newest = 0
        self._tail: tuple[tuple[int, int], list[bytes], list[bytes]] = ((0, 0), [], [])
        self._encoded: tuple[SignedCheckpoint | None, bytes, Mapping[str, int]] = (None, b"", {})
        self.kept_back: SignedCheckpoint | None = None
        """The note of a hurried round. Releases do not bring it."""

    def size_at(self, link: CustodianLink) -> int:
        """The size of the largest checkpoint that this custodian has."""
        return self._place(link).size

    def start_from(self, link: CustodianLink, size: int) -> None:
        """Forget what was sent, because the custodian reports this size."""
        self._places[link.id] = _Place(link.connections, size)

    def has_read(self, link: CustodianLink, read: int) -> None:
        """The next update brings the leaves from there on."""
        place = self._place(link)
        place.read = read if read < place.size else None

    def repeat_cosignatures(self) -> None:
        """The next updates bring every cosignature, however recent the one before it is."""
        for place in self._places.values():
            place.heard.clear()

    async def target(self, entry: LogPosition, links: Iterable[CustodianLink]) -> SignedCheckpoint:
        """The checkpoint to show: the leaf's own one, unless a custodian has already received a later one instead."""
        size = entry.checkpoint.checkpoint.size
        if size >= self._newest or all(size > place.size or size in place.sent for place in map(self._place, links)):
            return entry.checkpoint
        return await self._sequencer.reach(self._newest)

    def _place(self, link: CustodianLink) -> _Place:
        place = self._places.get(link.id)
        if place is None or place.connection != link.connections:
            place = self._places[link.id] = _Place(link.connections, link.ledger_size)
        return place

    async def for_release(self, target: SignedCheckpoint, links: Iterable[CustodianLink]) -> dict[str, Update]:
        """The update of each custodian for a release. Most are at the same place, and get the same bytes."""
        updates: dict[str, Update] = {}
        made: dict[tuple[object, ...], Update] = {}
        for link in links:
            place = self._place(link)
            # The first updates of a stream differ by custodian, because they have the cosignatures of the others.
            name = "" if place.sent and place.heard else link.id
            where = name, place.size, place.read, place.vouched, target.checkpoint.size in place.sent
            if where not in made:
                made[where] = await self.make(link, target)
            updates[link.id] = made[where]
        return updates

    async def make(
        self,
        link: CustodianLink,
        target: SignedCheckpoint,
        *,
        cosign: bool = False,
        beside: bool = False,
        always: bool = False,
    ) -> Update:
        """The update that this custodian needs to reach ``target``.

        A request to cosign has no cosignatures: the custodian must be able to cosign even if it finds them too old.
        With ``beside``, no release waits for this update, so it includes the cosignatures of individual witnesses.
        With ``always``, it is sent even if it has nothing new."""
        place, size = self._place(link), target.checkpoint.size
        vouched, note, heard = (None, b"", {}) if cosign else self._vouched()
        kept_back = vouched is self.kept_back and bool(place.vouched) and not beside
        if vouched is None or vouched.checkpoint.size > size or kept_back:
            note, heard = place.vouched, {}
        news = note != place.vouched
        wanted = beside or not (cosign or place.heard)
        others = self._others(link.id, {**place.heard, **heard}, size) if wanted else []
        # A custodian that was started from an older copy notices this only by its own cosignature.
        own = self._cosignatures.newest.get(link.id)
        if own is not None and not place.sent and place.size < own.signed.checkpoint.size <= size:
            others.append(own)
        old = min(place.size, size)
        first = old if place.read is None or size < place.size else min(old, place.read)
        has_leaves = 0 < size - first <= MAX_TAIL
        if not (always or cosign or news or others or has_leaves) and (size in place.sent or size < place.size):
            return Update(b"", size, note)
        update = pb.CheckpointUpdate(
            checkpoint=bare(target).encode(),
            old_size=old,
            consistency_proof=await self._sequencer.consistency(old, size),
            cosign=cosign,
        )
        if has_leaves:
            has_leaves = await self._add_entries(update, first, size)
        if news and vouched is not None:
            update.cosigned = note
            update.cosigned_proof.extend(await self._sequencer.consistency(vouched.checkpoint.size, size))
        for signed in merged(others):
            proof = await self._sequencer.consistency(signed.checkpoint.size, size)
            update.vouched.append(pb.CosignedNote(note=signed.encode(), proof=proof))
        heard = {**heard, **{each.name: each.time for each in others}}
        return Update(pb.ReleaseRequest(update=update).SerializeToString(), size, note, heard, has_leaves)

    async def _add_entries(self, update: pb.CheckpointUpdate, first: int, size: int) -> bool:
        """Returns False if the leaves are too large. The custodian then catches up with copies."""
        if self._tail[0] != (first, size):  # custodians usually need the same ones
            leaves = await self._sequencer.leaves(first, size)
            if not fit_one_message(leaves):
                leaves = []
            # Releases wait for this, so lost contents are fetched only for the copies.
            self._tail = (first, size), leaves, await self.contents_of(leaves, fetch=False)
        if not self._tail[1]:
            return False
        update.first = first
        update.leaves.extend(self._tail[1])
        update.contents.extend(self._tail[2])
        return True

    async def contents_of(self, leaves: Iterable[bytes], *, fetch: bool = True) -> list[bytes]:
        """The contents of the changes among these leaves."""
        return [] if self._contents is None else await self._contents.of(leaves, fetch=fetch)

    def _others(self, custodian: str, heard: Mapping[str, int], size: int) -> list[Cosigned]:
        """Cosignatures of individual custodians and witnesses that this custodian does not have yet.

        They are valid for a day, so an update less than 30 s newer can wait."""
        return [
            each
            for name, each in self._cosignatures.newest.items()
            if name != custodian and each.signed.checkpoint.size <= size
            if each.time - heard.get(name, 0) >= _VOUCH_AGAIN
        ]

    def sent(self, link: CustodianLink, update: Update) -> None:
        """Note what the custodian has with this update."""
        place = self._place(link)
        if update.data:
            place.reach(update.size)
        if update.has_leaves:
            place.read = None
        place.vouched = update.vouched
        place.heard |= update.heard
        self._newest = max(self._newest, update.size)

    def _vouched(self) -> tuple[SignedCheckpoint | None, bytes, Mapping[str, int]]:
        """The newest checkpoint that a quorum cosigned, its encoded note, and the times of the cosignatures."""
        vouched = self._sequencer.witnessed
        if vouched is None:
            return None, b"", {}
        if vouched is not self._encoded[0]:
            self._encoded = (vouched, vouched.encode(), self._cosignatures.in_note(vouched))
        return self._encoded
