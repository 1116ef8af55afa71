"""The keystore's records of ceremonies, epochs and operator approvals.

Each ceremony has a row with its state. Each step's answer is stored with the digest of its request, so that a repeated
request gets the same answer and a different request is refused. Callers combine a new state, the answer and the new or
erased secrets in one transaction.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_core.ceremony.make import Seed
from keyquorum_core.ceremony.states import MAKING, CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_custodian.decide.records import (
    ApprovalRow,
    CeremonyRecordRow,
    EpochRow,
    cannot_give,
)
from keyquorum_custodian.keystore.database import Vault, blob, number

_PIECE: Final = 512  # seeds to read at a time, in about 2 ms


@dataclass(frozen=True, slots=True)
class Accusation:
    """Evidence that ``custodian`` signed a wrong ``statement``. ``sealed`` is the blob that the statement names."""

    ceremony_id: str
    custodian: str
    what: str
    statement: bytes
    sealed: bytes


def plain(seeds: Mapping[int, Seed]) -> dict[int, bytes]:
    """The seeds as bytes. Raises ``UNSUPPORTED`` if they are keys in a token."""
    out = {index: seed for index, seed in seeds.items() if isinstance(seed, bytes)}
    if len(out) != len(seeds):
        raise cannot_give()
    return out


class SeedRecords(Vault):
    """The part of the keystore that ceremonies use. Call methods that change records inside :meth:`transaction`."""

    __slots__ = ()

    # -- the disk and the token ------------------------------------------------------------------------------------

    @property
    def problem(self) -> KeyquorumError | None:
        """Why this custodian cannot release keys at present: its disk or the token with its seeds. None if it can."""
        return self.write_problem or (self.token_seeds.token.session.problem if self.token_seeds is not None else None)

    async def test(self) -> None:
        """Test the disk and the token, and update :attr:`problem`. The event loop does not wait for the token."""
        with contextlib.suppress(KeyquorumError), self.transaction(durable=False):
            self._db.execute("INSERT OR REPLACE INTO meta VALUES ('write-test', randomblob(8))")
        if self.token_seeds is not None:
            with contextlib.suppress(KeyquorumError):
                await self.token_seeds.test()

    @contextlib.contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """See :meth:`Vault.transaction`.

        New seeds are written to the token before the commit, and deleted seeds are destroyed in it after the commit. A
        crash in between can therefore leave keys without rows, which :meth:`sweep` destroys, but never a row without
        its key.
        """
        try:
            with super().transaction(durable=durable):
                yield
        except BaseException:
            if self.token_seeds is not None:
                self.token_seeds.forget_new()
            raise
        if self.token_seeds is not None:
            self.token_seeds.settle()

    def scrub(self) -> None:
        """See :meth:`Vault.scrub`. Also destroys deleted seeds in the token."""
        super().scrub()
        self.sweep()
        self.needs_scrub = False

    def sweep(self) -> int:
        """Destroy keys in the token that have no row in the keystore, and return their number. Raises
        ``UNAVAILABLE``."""
        if self.token_seeds is None:
            return 0
        rows = [value for row in self._seed_owners() for value in self._indexed("seeds", *row).values()]
        return self.token_seeds.sweep(rows, self.known_epochs())

    def known_epochs(self) -> set[tuple[str, int]]:
        """Key id and number of each epoch for which this keystore may have put seeds into a token."""
        known = {(key_id, epoch) for _, key_id, epoch in self._seed_owners()}
        known |= {(row.key_id, row.epoch) for row in self.epochs()}
        known |= {(row.key_id, row.epoch) for row in self.ceremonies()}
        return known

    def _seed_owners(self) -> list[tuple[str, str, int]]:
        """``(ceremony id, key id, epoch)`` of each ceremony with stored seeds."""
        rows = self._rows(
            "SELECT DISTINCT s.ceremony_id, coalesce(e.key_id, c.key_id, ''), coalesce(e.epoch, c.epoch, 0)"
            " FROM seeds s LEFT JOIN epochs e USING (ceremony_id) LEFT JOIN ceremonies c USING (ceremony_id)"
        )
        return [(str(ceremony_id), str(key_id), number(epoch)) for ceremony_id, key_id, epoch in rows]

    # -- ceremonies ------------------------------------------------------------------------------------------------

    def ceremonies(self, since: int = 0) -> tuple[CeremonyRecordRow, ...]:
        """Those that have changed at the unix time ``since`` or later."""
        return self._ceremonies("WHERE updated_at >= ? ORDER BY updated_at, ceremony_id", since)

    def ceremonies_of(self, key_id: str, epoch: int) -> tuple[CeremonyRecordRow, ...]:
        """All ceremonies for this epoch, ended ones too."""
        return self._ceremonies("WHERE key_id = ? AND epoch = ? ORDER BY updated_at, ceremony_id", key_id, epoch)

    def gifts_of(self, key_id: str) -> tuple[CeremonyRecordRow, ...]:
        """The ceremonies in which this custodian has given seeds of the key, newest first."""
        return self._ceremonies("WHERE key_id = ? AND state = ? ORDER BY updated_at DESC", key_id, CeremonyState.GIVEN)

    def ceremony(self, ceremony_id: str) -> CeremonyRecordRow | None:
        return next(iter(self._ceremonies("WHERE ceremony_id = ?", ceremony_id)), None)

    def live_ceremony(self, key_id: str, epoch: int) -> CeremonyRecordRow | None:
        """The *generate* or *rotate* ceremony for this epoch that is not cancelled, or None. There is at most one."""
        if epoch > MAX_INTEGER:  # as in SeedRecords.epoch
            return None
        where = f"WHERE key_id = ? AND epoch = ? AND state <> 'cancelled' AND kind IN {_MAKING}"
        return next(iter(self._ceremonies(where, key_id, epoch)), None)

    def _ceremonies(self, where: str, *values: object) -> tuple[CeremonyRecordRow, ...]:
        return tuple(
            CeremonyRecordRow(
                str(ceremony_id),
                CeremonyKind(str(kind)),
                str(key_id),
                number(epoch),
                CeremonyState(str(state)),
                CeremonyState(str(cancelled_from)) if cancelled_from is not None else None,
                blob(plan),
                tuple(str(signers).split()),
                str(cause),
            )
            for ceremony_id, kind, key_id, epoch, state, cancelled_from, plan, signers, cause in self._rows(
                "SELECT ceremony_id, kind, key_id, epoch, state, cancelled_from, plan, signers, cause"  # noqa: S608
                f" FROM ceremonies {where}",
                *values,
            )
        )

    def insert_ceremony(self, row: CeremonyRecordRow, now: int) -> None:
        """Store a new ceremony."""
        self._db.execute(
            "INSERT INTO ceremonies (ceremony_id, kind, key_id, epoch, state, cancelled_from, plan, signers, cause,"
            " updated_at) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                row.ceremony_id,
                str(row.kind),
                row.key_id,
                row.epoch,
                str(row.state),
                row.cancelled_from and str(row.cancelled_from),
                row.plan,
                " ".join(row.signers),
                row.cause,
                now,
            ),
        )

    def move_ceremony(self, ceremony_id: str, state: CeremonyState, now: int, cause: str = "") -> None:
        """Change a ceremony's state. A cancelled ceremony keeps the state that it was cancelled from."""
        stored = self._rows("SELECT state FROM ceremonies WHERE ceremony_id = ?", ceremony_id)
        # A repair of another key can cancel a ceremony while its step runs. Only a certificate ends a cancellation.
        if stored and stored[0][0] == CeremonyState.CANCELLED and state is not CeremonyState.ACTIVE:
            raise StateError(Reason.STATE, f"ceremony {ceremony_id} is cancelled")
        came_from = "state" if state is CeremonyState.CANCELLED else "cancelled_from"
        self._db.execute(
            f"UPDATE ceremonies SET cancelled_from = {came_from}, state = ?, cause = ?, updated_at = ?"  # noqa: S608
            " WHERE ceremony_id = ?",
            (str(state), cause, now, ceremony_id),
        )

    # -- epoch numbers ---------------------------------------------------------------------------------------------

    def signed_epoch(self, key_id: str) -> int:
        """The highest epoch number for which this custodian signed a certificate or has an epoch; 0 for an unknown
        key."""
        rows = self._rows(
            "SELECT max(epoch) FROM (SELECT max(epoch) AS epoch FROM signed_epochs WHERE key_id = ?"
            " UNION ALL SELECT max(epoch) FROM epochs WHERE key_id = ?)",
            key_id,
            key_id,
        )
        return number(rows[0][0] or 0)

    def signed_epochs(self) -> dict[str, int]:
        """:meth:`signed_epoch` of every key."""
        rows = self._rows(
            "SELECT key_id, max(epoch) FROM (SELECT key_id, epoch FROM signed_epochs"
            " UNION ALL SELECT key_id, epoch FROM epochs) GROUP BY key_id"
        )
        return {str(key_id): number(epoch) for key_id, epoch in rows}

    def unfinished_keys(self) -> int:
        """How many keys lack the epoch of the last certificate that this custodian has signed."""
        rows = self._rows(
            "SELECT count(*) FROM"
            " (SELECT key_id, max(epoch) AS epoch FROM signed_epochs WHERE ceremony_id <> '' GROUP BY key_id)"
            " LEFT JOIN epochs USING (key_id, epoch) WHERE ceremony_id IS NULL"
        )
        return number(rows[0][0])

    def seen_epoch(self, key_id: str) -> int:
        """The highest epoch number in any plan that this custodian accepted; 0 for an unknown key."""
        rows = self._rows("SELECT max(epoch) FROM ceremonies WHERE key_id = ?", key_id)
        return max(number(rows[0][0] or 0), self.signed_epoch(key_id))

    def sign_epoch(self, key_id: str, epoch: int, ceremony_id: str) -> None:
        """Record that this custodian signs the certificate of this ceremony. Raises ``STATE`` if it already signed one
        for this epoch number."""
        self._db.execute("INSERT INTO signed_epochs VALUES (?, ?, ?)", (key_id, epoch, ceremony_id))

    def take_epoch(self, key_id: str, epoch: int, ceremony_id: str) -> None:
        """Mark the epoch number as used by a ceremony whose certificate this custodian did not sign."""
        self._db.execute("INSERT OR IGNORE INTO signed_epochs VALUES (?, ?, ?)", (key_id, epoch, ceremony_id))

    # -- the key of one ceremony -----------------------------------------------------------------------------------

    def save_ceremony_key(self, ceremony_id: str, recipient: RecipientKey) -> None:
        """Store the private key to which others seal their values for this custodian in this ceremony."""
        sealed = self._seal(recipient.to_seed_bytes(), "ceremony_keys", ceremony_id)
        self._db.execute("INSERT INTO ceremony_keys VALUES (?, ?)", (ceremony_id, sealed))
        self._ceremony_key = sealed, recipient

    def ceremony_key(self, ceremony_id: str) -> RecipientKey:
        """This custodian's private key for the ceremony. Raises ``STATE`` after it was erased at the end of its
        part."""
        rows = self._rows("SELECT sealed FROM ceremony_keys WHERE ceremony_id = ?", ceremony_id)
        if not rows:
            raise StateError(
                Reason.STATE,
                f"this custodian's key for ceremony {ceremony_id} is erased",
                expected="a ceremony in which this custodian still takes part",
                next_step="Start a new ceremony.",
            )
        if self._ceremony_key is not None and self._ceremony_key[0] == rows[0][0]:
            return self._ceremony_key[1]
        return RecipientKey.from_seed_bytes(self._unseal(blob(rows[0][0]), "ceremony_keys", ceremony_id))

    def drop_ceremony_key(self, ceremony_id: str) -> None:
        self.needs_scrub, self._ceremony_key = True, None
        self._db.execute("DELETE FROM ceremony_keys WHERE ceremony_id = ?", (ceremony_id,))

    # -- answers and accusations -----------------------------------------------------------------------------------

    def answer(self, ceremony_id: str, step: CeremonyStep) -> tuple[bytes, bytes] | None:
        """``(digest of the request, answer)`` of an answered step, or None."""
        rows = self._rows(
            "SELECT request, answer FROM ceremony_steps WHERE ceremony_id = ? AND step = ?", ceremony_id, str(step)
        )
        return (blob(rows[0][0]), blob(rows[0][1])) if rows else None

    def confirmed(self, key_id: str) -> Iterator[bytes]:
        """The certificates of this key with this custodian's signature, the highest first. Some made no epoch."""
        query = "SELECT ceremony_id FROM ceremonies WHERE key_id = ? ORDER BY epoch DESC"
        for (ceremony_id,) in self._rows(query, key_id):
            if (found := self.answer(str(ceremony_id), CeremonyStep.CONFIRM)) is not None:
                yield found[1]

    def save_answer(self, ceremony_id: str, step: CeremonyStep, request: bytes, answer: bytes) -> None:
        self._db.execute("INSERT INTO ceremony_steps VALUES (?, ?, ?, ?)", (ceremony_id, str(step), request, answer))

    def save_accusation(self, accusation: Accusation, now: int) -> None:
        """Store the evidence that a custodian signed a wrong statement."""
        self._db.execute(
            "INSERT OR REPLACE INTO accusations VALUES (?, ?, ?, ?, ?, ?)",
            (
                accusation.ceremony_id,
                accusation.custodian,
                accusation.what,
                accusation.statement,
                accusation.sealed,
                now,
            ),
        )

    def accusations(self) -> tuple[Accusation, ...]:
        rows = self._rows(
            "SELECT ceremony_id, custodian, what, statement, sealed FROM accusations ORDER BY found_at, custodian"
        )
        return tuple(
            Accusation(str(ceremony_id), str(name), str(what), blob(statement), blob(sealed))
            for ceremony_id, name, what, statement, sealed in rows
        )

    # -- parts and seeds -------------------------------------------------------------------------------------------

    def insert_parts(self, row: CeremonyRecordRow, parts: Mapping[int, bytes]) -> None:
        """Store this custodian's own parts, by index."""
        self._put_indexed("parts", row.ceremony_id, row.key_id, row.epoch, parts)

    def parts(self, row: CeremonyRecordRow) -> dict[int, bytes]:
        """This custodian's own parts in a ceremony, by index."""
        return self._indexed("parts", row.ceremony_id, row.key_id, row.epoch)

    def replace_parts_by_seeds(self, row: CeremonyRecordRow, seeds: Mapping[int, bytes]) -> None:
        """Store the seeds of a ceremony, and delete the parts and the ceremony key that they were made from."""
        # A repair of another key could have brought an epoch with this id, while these seeds were computed.
        if self.has_made_epoch(row.ceremony_id):
            raise StateError(Reason.STATE, f"ceremony {row.ceremony_id} has made an epoch already")
        self.drop_ceremony_key(row.ceremony_id)
        self._db.execute("DELETE FROM parts WHERE ceremony_id = ?", (row.ceremony_id,))
        self.insert_seeds(row.ceremony_id, row.key_id, row.epoch, seeds)

    def insert_seeds(self, ceremony_id: str, key_id: str, epoch: int, seeds: Mapping[int, bytes]) -> None:
        """Store the seeds that ceremony ``ceremony_id`` made, by index."""
        kept = self.token_seeds
        if kept is not None:
            seeds = {index: kept.put(ceremony_id, key_id, epoch, index, seed) for index, seed in seeds.items()}
        self._put_indexed("seeds", ceremony_id, key_id, epoch, seeds)

    def has_made_epoch(self, ceremony_id: str) -> bool:
        """Whether an epoch has this ceremony's id. After a repair or restore, the ceremony itself has no row here."""
        return bool(self._rows("SELECT 1 FROM epochs WHERE ceremony_id = ?", ceremony_id))

    def drop_secrets(self, ceremony_id: str) -> int:
        """Erase a ceremony's key and parts, and its seeds unless they are an epoch's. Returns the number of seeds.
        :meth:`scrub` must follow the transaction to overwrite them on the disk."""
        self._db.execute("DELETE FROM parts WHERE ceremony_id = ?", (ceremony_id,))
        self.drop_ceremony_key(ceremony_id)
        # The coordinator chooses ids. It could give that of an epoch to another ceremony, and then end that one.
        if self.has_made_epoch(ceremony_id):  # check
            return 0
        return self._drop_seeds(ceremony_id)

    def drop_epochs_seeds(self, epoch: EpochRow) -> int:
        """As :meth:`drop_secrets`. Only an erasure and a drill may call this."""
        return self._drop_seeds(epoch.ceremony_id)

    def _drop_seeds(self, ceremony_id: str) -> int:
        self.needs_scrub = True
        if self.token_seeds is not None:
            for row in self._seed_owners():
                for value in self._indexed("seeds", *row).values() if row[0] == ceremony_id else ():
                    self.token_seeds.drop(value)
        return self._db.execute("DELETE FROM seeds WHERE ceremony_id = ?", (ceremony_id,)).rowcount

    def seeds(self, row: EpochRow | CeremonyRecordRow) -> dict[int, bytes]:
        """The seeds that a ceremony made, by index, as bytes. Raises ``UNSUPPORTED`` if they are keys in a token."""
        return plain(self.held_seeds(row))

    def held_seeds(self, row: EpochRow | CeremonyRecordRow) -> dict[int, Seed]:
        """The seeds that a ceremony made, by index: as bytes, or as keys in a token."""
        return self._held(self._indexed("seeds", row.ceremony_id, row.key_id, row.epoch))

    def _held(self, found: dict[int, bytes]) -> dict[int, Seed]:
        kept = self.token_seeds
        return {index: value if kept is None else kept.get(value) for index, value in found.items()}

    def seeds_in_pieces(self, row: EpochRow | CeremonyRecordRow) -> Iterator[dict[int, Seed]]:
        """:meth:`held_seeds` in pieces of a few hundred. Each piece is read when the caller asks for it."""
        after, more = -1, True
        while more:
            piece = self._indexed("seeds", row.ceremony_id, row.key_id, row.epoch, after, _PIECE)
            yield self._held(piece)
            after, more = max(piece, default=after), len(piece) == _PIECE

    def _put_indexed(self, table: str, ceremony_id: str, key_id: str, epoch: int, secrets: Mapping[int, bytes]) -> None:
        sealed = self._seal_each(table, ceremony_id, key_id, epoch, secrets)
        rows = ((ceremony_id, index, value) for index, value in zip(secrets, sealed, strict=True))
        self._db.executemany(f"INSERT INTO {table} VALUES (?, ?, ?)", rows)  # noqa: S608

    def _indexed(
        self, table: str, ceremony_id: str, key_id: str, epoch: int, after: int = -1, limit: int = -1
    ) -> dict[int, bytes]:
        query = f"SELECT idx, sealed FROM {table} WHERE ceremony_id = ? AND idx > ? ORDER BY idx LIMIT ?"  # noqa: S608
        rows = self._rows(query, ceremony_id, after, limit)
        sealed = {number(index): blob(value) for index, value in rows}
        return dict(zip(sealed, self._unseal_each(table, ceremony_id, key_id, epoch, sealed), strict=True))

    # -- epochs ----------------------------------------------------------------------------------------------------

    def epochs(self, key_id: str = "") -> tuple[EpochRow, ...]:
        """All epochs, or those of one key, in order. Destroyed epochs are included."""
        if key_id:
            return self._epochs("WHERE key_id = ? ORDER BY epoch", key_id)
        return self._epochs("ORDER BY key_id, epoch")

    def epoch_count(self) -> int:
        """Of all keys. Destroyed epochs are included."""
        return number(self._rows("SELECT count(*) FROM epochs")[0][0])

    def newest_epoch(self, key_id: str) -> EpochRow | None:
        """The key's epoch with the highest number, even if it is destroyed."""
        return next(iter(self._epochs("WHERE key_id = ? ORDER BY epoch DESC LIMIT 1", key_id)), None)

    def epoch_before(self, key_id: str, epoch: int) -> EpochRow | None:
        """The key's epoch with the highest number below this one, even if it is destroyed."""
        return next(
            iter(self._epochs("WHERE key_id = ? AND epoch < ? ORDER BY epoch DESC LIMIT 1", key_id, epoch)), None
        )

    def epoch(self, key_id: str, epoch: int) -> EpochRow | None:
        if epoch > MAX_INTEGER:  # a coordinator can ask for a number that SQLite cannot represent
            return None
        return next(iter(self._epochs("WHERE key_id = ? AND epoch = ?", key_id, epoch)), None)

    def _epochs(self, where: str, *values: object) -> tuple[EpochRow, ...]:
        columns = "key_id, epoch, ceremony_id, certificate, state, retired_at"
        rows = self._rows(f"SELECT {columns} FROM epochs {where}", *values)  # noqa: S608
        return tuple(EpochRow(*row) for row in rows)  # type: ignore[arg-type]

    def insert_epoch(self, row: EpochRow, now: int) -> None:
        self._db.execute(
            "INSERT INTO epochs (key_id, epoch, ceremony_id, certificate, activated_at, state, retired_at)"
            " VALUES (?, ?, ?, ?, ?, ?, ?)",
            (row.key_id, row.epoch, row.ceremony_id, row.certificate, now, row.state, row.retired_at),
        )

    def retire_epochs(self, key_id: str, before: int, retired_at: int) -> None:
        """Retire the key's active epochs with a number below ``before``, because a newer one became active."""
        self._db.execute(
            "UPDATE epochs SET state = 'retired', retired_at = ? WHERE key_id = ? AND epoch < ? AND state = 'active'",
            (retired_at, key_id, before),
        )

    def activated_at(self, key_id: str, epoch: int) -> int:
        """The time at which this custodian got the epoch, in unix seconds; 0 if that is not known."""
        rows = self._rows("SELECT activated_at FROM epochs WHERE key_id = ? AND epoch = ?", key_id, epoch)
        return number(rows[0][0]) if rows else 0

    def followed_at(self, key_id: str, epoch: int) -> int | None:
        """The time at which the next epoch became active at this custodian, in unix seconds; None if there is no next
        one."""
        rows = self._rows(
            "SELECT activated_at FROM epochs WHERE key_id = ? AND epoch > ? ORDER BY epoch LIMIT 1", key_id, epoch
        )
        return number(rows[0][0]) if rows else None

    def note_vacated(self, key_id: str, epoch: int, now: int) -> None:
        """Record that an owner has deregistered something under the epoch. No owner has the name of this row."""
        self._db.execute(
            "INSERT INTO data_notices VALUES (?, '', ?, 'vacated', ?, 0)"
            " ON CONFLICT DO UPDATE SET number = max(excluded.number, number)",
            (key_id, epoch, now),
        )

    def vacated_at(self, key_id: str, epoch: int) -> int:
        """When this custodian applied the last deregistration under the epoch, in unix seconds; 0 if there was none."""
        rows = self._rows(
            "SELECT number FROM data_notices WHERE key_id = ? AND owner = '' AND epoch = ?", key_id, epoch
        )
        return number(rows[0][0]) if rows else 0

    def abandoned(self, key_id: str, below: int, before: int) -> list[str]:
        """The ceremonies that this custodian confirmed, but whose epoch never became active here. They are for a number
        ``below`` this one, and have not changed since ``before`` (unix seconds)."""
        rows = self._rows(
            "SELECT ceremony_id FROM ceremonies WHERE key_id = ? AND epoch < ? AND updated_at < ?"
            " AND (state = 'confirmed' OR state = 'cancelled' AND cancelled_from = 'confirmed')"
            " AND ceremony_id NOT IN (SELECT ceremony_id FROM epochs)",
            *(key_id, below, before),
        )
        return [str(ceremony_id) for (ceremony_id,) in rows]

    def end_epoch(self, key_id: str, epoch: int, now: int) -> None:
        """Mark an epoch as destroyed, and forget what owners registered under it. Its certificate is kept."""
        self._db.execute("DELETE FROM data_notices WHERE key_id = ? AND epoch = ?", (key_id, epoch))
        self._db.execute(
            "UPDATE epochs SET state = 'destroyed', ended_at = ? WHERE key_id = ? AND epoch = ?", (now, key_id, epoch)
        )

    def forget_epoch(self, key_id: str, epoch: int) -> None:
        """Delete the record of an epoch completely. Only drills do this, for canary keys."""
        self._db.execute("DELETE FROM epochs WHERE key_id = ? AND epoch = ?", (key_id, epoch))

    # -- approvals -------------------------------------------------------------------------------------------------

    def ask_approval(self, row: ApprovalRow) -> None:
        """Store a request for the operator to decide, in place of any other with its id."""
        self._db.execute(
            "INSERT OR REPLACE INTO approvals (request_id, kind, subject, asked_by, difference, requested_at)"
            " VALUES (?, ?, ?, ?, ?, ?)",
            (row.request_id, row.kind, row.subject, row.asked_by, json.dumps(row.difference), row.requested_at),
        )

    def decide_approval(self, request_id: str, decision: str, now: int) -> None:
        self._db.execute(
            "UPDATE approvals SET decision = ?, decided_at = ? WHERE request_id = ?", (decision, now, request_id)
        )

    def approvals(self) -> tuple[ApprovalRow, ...]:
        """All requests for approval, oldest first."""
        return self._approvals("")

    def approval(self, request_id: str) -> ApprovalRow | None:
        return next(iter(self._approvals(request_id)), None)

    def approval_of(self, request_id: str, subject: str) -> ApprovalRow | None:
        """The request with this id, if it is about this subject."""
        row = self.approval(request_id)
        # The coordinator chooses a ceremony's id. It could take that of another request, to approve or reject that one.
        if row is not None and row.subject != subject:  # check
            return None
        return row

    def _approvals(self, request_id: str) -> tuple[ApprovalRow, ...]:
        rows = self._rows(
            "SELECT request_id, kind, subject, asked_by, difference, requested_at, decision, decided_at FROM approvals"
            " WHERE ? IN ('', request_id) ORDER BY requested_at, request_id",
            request_id,
        )
        return tuple(
            ApprovalRow(
                str(found),
                str(kind),
                str(subject),
                str(asked_by),
                tuple(json.loads(str(difference))),
                number(requested_at),
                str(decision),
                None if decided_at is None else number(decided_at),
            )
            for found, kind, subject, asked_by, difference, requested_at, decision, decided_at in rows
        )


_MAKING = "(" + ", ".join(f"'{kind}'" for kind in sorted(MAKING)) + ")"
