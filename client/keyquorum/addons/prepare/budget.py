"""The privacy ledger: a SQLite database with the privacy budget of each data set, and what was spent of it.

It covers the runs on this machine, and entries are permanent. A spending is on disk before any noise is drawn. One
exclusive transaction checks the budget and enters the spending, so that two processes cannot both spend the rest of a
budget. If a process is killed after that, the budget is spent even though there is no output.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum_core.encoding.names import KEY_ID, check
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError

_WAIT_SECONDS: Final = 30.0
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS budget (dataset TEXT PRIMARY KEY, epsilon_micro INTEGER NOT NULL CHECK (epsilon_micro > 0))
    STRICT;
CREATE TABLE IF NOT EXISTS spending (
    number INTEGER PRIMARY KEY, dataset TEXT NOT NULL REFERENCES budget, epsilon_micro INTEGER NOT NULL
    CHECK (epsilon_micro > 0), pipeline_sha256 TEXT NOT NULL, input_sha256 TEXT NOT NULL, spent_at INTEGER NOT NULL
) STRICT;
"""


@dataclass(frozen=True, slots=True)
class Spending:
    """The budget that one run spent. ``epsilon_micro`` is in millionths, ``spent_at`` in Unix seconds."""

    epsilon_micro: int
    pipeline_sha256: str
    input_sha256: str
    spent_at: int


@dataclass(frozen=True, slots=True)
class Budget:
    """The privacy budget of a data set in millionths, and how much of it has been spent."""

    dataset: str
    epsilon_micro: int
    spendings: tuple[Spending, ...]

    @property
    def spent_micro(self) -> int:
        """The total epsilon that has been spent, in millionths."""
        return sum(each.epsilon_micro for each in self.spendings)

    @property
    def left_micro(self) -> int:
        """The epsilon that is left, in millionths."""
        return self.epsilon_micro - self.spent_micro

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for ``--json``."""
        return {
            "dataset": self.dataset,
            "epsilon": self.epsilon_micro / 1_000_000,
            "left": self.left_micro / 1_000_000,
            "spendings": [
                {
                    "epsilon": each.epsilon_micro / 1_000_000,
                    "pipeline_sha256": each.pipeline_sha256,
                    "input_sha256": each.input_sha256,
                    "spent_at": each.spent_at,
                }
                for each in self.spendings
            ],
        }


def ledger_path(state_dir: Path) -> Path:
    """The file in a profile's ``state_dir`` that records the spent privacy budgets."""
    return state_dir / "privacy.sqlite"


class PrivacyLedger:
    """The privacy ledger in one file. The file is opened for each operation.

    It is created when a budget is first set, and only its owner can read it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    @contextmanager
    def _transaction(self, *, create: bool = False) -> Iterator[sqlite3.Connection]:
        """Runs an exclusive transaction. It is on disk when the block ends without an error."""
        try:
            if create:
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                with contextlib.suppress(FileExistsError):
                    os.close(os.open(self._path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
            elif not self._path.exists():
                raise _no_budget("any data set")
            database = sqlite3.connect(self._path, timeout=_WAIT_SECONDS, isolation_level=None)
            try:
                database.execute("PRAGMA synchronous = EXTRA")
                database.execute("PRAGMA foreign_keys = ON")
                database.execute("BEGIN EXCLUSIVE")
                for statement in _SCHEMA.split(";"):
                    database.execute(statement)
                try:
                    yield database
                except BaseException:
                    database.execute("ROLLBACK")
                    raise
                database.execute("COMMIT")
            finally:
                database.close()
        except (sqlite3.Error, OSError) as error:
            raise UnavailableError(
                Reason.STORAGE,
                "the privacy ledger cannot be read or written, so no budget can be spent",
                expected=str(self._path),
                actual=str(error)[:120],
            ) from None

    def set_budget(self, dataset: str, epsilon_micro: int, *, replace: bool = False) -> Budget:
        """Set the budget of a data set. What was spent earlier still counts.

        Raises :class:`StateError` (``EXISTS``) if the data set already has a different budget, unless ``replace`` is
        set.
        """
        check(KEY_ID, dataset, "data set id")
        with self._transaction(create=True) as database:
            row = database.execute("SELECT epsilon_micro FROM budget WHERE dataset = ?", (dataset,)).fetchone()
            if row is not None and row[0] != epsilon_micro and not replace:
                raise StateError(
                    Reason.EXISTS,
                    f"data set {dataset} already has a budget",
                    expected=_shown(row[0]),
                    actual=_shown(epsilon_micro),
                    next_step="A larger budget weakens the privacy that you promised. To change it anyway, use"
                    " --replace.",
                )
            database.execute(
                "INSERT INTO budget VALUES (?1, ?2) ON CONFLICT (dataset) DO UPDATE SET epsilon_micro = ?2",
                (dataset, epsilon_micro),
            )
            return _read(database, dataset)

    def budget(self, dataset: str) -> Budget:
        """Return the budget of a data set. Raises :class:`StateError` (``NOT_FOUND``) if there is none."""
        check(KEY_ID, dataset, "data set id")
        with self._transaction() as database:
            return _read(database, dataset)

    def spend(self, dataset: str, spending: Spending) -> Budget:
        """Record that part of a budget was spent. The record is on disk when the call returns.

        Raises :class:`RefusedError` (``QUOTA``), and spends nothing, if too little of the budget remains.
        """
        with self._transaction() as database:
            before = _read(database, dataset)
            if spending.epsilon_micro > before.left_micro:
                raise RefusedError(
                    Reason.QUOTA,
                    f"the privacy budget of data set {dataset} is too small",
                    expected=f"epsilon of at most {_shown(before.left_micro)}, the rest of"
                    f" {_shown(before.epsilon_micro)}",
                    actual=f"epsilon {_shown(spending.epsilon_micro)}",
                    next_step="Use a smaller epsilon. Each result reveals something about the people in the data.",
                    details={"field": "epsilon", "dataset": dataset},
                )
            database.execute(
                "INSERT INTO spending (dataset, epsilon_micro, pipeline_sha256, input_sha256, spent_at)"
                " VALUES (?, ?, ?, ?, ?)",
                (
                    dataset,
                    spending.epsilon_micro,
                    spending.pipeline_sha256,
                    spending.input_sha256,
                    spending.spent_at,
                ),
            )
            return _read(database, dataset)


def _read(database: sqlite3.Connection, dataset: str) -> Budget:
    row = database.execute("SELECT epsilon_micro FROM budget WHERE dataset = ?", (dataset,)).fetchone()
    if row is None:
        raise _no_budget(f"data set {dataset}")
    found = database.execute(
        "SELECT epsilon_micro, pipeline_sha256, input_sha256, spent_at FROM spending WHERE dataset = ? ORDER BY number",
        (dataset,),
    )
    return Budget(dataset, row[0], tuple(Spending(*each) for each in found))


def _no_budget(what: str) -> StateError:
    return StateError(
        Reason.NOT_FOUND,
        f"there is no privacy budget for {what}",
        expected="a budget",
        actual="none",
        next_step="Set it with: keyquorum prepare budget DATASET --set EPSILON",
    )


def _shown(micro: int) -> str:
    return f"{micro / 1_000_000:.6f}".rstrip("0").rstrip(".")
