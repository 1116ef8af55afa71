"""Real custodians whose state can be restored, and whose messages are the same in every order of events.

A search over all orders has to return to earlier states. A custodian's state is its keystore, which is saved and
restored as SQLite's own image of the database. Keys, parts, signatures and sealed blobs are made once for each use and
then reused. One complete run of a ceremony therefore yields every message that the coordinator can ever pass on.
"""

from __future__ import annotations

import functools
import hashlib
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest import mock

from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import sign
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.ceremonies.make import MakeParticipant
from keyquorum_custodian.ceremonies.rebuild import RebuildParticipant
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keys.epochs import load_epoch
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.node import CustodianNode

__all__ = ["Answer", "Machine", "State", "repeatable"]

Answer = tuple[str, str, str]
"""A custodian, a ceremony and a step that it answered."""

_FACTS = {
    "ceremonies": "ceremony_id, state, coalesce(cancelled_from, '') FROM ceremonies",
    "ceremony_steps": "ceremony_id, step, request FROM ceremony_steps",
    "epochs": "epoch, ceremony_id, state FROM epochs",
    "signed_epochs": "epoch, ceremony_id FROM signed_epochs",
    "ceremony_keys": "ceremony_id FROM ceremony_keys",
    "seeds": "ceremony_id, idx FROM seeds",
    "restored": "json_extract(value, '$.proved_at'), json_extract(value, '$.withheld')"
    " FROM (SELECT CAST(value AS TEXT) AS value FROM meta WHERE name = 'restored')",
}
_QUERIES = [f"SELECT {what} ORDER BY 1" for what in _FACTS.values()]


@dataclass(frozen=True, eq=False)
class State:
    """A custodian's state, without its secrets. States with the same facts behave alike, and are one object.

    ``roster`` is the number of the current roster. ``answered`` has every step that the custodian ever answered; the
    coordinator has those answers. ``image`` is the keystore.
    """

    roster: int
    facts: tuple[tuple[tuple[Any, ...], ...], ...]
    answered: frozenset[Answer]
    image: bytes = field(repr=False)

    def rows(self, table: str) -> tuple[tuple[Any, ...], ...]:
        return self.facts[list(_FACTS).index(table)]

    @property
    def waits(self) -> bool:
        """Whether the custodian was restored from a backup and is not back in service yet."""
        return any(not proved_at for proved_at, _ in self.rows("restored"))


class Machine:
    """One custodian in the search.

    ``nodes`` has its node under each roster, in order, and ``opened`` has the nodes' initial states. ``restored`` is
    the first roster under which it is a restored custodian, or 0 if it never is.
    """

    def __init__(self, nodes: Sequence[CustodianNode], restored: int = 0) -> None:
        self.name = nodes[0].config.id
        self.restored = restored
        self._nodes = nodes
        self._states: dict[tuple[Any, ...], State] = {}
        self._followed: dict[State, State] = {}
        self._loaded: State | None = None
        for node in nodes:
            node.restoration._rng = bytes  # a restored custodian always asks the same question
        self.opened = [self._saved(number) for number in range(len(nodes))]

    def _saved(self, roster: int) -> State:
        db = self._nodes[roster].keystore._db
        facts = tuple(tuple(db.execute(query).fetchall()) for query in _QUERIES)
        known = self._states.get((roster, facts))
        if known is None:
            image = bytearray(db.serialize())
            image[18:20] = b"\x01\x01"  # a database in memory has no write-ahead log
            steps = facts[list(_FACTS).index("ceremony_steps")]
            answered = frozenset((self.name, ceremony_id, step) for ceremony_id, step, _ in steps)
            known = self._states[roster, facts] = State(roster, facts, answered, bytes(image))
        return known

    def _load(self, node: CustodianNode, image: bytes) -> None:
        store = node.keystore
        store._db = sqlite3.connect(":memory:", isolation_level=None)
        store._db.deserialize(image)
        node.restore_state.change(RestoreState(store).mark)
        node.epochs._held.clear()
        certificates = node.ceremonies._context.certificates
        for row in store.epochs():
            if row.state != DESTROYED and (row.key_id, row.epoch) not in node.restore_state.withheld:
                node.epochs.add(load_epoch(store, row, self.name, certificates), int(node.clock()))

    def act(self, state: State, call: Callable[[CustodianNode], Any]) -> tuple[State, Any]:
        """The state after a call, and what it returned or the error it raised."""
        node = self._nodes[state.roster]
        if self._loaded is not state:
            self._load(node, state.image)
        changes = node.keystore._db.total_changes
        try:
            answer = call(node)
        except KeyquorumError as error:
            answer = error
        unchanged = node.keystore._db.total_changes == changes
        self._loaded = state if unchanged else None
        return state if unchanged else self._saved(state.roster), answer

    def follow(self, state: State) -> State:
        """The custodian restarts under the next roster."""
        if state not in self._followed:
            node = self._nodes[state.roster + 1]
            self._load(node, state.image)
            self._loaded = None
            node.keystore.keep_roster(node.roster_digest, node.roster.version, node.roster.payload())
            self._followed[state] = self._saved(state.roster + 1)
        return self._followed[state]


@contextmanager
def repeatable() -> Iterator[None]:
    """In this context, a custodian always draws, signs or seals the same value for the same purpose."""
    make_key, propose = MakeParticipant._make_key, RebuildParticipant.propose
    made: dict[tuple[str, str], Any] = {}
    signed: dict[tuple[str, str, bytes], bytes] = {}

    def make_key_once(self: MakeParticipant, plan: Any) -> Any:
        where = (self._context.me, plan.digest)
        if where not in made:
            made[where] = make_key(self, plan)
        return made[where]

    async def propose_once(self: RebuildParticipant, row: Any, plan: Any, *, fresh: bool) -> bytes:
        key = made.setdefault(("target", plan.digest), RecipientKey.generate(plan.suite))
        with mock.patch(
            "keyquorum_custodian.ceremonies.rebuild.RecipientKey", SimpleNamespace(generate=lambda suite: key)
        ):
            return await propose(self, row, plan, fresh=fresh)

    def sign_once(identity: Any, payload_type: str, payload: bytes) -> bytes:
        where = (identity.public.fingerprint, payload_type, payload)
        if where not in signed:
            signed[where] = sign(identity, payload_type, payload)
        return signed[where]

    def new_parts(quorum: Any, me: str, rng: Any) -> dict[int, bytes]:
        return {index: hashlib.sha256(f"{me} {index}".encode()).digest() for index in quorum.indices_of(me)}

    seal_once = functools.cache(seal)
    with (
        mock.patch("keyquorum_core.ceremony.parts.seal", seal_once),
        mock.patch("keyquorum_core.ceremony.rebuild.seal", seal_once),
        mock.patch("keyquorum_core.ceremony.make.new_parts", new_parts),
        mock.patch("keyquorum_core.backup.recovery_statements.sign", sign_once),
        mock.patch("keyquorum_custodian.ceremonies.context.sign", sign_once),
        mock.patch.object(MakeParticipant, "_make_key", make_key_once),
        mock.patch.object(RebuildParticipant, "propose", propose_once),
    ):
        yield
