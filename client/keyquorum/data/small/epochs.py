"""Which epochs small ciphertexts depend on, and which of them may decrypt (docs/spec/small-ciphertext.md)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from keyquorum.cluster.changes import Changes
from keyquorum.cluster.keys import KeyRecord, list_epochs
from keyquorum.cluster.session import Session
from keyquorum.data.listing import Listing
from keyquorum.data.notices import notify
from keyquorum_core.changes.owners import cipher_topic, kept
from keyquorum_core.changes.statement import MAX_ASKED
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, slots_file
from keyquorum_core.release.slots import Scope

__all__ = ["CipherEpoch", "CipherState", "Epochs", "changes_of"]


@dataclass(frozen=True, slots=True)
class CipherEpoch:
    """One epoch of a cipher's key. ``state`` is active, retired or destroyed."""

    epoch: int
    created_at: int
    state: str
    kept: bool
    """Whether ciphertexts may depend on it. Then it is not erased on schedule."""


@dataclass(frozen=True, slots=True)
class CipherState:
    """What a quorum states about a cipher: its newest ``epoch``, and the ``oldest`` one that may decrypt."""

    key_id: str
    name: str
    epoch: int
    oldest: int
    epochs: tuple[CipherEpoch, ...]
    """The newest first."""

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


def changes_of(session: Session) -> Changes:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) if the ledger decides nothing in this cluster."""
    changes = session.changes("owner")
    if changes is None:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "small secrets need a roster that names an oldest release",
            next_step="Ask the operators to finish the upgrade. `keyquorum cluster status` says how.",
        )
    return changes


class Epochs:
    """The epochs of one key and name. ``owner`` is the identity whose topics count."""

    def __init__(self, session: Session, scope: Scope, owner: PublicIdentity) -> None:
        self._session = session
        self._scope = scope
        self._owner = owner
        self._changes = changes_of(session)
        self._file = slots_file(scope.owner, scope.name)

    def _mark(self, epoch: int) -> Topic:
        return kept(self._owner, self._scope.key_id, epoch, self._file)

    async def keep(self, epoch: int) -> None:
        """Make sure that no schedule erases the epoch. This must succeed before a ciphertext depends on it."""
        mark = self._mark(epoch)
        statements = (await self._changes.read([mark])).statements
        decided = statements.reached(lambda each: each.topic(mark.tag).decided_means.endswith(f"/{REGISTER}"))
        # A notice that is not decided may exist only in a fork.
        if not decided or not statements.newest(mark).means.endswith(f"/{REGISTER}"):
            await notify(self._session, self._scope.key_id, epoch, REGISTER, [self._file])

    async def _notices(self, records: Sequence[KeyRecord]) -> list[str]:
        """For each epoch, the word of the notice that counts."""
        words = []
        for first in range(0, len(records), MAX_ASKED):
            marks = [self._mark(each.epoch) for each in records[first : first + MAX_ASKED]]
            statements = (await self._changes.read(marks)).statements
            words += [statements.newest(each).means.partition("/")[2] for each in marks]
        return words

    async def _oldest(self) -> tuple[int, int]:
        """The limit in the newest change, and in the decided one."""
        topic = cipher_topic(self._owner, self._scope.key_id, self._scope.name)
        statements = (await self._changes.read([topic])).statements
        return int(statements.newest(topic).means or 1), int(statements.decided(topic).means or 1)

    async def state(self) -> CipherState:
        session, scope = self._session, self._scope
        records = await list_epochs(session.connection("owner"), session.profile, scope.key_id)
        epochs = tuple(
            CipherEpoch(each.epoch, each.created_at, each.state, word == REGISTER and each.state != "destroyed")
            for each, word in zip(records, await self._notices(records), strict=True)
        )
        newest = max(each.epoch for each in epochs)
        return CipherState(scope.key_id, scope.name, newest, max(await self._oldest()), epochs)

    async def set_oldest(self, epoch: int) -> None:
        scope = self._scope
        newest = (await self._session.key(scope.key_id)).epoch
        if not 1 <= epoch <= newest:
            raise StateError(
                Reason.EPOCH, f"key {scope.key_id} has no such epoch", expected=f"1…{newest}", actual=epoch
            )
        listing = Listing(self._session, self._changes, await self._session.unlocked("owner"))
        await listing.oldest(scope.key_id, scope.name, epoch)

    async def release(self) -> tuple[int, ...]:
        """Let the schedule erase the epochs that may no longer decrypt. Returns them."""
        oldest = min(await self._oldest())
        state = await self.state()
        released = sorted(each.epoch for each in state.epochs if each.epoch < oldest and each.state == "retired")
        for epoch in released:
            await notify(self._session, self._scope.key_id, epoch, DEREGISTER, [self._file])
        return tuple(released)
