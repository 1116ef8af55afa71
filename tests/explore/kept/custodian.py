"""A custodian's real ledger, kept changes, documents and statements, on a database in memory.

Cosigning and the admin's approval have stand-ins. All logs have the same roster.
"""

from __future__ import annotations

import sqlite3
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from types import SimpleNamespace

from keyquorum_core.changes import owner_value, owners
from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.decide.transitions import retained_changes
from keyquorum_custodian.decide.views import Sources
from keyquorum_custodian.keystore import schema
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger import changes
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.release.revocations import CustodianRevocations
from keyquorum_custodian.server.calls.statements import state
from keyquorum_custodian.transitions import retained_changes as kept
from keyquorum_custodian.transitions.retained_changes import RetainedChanges
from keyquorum_custodian.trust import bulletins, ledger_documents
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.vector_files import NOW
from tests.explore.epochs.cluster import sign_cheaply

NOWHERE = Path(__file__).with_name("none")
_CONFIG = SimpleNamespace(id="ch-1", policy_signers=None, operators=None)
_QUIET = SimpleNamespace(decided_at=NOW, require_quiet=lambda: None, require_proved=lambda: None)
_leaf_of = cache(ledger_entry_of)


def stand_in(patch) -> None:
    """The admin accepts documents automatically, no file is written, and each change is parsed only once."""
    sign_cheaply(patch)
    patch.setattr(changes, "logger", lambda: SimpleNamespace(info=lambda *_, **__: None))
    for module, name in (
        (kept, "peek_bulletin"),
        (retained_changes, "peek_bulletin"),
        (retained_changes, "peek_type"),
        (retained_changes, "name_of"),
        (kept, "name_of"),
        (owners, "open_owners"),
        (owner_value, "_value_of"),
        (ledger_documents, "peek_bulletin"),
    ):
        patch.setattr(module, name, cache(getattr(module, name)))
    review = SimpleNamespace(approved=lambda *_: True, file=lambda *_: NOWHERE)
    patch.setattr(ledger_documents, "DocumentReview", lambda _: review)
    for module in (bulletins, ledger_documents):
        patch.setattr(module, "replace_file", lambda *_: None)


@cache
def _empty() -> sqlite3.Connection:
    made = sqlite3.connect(":memory:", isolation_level=None)
    schema.migrate(made, "memory")
    return made


class Disk:
    bulletin, save_bulletin, put_meta = Keystore.bulletin, Keystore.save_bulletin, Keystore.put_meta
    note_vacated = Keystore.note_vacated
    transaction = nullcontext

    def __init__(self) -> None:
        self._db = sqlite3.connect(":memory:", isolation_level=None)
        _empty().backup(self._db)
        self.close = self._db.close
        self.has_erased = False

    def select(self, query, *values):
        return self._db.execute(query, values).fetchall()

    _rows = change = select

    def epoch(self, *_):
        return SimpleNamespace(state=DESTROYED) if self.has_erased else None


class Custodian:
    def __init__(self) -> None:
        self.disk, self.sizes = Disk(), [[0, 0]]
        """For each log: the leaves that are read, and those that are decided."""
        self.start()

    def start(self) -> None:
        """Forget all that is not on the disk."""
        logs = [LedgerChanges(self.disk, str(number), FIRST) for number in range(len(self.sizes))]
        for log, (_, decided) in zip(logs, self.sizes, strict=True):
            log.committed_size = decided
        self.changes = logs.pop()
        self.kept = RetainedChanges(self.disk, self.changes, logs[-1] if logs else None)
        trust = {"cluster": "demo", "operators": FIRST.operator_identities(), "threshold": 1}
        self.bulletins = bulletins.Bulletins(
            NOWHERE,
            [REVOCATIONS, ADMITTED],
            keystore=self.disk,
            clock=lambda: NOW + 9999,
            cluster_id=FIRST.digest,
            own_signers={},
            in_ledger=self._newest,
            **trust,
        )
        self.documents = ledger_documents.LedgerDocuments(_CONFIG, self.changes, self.bulletins, ())
        self.sources = Sources(self.changes, self.bulletins, FIRST)
        self.revocations = CustodianRevocations(
            self.sources, self.bulletins, SimpleNamespace(end=lambda *_: None), self.disk, lambda: None
        )

    def _newest(self, kind: str) -> str:
        newest = self.changes.newest(Topic(kind))
        return newest.digest if newest else ""

    def read(self, *contents: bytes) -> None:
        for content in contents:
            self.changes.apply(self.sizes[-1][0], _leaf_of(content, NOW), content)
            self.sizes[-1][0] += 1
        self._tell()

    def decide(self, size: int) -> None:
        self.changes.committed_size = self.sizes[-1][1] = size
        self._tell()

    def follow(self, contents: list[bytes], now: int) -> None:
        """Read a new log, which the admin approves at this time."""
        self.sizes.append([0, 0])
        self.start()
        self.read(*contents)
        self.kept.keep(now)

    def _tell(self) -> None:
        for listener in self.changes.listeners:
            listener()

    def states(self, tag: str, digest: str) -> LedgerStatement:
        node = SimpleNamespace(
            changes=self.changes,
            witness=_QUIET,
            restore_state=_QUIET,
            reader=SimpleNamespace(read=self.sizes[-1][0], require_complete=lambda: None),
            roster_digest=FIRST.digest,
            clock=lambda: NOW,
            config=SimpleNamespace(max_decision_age=1),
            waiting=SimpleNamespace(ends=lambda _: {}),
        )
        return state(node, Question("ab" * 16, (tag,), (digest,)))
