"""Real custodians whose state can be restored, and whose messages are the same in every order of events.

A search over all orders has to return to earlier states. A custodian's state is its keystore, which is saved and
restored as SQLite's own image of the database. Keys, parts, signatures and sealed blobs are made once for each use and
then reused. One complete run of a ceremony therefore yields every message that the coordinator can ever pass on.
"""

from __future__ import annotations

import functools
import hashlib
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import sign
from keyquorum_core.errors import KeyquorumError
from keyquorum_custodian.ceremonies.make import MakeParticipant
from keyquorum_custodian.ceremonies.rebuild import RebuildParticipant
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keys.epochs import load_epoch
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.node.running import assemble
from tests.explore.histories import Histories, History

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
_KEPT_RUNNING = 100
_PAGE = 4096
_QUERIES = [f"SELECT {what} ORDER BY 1" for what in _FACTS.values()]


class View(NamedTuple):
    """The number of the installed roster, the history that a custodian has read, and the committed part of it.

    ``is_current`` says whether enough cosignatures count for the custodian to serve.
    """

    roster: int
    read: History = ()
    committed: History = ()
    is_current: bool = False


@dataclass(frozen=True, eq=False)
class State:
    """A custodian's state, without its secrets. States with the same view and facts behave alike, and are one object.

    ``answered`` has every step that the custodian ever answered; the coordinator has those answers. ``pages`` are
    those of the keystore's file. States share their equal pages, or a long search would need gigabytes.
    """

    view: View
    facts: tuple[tuple[tuple[Any, ...], ...], ...]
    answered: frozenset[Answer]
    pages: tuple[bytes, ...] = field(repr=False)

    @property
    def image(self) -> bytes:
        return b"".join(self.pages)

    def rows(self, table: str) -> tuple[tuple[Any, ...], ...]:
        return self.facts[list(_FACTS).index(table)]

    @property
    def waits(self) -> bool:
        """Whether the custodian was restored from a backup and is not back in service yet."""
        return any(not proved_at for proved_at, _ in self.rows("restored"))


class Machine:
    """One custodian in the search.

    ``opened`` has its initial state under each roster. ``restored`` is the first roster under which it is a restored
    custodian, or 0 if it never is.
    """

    def __init__(self, name: str, histories: Histories, restored: int = 0) -> None:
        self.name = name
        self.restored = restored
        self._histories = histories
        self._originals = [committee.nodes[name] for committee in histories.committees]
        self._states: dict[tuple[Any, ...], State] = {}
        self._pages: dict[bytes, bytes] = {}
        self._running: dict[View, CustodianNode] = {}
        self._loaded: dict[View, State] = {}
        self._shown: dict[State, CustodianNode] = {}
        """Nodes that have just been shown the ledger. Each saves one start."""
        self.show = functools.cache(self._show)
        self.opened = [self._saved(node, self._view(node, number, ())) for number, node in enumerate(self._originals)]

    def close(self) -> None:
        for node in (*self._running.values(), *self._shown.values()):
            node.close()

    def act(self, state: State, call: Callable[[CustodianNode], Any]) -> tuple[State, Any]:
        """The state after a call that leaves the ledger alone, and what the call returned or the error it raised."""
        node = self._resume(state)
        changes = node.keystore._db.total_changes
        try:
            answer = call(node)
        except KeyquorumError as error:
            answer = error
        if node.keystore._db.total_changes != changes:
            del self._loaded[state.view]
            state = self._saved(node, state.view)
        return state, answer

    def _show(self, state: State, roster: int, history: History, committed: bool) -> State:
        """The custodian has this roster installed, and reads the history. ``committed``: with all cosignatures."""
        goes_on = roster == state.view.roster and state in self._shown
        node = self._shown.pop(state) if goes_on else self._start(state, roster)
        self._histories.show(node, roster, history, committed=committed)
        after = self._saved(node, self._view(node, roster, history))
        if self._shown.setdefault(after, node) is not node:
            node.close()
        if len(self._shown) > _KEPT_RUNNING:
            self._shown.pop(next(iter(self._shown))).close()
        return after

    def _view(self, node: CustodianNode, roster: int, history: History) -> View:
        view = View(roster, history, self._histories.committed_part(node, history))
        try:
            node.reader.require_current(int(node.clock()))
        except KeyquorumError:
            return view
        return view._replace(is_current=True)

    def _saved(self, node: CustodianNode, view: View) -> State:
        db = node.keystore._db
        facts = tuple(tuple(db.execute(query).fetchall()) for query in _QUERIES)
        known = self._states.get((view, facts))
        if known is None:
            image = bytearray(db.serialize())
            image[18:20] = b"\x01\x01"  # a database in memory has no write-ahead log
            pages = (bytes(image[at : at + _PAGE]) for at in range(0, len(image), _PAGE))
            shared = tuple(self._pages.setdefault(page, page) for page in pages)
            steps = facts[list(_FACTS).index("ceremony_steps")]
            answered = frozenset((self.name, ceremony_id, step) for ceremony_id, step, _ in steps)
            known = self._states[view, facts] = State(view, facts, answered, shared)
        return known

    def _start(self, state: State, roster: int) -> CustodianNode:
        original = self._originals[roster]
        db = sqlite3.connect(":memory:", isolation_level=None)
        db.deserialize(state.image)
        store = Keystore(original.keystore.path, self.name, db, original.keystore._kek)
        node = assemble(original.config, store, original.clock)
        node.restoration._rng = bytes  # a restored custodian always asks the same question
        return node

    def _resume(self, state: State) -> CustodianNode:
        """A start is slow, so all states with the same view share a node. Only its keystore and epochs differ."""
        view = state.view
        if view not in self._running:
            self._running[view] = self._start(state, view.roster)
        node = self._running[view]
        if self._loaded.get(view) is not state:
            store = node.keystore
            store._db.deserialize(state.image)
            node.restore_state.change(RestoreState(store).mark)
            node.epochs._held.clear()
            for row in store.epochs():
                if row.state != DESTROYED and (row.key_id, row.epoch) not in node.restore_state.withheld:
                    node.epochs.add(load_epoch(store, row, self.name, node.certificates), int(node.clock()))
            self._loaded[view] = state
        return node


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
