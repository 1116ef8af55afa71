"""The life's one look inside: each table, each prefix of the store and each kind of ledger change must be in use.

Otherwise an event could lose all of it, and no check would notice.
"""

import pkgutil
import sqlite3
from contextlib import closing
from importlib import import_module

from keyquorum.admin.documents import bulletins
from keyquorum_coordinator.storage.versions import cleanup
from keyquorum_core import changes
from keyquorum_core.changes import epochs, owners, transfers
from keyquorum_core.changes.topics import ROSTER
from keyquorum_core.joining.documents import ADMITTED
from tests.support.boards.linked import COORDINATOR

MAY_BE_EMPTY = {
    "ceremony_answers": "it has rows only while a ceremony is between two steps",
    "ledger_outbox": "its rows move into the ledger within a moment",
    "offers": "it has rows only while a job waits for more workers",
    "stale_custodians": "it has rows only until a custodian is repaired",
    "losses": "it has rows only after a loss",
    "data_notices": "only a cluster on the older protocol uses it",
    "data_notice_cursors": "only a cluster on the older protocol uses it",
    "headers/": "only release 0.3 wrote there",
    "health/": "its objects are deleted at once",
}


def kinds_of_change():
    modules = (import_module(f"{changes.__name__}.{each.name}") for each in pkgutil.iter_modules(changes.__path__))
    kinds = {module.KIND for module in modules if hasattr(module, "KIND")}
    kinds |= {ROSTER.kind, ADMITTED.name, epochs.KEY, epochs.ERASURE, transfers.ACCEPTANCE}
    return kinds | owners.KINDS.keys() | bulletins.KINDS.keys()


def has_written_all_records(root):
    with closing(sqlite3.connect(root / COORDINATOR / COORDINATOR / "coordinator.db")) as database:
        return not database.execute("SELECT 1 FROM records WHERE NOT settled").fetchone()


def require_filled(root):
    folder = root / COORDINATOR / COORDINATOR
    with closing(sqlite3.connect(folder / "coordinator.db")) as database:
        tables = [name for (name,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")]
        empty = {name for name in tables if not database.execute(f"SELECT 1 FROM {name}").fetchone()}  # noqa: S608
        empty |= kinds_of_change() - {kind for (kind,) in database.execute("SELECT kind FROM changes")}
    for prefix in cleanup.FOLDERS:
        if not any(path.is_file() for path in (folder / "artifacts" / prefix).rglob("*")):
            empty.add(prefix)
    unused = sorted(empty - MAY_BE_EMPTY.keys())
    assert not unused, f"no thing in tests/support/life/things.py fills {unused}"
