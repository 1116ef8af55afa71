"""``joining.db``: a member's request, its sponsor, the documents that it has verified, and its decisions.

Each change is one transaction, so processes can share the file and can be killed at any time.
"""

from __future__ import annotations

import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_core.joining.documents import MAX_DOCUMENT, REFUSAL, Document
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.joining.sponsor import Sponsor
from keyquorum_core.operators.roster import peek_roster

MEMORY: Final = "joining.db"
MAX_PER_SIGNER: Final = 256
_PROPOSAL_BYTES: Final = 32 << 20
"""The operators have equal shares of this, as on the board."""
_SCHEMA: Final = """
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, value BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS items (settled INTEGER NOT NULL, data BLOB NOT NULL);
"""


class JoiningStore:
    """The file in one member's folder. Any thread may use it. Every method can raise ``STORAGE``."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / MEMORY
        self.clock: Callable[[], float] = time.time
        """The time by which documents begin and end, in unix seconds."""

    def get(self, name: str) -> bytes:
        """A note. It is empty if it was never written."""
        return self._notes(name)[0]

    def _notes(self, *names: str) -> list[bytes]:
        if not self.path.exists():
            return [b""] * len(names)
        with self._transaction() as database:
            rows = [database.execute("SELECT value FROM notes WHERE name = ?", (name,)).fetchone() for name in names]
        return [bytes(row[0]) if row else b"" for row in rows]

    def note(self, **notes: bytes) -> None:
        """Writes all of these notes, or none."""
        with self._transaction() as database:
            database.executemany("REPLACE INTO notes VALUES (?, ?)", notes.items())

    @property
    def begun(self) -> bool:
        return bool(self.get("request"))

    @property
    def request(self) -> JoinRequest:
        """Raises :class:`StateError` (``NOT_FOUND``) if the folder was set up by hand."""
        encoded = self.get("request")
        if not encoded:
            raise StateError(
                Reason.NOT_FOUND,
                f"{self.path.parent} has not joined a cluster's board",
                next_step="Run `join LINK` for this folder, or `start` for a coordinator. Existing keys are kept.",
            )
        return JoinRequest.parse(encoded)

    @property
    def sponsor(self) -> JoinRequest | None:
        found = self.get("sponsor")
        return JoinRequest.parse(found) if found else None

    @property
    def asked_at(self) -> int:
        """When the request was made, in unix seconds. Earlier releases did not note this; then it is now."""
        return int(self.get("asked_at") or time.time())

    def trust(self, sponsor: JoinRequest, roster: str = "") -> None:
        """Sets the operator, and the digest of the roster, that select the chain of rosters. An earlier chain grows
        only if it leads to that roster."""
        digest = roster.encode() or self.get("unreached")  # founding words must not undo later ones
        # A repeated command must not question a roster that was installed by hand since.
        unreached = self.get("unreached") if digest == self.get("roster") else digest
        self.note(sponsor=sponsor.encode(), roster=digest, unreached=unreached, asked_at=b"%d" % self.asked_at)

    def note_joined(self) -> None:
        """The member uses the roster of its words, or a later one. From now on, one from its own operator wins."""
        self.note(joined=b"yes", unreached=b"")

    def peek(self, offered: Iterable[bytes]) -> Register:
        """A register in which to look up words. Stores nothing, because only the words say which rosters are true."""
        with self._transaction() as database:
            settled = [data for (data,) in database.execute("SELECT data FROM items WHERE settled")]
        return Register(self.request.cluster, None, settled, [*self.items(), *offered], int(self.clock()))

    def items(self) -> list[bytes]:
        with self._transaction() as database:
            return [data for (data,) in database.execute("SELECT data FROM items")]

    def learn(
        self,
        offered: Iterable[bytes] = (),
        *,
        installed: bytes = b"",
        strangers: bool = False,
        keep: Mapping[str, str] | None = None,
    ) -> Register:
        """Verifies ``offered`` items, and stores those that count.

        ``installed`` is the roster that this member uses. It is trusted, because its own operator may have installed a
        newer one by hand. With ``strangers``, requests that wait for admission are stored, too. ``keep`` is
        another list of members whose requests stay.
        """
        own, now = self.request, int(self.clock())
        operator, roster, asked_at, unreached = self._notes("sponsor", "roster", "asked_at", "unreached")
        sponsor = None
        if operator:
            sponsor = Sponsor(JoinRequest.parse(operator), roster.decode(), int(asked_at or 0), not unreached)
        with self._transaction() as database:
            before = set(database.execute("SELECT settled, data FROM items"))
            settled = [data for is_settled, data in before if is_settled]
            others = [
                *(data for is_settled, data in before if not is_settled),
                *set(offered).difference(settled),
                own.encode(),
            ]
            register = Register(own.cluster, sponsor, settled, others, now)
            if installed and peek_roster(installed).digest not in {each.digest for each in register.chain}:
                # The installed roster wins against one of the same version, and against what followed that.
                version = peek_roster(installed).version
                later = {each.envelope for each in register.chain if each.version >= version}
                settled = [*(each for each in settled if each not in later), installed]
                register = Register(own.cluster, sponsor, settled, others, now)
            requests = register.requests.values() if strangers else [own, *register.admitted()]
            requests = [*requests, *register.admitted(members=keep or {})]
            after = {(1, each) for each in register.settled()}
            after |= {(0, each.envelope) for each in _proposals_to_store(register, own)}
            after |= {(0, each.encode()) for each in requests}
            database.executemany("DELETE FROM items WHERE settled = ? AND data = ?", before - after)
            database.executemany("INSERT INTO items VALUES (?, ?)", after - before)
        return register

    def snapshot(self) -> bytes:
        """The content of the file between two changes."""
        with self._transaction() as database:
            return database.serialize()

    def forget(self, request: JoinRequest) -> None:
        with self._transaction() as database:
            database.execute("DELETE FROM items WHERE data = ?", (request.encode(),))

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            if not self.path.exists():
                self.path.touch(0o600)
            with closing(sqlite3.connect(self.path, timeout=60)) as database, database:
                database.executescript(_SCHEMA)
                yield database
        except (OSError, sqlite3.Error) as error:
            raise UnavailableError(
                Reason.STORAGE,
                f"{self.path} cannot be used",
                actual=str(error),
                next_step="Check the disk and the permissions. If the file is damaged, remove it and join again.",
            ) from None


def _proposals_to_store(register: Register, own: JoinRequest) -> Iterator[Document]:
    """The proposals within their signers' quotas. A member sees the others only while the board shows them.

    A hostile board could show new ones of one operator at each look, and they would outlast it."""
    roster = register.authority
    if roster is None or own.role == "coordinator":  # the board checks its quotas before it takes a document
        yield from register.proposals
        return
    room = max(_PROPOSAL_BYTES // len(roster.operators), MAX_DOCUMENT)
    stored: dict[tuple[str, bool], list[int]] = defaultdict(list)
    # An operator must never forget what it has signed. A refusal lasts only as long as the refused document.
    signed = [each for each in register.proposals if own.role == "operator" and own.person[1] in each.signers]
    kept = {each.digest for each in signed} | {each.body["refused"] for each in signed if each.kind == REFUSAL}
    for each in register.proposals:
        if each.digest in kept or not each.missing(roster):
            yield each
            continue
        shares = [stored[name, each.kind == REFUSAL] for name in each.signed_by(roster)]
        if any(len(sizes) < MAX_PER_SIGNER and sum(sizes) + len(each.envelope) <= room for sizes in shares):
            for sizes in shares:
                sizes.append(len(each.envelope))
            yield each
