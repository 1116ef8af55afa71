"""The keystore's SQLite file. One process opens it, and every secret in it is encrypted with one key.

A ``sealed`` column holds nonce (12 bytes) ‖ ciphertext ‖ tag of AES-256-GCM. The associated data is
``transcript("keyquorum/v1/keystore", table, name or ceremony id, key id, u64be(epoch), u64be(index))``, so that a
ciphertext which was moved to another row does not decrypt.

All changes happen in transactions. Callers change their own memory only after the commit. If the disk is full or fails,
the transaction raises ``STORAGE`` and the file is unchanged.

Releases that arrive together are stored in one *group*: a transaction that stays open from one release to the next. The
next ordinary transaction commits the group first. Until then, reads already show the changes of the group. If the
commit fails, the callbacks in :attr:`Vault.on_lost` tell other modules to forget these changes.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.encoding.transcript import transcript, u64be
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError

if TYPE_CHECKING:
    from keyquorum_core.crypto.hpke import RecipientKey
    from keyquorum_custodian.keystore.sealing.token import Pkcs11Token
    from keyquorum_custodian.keystore.sealing.token_seeds import TokenSeeds

RECORD: Final = "kek"
"""The name of the sealing record in the table ``meta``."""

_NONCE = 12
_LEAST_FREED: Final = 1 << 18
_MOST_REBUILT: Final = 256 << 20


def storage(path: Path) -> contextlib.AbstractContextManager[None]:
    """Turn SQLite's errors into :class:`KeyquorumError`, with a next step where there is one."""
    return _Errors(path)


@dataclass(slots=True)
class _Errors:
    """A generator would take several times as long, and each release needs this several times."""

    path: Path
    writer: Vault | None = None
    """Keeps the error as its :attr:`Vault.write_problem`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            return
        # An inner statement may have typed its error already.
        cause = error if isinstance(error, sqlite3.DatabaseError) else error.__context__
        typed = _typed(self.path, error) if isinstance(error, sqlite3.DatabaseError) else error
        if self.writer and isinstance(typed, UnavailableError) and isinstance(cause, sqlite3.OperationalError):
            self.writer.write_problem = typed
        if typed is not error:
            raise typed from None


def _typed(path: Path, error: sqlite3.DatabaseError) -> KeyquorumError:
    text = str(error)
    if isinstance(error, sqlite3.OperationalError):
        if "locked" in text or "busy" in text:
            return StateError(
                Reason.STATE,
                f"{path} is in use by another process",
                next_step="Stop the other custodian process. Only one process can open a keystore.",
            )
        return UnavailableError(
            Reason.STORAGE,
            f"{path} could not be read or written; nothing was changed",
            actual=text,
            next_step="Free disk space or repair the disk, then try again.",
        )
    if isinstance(error, sqlite3.IntegrityError):
        return StateError(
            Reason.STATE, f"{path} already has an entry that must be unique; nothing was changed", actual=text
        )
    return UnavailableError(
        Reason.STORAGE,
        f"{path} is damaged or not a keystore",
        expected="a keystore made by `keyquorum-custodian init`",
        actual=text,
    )


@dataclass(eq=False, slots=True)
class CommitGroup:
    """Changes that are committed or lost together. ``error`` is set if they were lost.

    Callers must not report any of the changes before :meth:`Vault.settle` has returned.
    """

    error: KeyquorumError | None = None


@dataclass(slots=True)
class Vault:
    """One open file, used from one thread."""

    path: Path
    custodian_id: str
    _db: sqlite3.Connection
    _kek: AESGCM = field(repr=False)
    _synchronous: str = "FULL"
    _group: CommitGroup | None = None
    on_lost: list[Callable[[], None]] = field(default_factory=list)
    """Functions to call after the changes of a group were lost."""
    token: Pkcs11Token | None = field(default=None, repr=False)
    """The PKCS#11 token that holds the keystore's own key, with an open login. None for other sealing schemes."""
    token_seeds: TokenSeeds | None = field(default=None, repr=False)
    """The seeds in the token, if the sealing scheme stores them there."""
    write_problem: KeyquorumError | None = None
    """Why the latest attempt to write failed, such as a full disk. None after a success."""
    needs_scrub: bool = True
    """Whether the files may still have secrets that were deleted in a ceremony. After a start, this is not known."""
    _ceremony_key: tuple[bytes, RecipientKey] | None = field(default=None, repr=False)
    """The newest ceremony key, as it is stored and as it is used. Loading it takes as long as making it."""

    def close(self) -> None:
        """Close the file and the token. The file is also complete if the process ends without this call."""
        with contextlib.suppress(sqlite3.Error):
            self._db.close()
        if self.token is not None:
            self.token.close()

    @contextlib.contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """Commit all changes made inside, or none. ``durable``: they are on the disk when this returns."""
        self.settle()
        with self._writing():
            self._synchronise("FULL" if durable else "NORMAL")
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield
                self._commit()
            except BaseException:
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")
                raise

    @contextlib.contextmanager
    def joined(self) -> Iterator[CommitGroup]:
        """Add the changes made inside to the open group, or begin a new group.

        After :meth:`settle`, the changes survive a crash of the process. An exception inside loses the whole group.
        """
        group = self._group
        try:
            with self._writing():
                if group is None:
                    self._synchronise("NORMAL")
                    self._db.execute("BEGIN IMMEDIATE")
                    group = self._group = CommitGroup()
                yield group
        except BaseException as error:
            self._lose(error)
            raise

    def settle(self) -> None:
        """Commit the open group. If that fails, set the group's ``error``."""
        group = self._group
        if group is None:
            return
        try:
            with self._writing():
                self._commit()
            self._group = None
        except BaseException as error:
            self._lose(error)
            if not isinstance(error, KeyquorumError):
                raise

    def _writing(self) -> _Errors:
        """:func:`storage`, which also keeps :attr:`write_problem`."""
        return _Errors(self.path, self)

    def _lose(self, error: BaseException) -> None:
        group, self._group = self._group, None
        if group is None:
            return
        group.error = (
            error
            if isinstance(error, KeyquorumError)
            else UnavailableError(Reason.STORAGE, f"{self.path} could not be written", actual=type(error).__name__)
        )
        try:
            with contextlib.suppress(sqlite3.Error):  # without a commit, nothing is stored even if the rollback fails
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")
        finally:
            for forget in self.on_lost:
                forget()

    def _synchronise(self, mode: str) -> None:
        if mode != self._synchronous:
            self._db.execute(f"PRAGMA synchronous={mode}")
            self._synchronous = mode

    def _commit(self) -> None:
        self._db.execute("COMMIT")
        self.write_problem = None

    def _seal(self, secret: bytes, table: str, name: str, key_id: str = "", epoch: int = 0, index: int = 0) -> bytes:
        nonce = os.urandom(_NONCE)
        return nonce + self._kek.encrypt(nonce, secret, _associated(table, name, key_id, epoch, index))

    def _unseal(self, sealed: bytes, table: str, name: str, key_id: str = "", epoch: int = 0, index: int = 0) -> bytes:
        try:
            return self._kek.decrypt(sealed[:_NONCE], sealed[_NONCE:], _associated(table, name, key_id, epoch, index))
        except (InvalidTag, ValueError):
            raise UnavailableError(
                Reason.STORAGE,
                f"{self.path}: an encrypted value was changed or moved",
                expected=f"the row written as {table} {name} {key_id} {epoch} {index}".rstrip(),
                next_step="Restore the keystore from a backup, or repair this custodian's keys from the others.",
            ) from None

    def _seal_each(
        self, table: str, name: str, key_id: str, epoch: int, secrets: Mapping[int, bytes]
    ) -> Iterator[bytes]:
        """:meth:`_seal` for many secrets, by index."""
        begun = _associated_before_index(table, name, key_id, epoch)
        nonces = os.urandom(_NONCE * len(secrets))
        for number, (index, secret) in enumerate(secrets.items()):
            nonce = nonces[_NONCE * number : _NONCE * (number + 1)]
            yield nonce + self._kek.encrypt(nonce, secret, begun + u64be(index))

    def _unseal_each(
        self, table: str, name: str, key_id: str, epoch: int, sealed: Mapping[int, bytes]
    ) -> Iterator[bytes]:
        """:meth:`_unseal` for many values, by index."""
        begun = _associated_before_index(table, name, key_id, epoch)
        for index, value in sealed.items():
            try:
                yield self._kek.decrypt(value[:_NONCE], value[_NONCE:], begun + u64be(index))
            except (InvalidTag, ValueError):
                yield self._unseal(value, table, name, key_id, epoch, index)  # raises an error that names the row

    def reseal_row(
        self, kek: AESGCM, table: str, key: Sequence[str], row: Sequence[object], into: TokenSeeds | None = None
    ) -> None:
        """Encrypt one value again with the new key ``kek``. Call this inside a transaction.

        ``row`` has the values of the ``key`` columns, then name, key id, epoch, index and the encrypted value. ``into``
        is set if the value is a seed that moves into a token. Raises ``STORAGE`` if the present key does not decrypt
        the value.
        """
        name, key_id, epoch, index, sealed = row[len(key) :]
        bound = (table, str(name), str(key_id), number(epoch), number(index))
        secret = self._unseal(blob(sealed), *bound)
        if into is not None:
            secret = into.put(*bound[1:], secret)
        nonce = os.urandom(_NONCE)
        again = nonce + kek.encrypt(nonce, secret, _associated(*bound))
        where = " AND ".join(f"{column} = ?" for column in key)
        self._db.execute(f"UPDATE {table} SET sealed = ? WHERE {where}", (again, *row[: len(key)]))  # noqa: S608

    def take_key(self, kek: AESGCM, token: Pkcs11Token | None, seeds: TokenSeeds | None) -> Pkcs11Token | None:
        """Use ``kek`` for all values from now on. Returns the token of the previous key, if it had one."""
        before, self._kek, self.token, self.token_seeds = self.token, kek, token, seeds
        return before

    def select(self, query: str, *values: object) -> list[tuple[object, ...]]:
        """The rows of a query, for modules that have their own tables in the keystore."""
        return self._rows(query, *values)

    def change(self, statement: str, *values: object) -> int:
        """Run a statement for such a module, and return how many rows it changed. Call this inside a transaction."""
        return self._db.execute(statement, values).rowcount

    def sealing_record(self) -> bytes:
        """The record that says how the keystore's key is wrapped (docs/spec/keystore-sealing.md)."""
        return blob(self._rows("SELECT value FROM meta WHERE name = ?", RECORD)[0][0])

    def _rows(self, query: str, *values: object) -> list[tuple[object, ...]]:
        with storage(self.path):
            return self._db.execute(query, values).fetchall()

    def scrub(self) -> None:
        """Overwrite deleted data in the database file and in its write-ahead log (WAL).

        ``secure_delete`` has already overwritten the data in the newest pages, which are in the log. This writes these
        pages to the file, and then truncates the log, which also has older pages. Raises ``STORAGE``, or ``STATE``
        while the file is being read.
        """
        self.settle()
        with storage(self.path):
            self._synchronise("FULL")
            (busy, _, _) = self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        if busy:
            raise StateError(Reason.STATE, f"{self.path} is being read, so deleted data cannot be overwritten yet")

    def shrink(self) -> None:
        """Give the file's free pages back if they are its larger part. Raises ``STORAGE``."""
        sizes = "SELECT page_count * page_size, freelist_count * page_size FROM pragma_page_count, pragma_page_size,"
        ((total, free),) = self._rows(f"{sizes} pragma_freelist_count")
        used = number(total) - number(free)
        if number(free) < max(used, _LEAST_FREED) or used > _MOST_REBUILT:
            return
        self.settle()
        with storage(self.path):
            self._synchronise("FULL")
            self._db.execute("PRAGMA temp_store=MEMORY")  # a temporary file would keep seeds that are erased later
            self._db.execute("VACUUM")
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def connect(path: Path) -> sqlite3.Connection:
    with storage(path), ExitStack() as on_failure:
        db = sqlite3.connect(path, timeout=0.5, isolation_level=None, cached_statements=64)
        on_failure.callback(db.close)
        # With exclusive locking no second process can open the file, and the WAL index is in this process's memory.
        for pragma in (
            "locking_mode=EXCLUSIVE",
            "journal_mode=WAL",
            "synchronous=FULL",
            "secure_delete=ON",
            "foreign_keys=ON",
            "trusted_schema=OFF",
            "cache_size=-2000",
        ):
            db.execute(f"PRAGMA {pragma}")
        on_failure.pop_all()
    return db


def _associated(table: str, name: str, key_id: str, epoch: int, index: int) -> bytes:
    return transcript(
        "keyquorum/v1/keystore", table.encode(), name.encode(), key_id.encode(), u64be(epoch), u64be(index)
    )


def _associated_before_index(table: str, name: str, key_id: str, epoch: int) -> bytes:
    return _associated(table, name, key_id, epoch, 0)[:-8]


def blob(value: object) -> bytes:
    if not isinstance(value, bytes):
        raise MalformedError(Reason.STORAGE, "the keystore holds a value of the wrong type", expected="bytes")
    return value


def number(value: object) -> int:
    if not isinstance(value, int):
        raise MalformedError(Reason.STORAGE, "the keystore holds a value of the wrong type", expected="an integer")
    return value
