"""Prepares a new log that continues one which lost leaves permanently (docs/spec/ledger.md, "Successor ledgers").

The new log gets its own keys, origin and stores. Its first leaf names the old log's last cosigned checkpoint. Its
changes follow, so that everything stays in force. Then come the submissions and releases that the job database refers
to, so that jobs under way and results stay provable. The old log's stores are not changed.

Custodians accept the new log when the operators have signed a roster that names it.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.config import CONFIG_NAME, CoordinatorConfig
from keyquorum_coordinator.jobs.stored.rank_tables import RankRow
from keyquorum_coordinator.ledger.log import LogPosition, TransparencyLog
from keyquorum_coordinator.ledger.outbox import release_id, request_id
from keyquorum_coordinator.ledger.restoring.lost_log import with_request_ids
from keyquorum_coordinator.ledger.restoring.newest_file import keep_newest, read_newest
from keyquorum_coordinator.ledger.setup import create_ledger, open_log, stored_checkpoint
from keyquorum_coordinator.ledger.signing_key import LOG_VKEY, encode_log_key, load_log_key
from keyquorum_coordinator.storage.change_table import ChangeRow
from keyquorum_coordinator.storage.database import Database, JobRow, ReleaseRow
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.entries.types import ChangeEntry, JobSubmitted, SuccessorLedgerEntry
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError
from keyquorum_core.ledger.log_keys import LogKeys, LogSigner, SignedCheckpoint, open_checkpoint
from keyquorum_core.ledger.tiles import TILE_WIDTH, EntryBundle, decode_bundle, tile_width
from keyquorum_runtime.disk.atomic import replace_file, write_new
from keyquorum_runtime.disk.files import read_bytes

_MEMBERS: Final = ("log_key", "ledger_database", "ledger_checkpoint", "ledger_tiles")
_BATCH: Final = 1024
FIRST_LEAF: Final = b"continuation"
"""The request id of a continuation's first leaf."""


@dataclass(frozen=True, slots=True)
class Continued:
    """The new log. ``last`` is the old log's checkpoint that it continues."""

    keys: LogKeys
    last: SignedCheckpoint
    leaves: int
    config: CoordinatorConfig


def continue_log(
    config: CoordinatorConfig,
    jobs: Database,
    *,
    now: int,
    origin: str = "",
    database: str = "",
    checkpoint: bytes = b"",
    anyway: bool = False,
    from_custodians: bool = False,
) -> Continued:
    """Create the new log, and name it in coordinator.toml as the last step. Blocking. The coordinator must not run.

    If this is interrupted, it can be called again. ``origin`` is the new log's name, by default the old one with the
    next number. ``database`` is needed if the old log is in PostgreSQL: each log has its own database. ``checkpoint``
    is a newer checkpoint of the old log, if the operator has one. Without ``anyway``, the old log must have lost
    leaves: otherwise raises ``STATE``. With ``from_custodians``, no change is copied from the old log. Also raises
    :class:`MalformedError`, ``EXISTS``, ``STORAGE``, and as :func:`open_checkpoint`.
    """
    old = load_log_key(config.path(config.log_key))
    last = _last(config, old.keys, checkpoint, anyway=anyway)
    origin = origin or _next(old.origin)
    if origin == old.origin:
        raise MalformedError(Reason.MALFORMED, "a new log needs a new origin", expected=f"not {old.origin}")
    changed = _places(config, origin, database)
    key_file = config.path(changed.log_key)
    if not key_file.exists():
        write_new(key_file, encode_log_key(LogSigner.generate(origin)))
    signer = load_log_key(key_file)
    # Only the number at the end of an origin is in the files' names.
    if signer.origin != origin:
        raise _taken(key_file)
    try:
        create_ledger(changed, signer, now=now)
    except StateError as error:  # an interrupted call made it
        if error.reason is not Reason.EXISTS:
            raise
    log = open_log(changed)
    try:
        if not log.size:
            _add(log, [(FIRST_LEAF, continue_from(old.keys, last.checkpoint, now).to_bytes())])
        # Only an interrupted call may go on. An earlier log with this name must stay as it is.
        elif not _continues(log, old.keys, last):
            raise _taken(key_file)
        changes = [] if from_custodians else _changes(config, jobs)
        for start in range(0, len(changes), _BATCH):
            _add(log, changes[start : start + _BATCH])
        for batch in _submissions(_old_entries(config, gaps=from_custodians), jobs):
            _add(log, batch)
        _releases(log, jobs)
        size = log.size
    finally:
        log.close()
    replace_file(config.path(LOG_VKEY), signer.keys.encode().encode() + b"\n")
    _rewrite(config.path(CONFIG_NAME), {name: getattr(changed, name) for name in _MEMBERS})
    keep_newest(config.directory, None)
    return Continued(signer.keys, last, size, changed)


def _continues(log: TransparencyLog, old: LogKeys, last: SignedCheckpoint) -> bool:
    found = log.find(FIRST_LEAF)
    first = None if found is None else SuccessorLedgerEntry.parse(found[1])
    return first is not None and first == continue_from(old, last.checkpoint, first.time)


def _taken(key_file: Path) -> StateError:
    return StateError(
        Reason.EXISTS,
        f"{key_file} belongs to another log, or to one that continues another checkpoint",
        next_step="Give an --origin that ends with a number which no log in this folder has had",
    )


def _last(config: CoordinatorConfig, log: LogKeys, checkpoint: bytes, *, anyway: bool) -> SignedCheckpoint:
    """The old log's last cosigned checkpoint, as far as it is known here."""
    found = [open_checkpoint(checkpoint, log)] if checkpoint else []
    if (newest := read_newest(config.directory, log)) is not None:
        try:
            continue_from(log, newest.checkpoint, 1)
            found.append(newest)
        except MalformedError:  # a hostile coordinator has signed a size or root that no log can have
            anyway = True
    last = max(found, key=lambda each: each.checkpoint.size, default=None)
    try:
        stored = open_log(config, unconfirmed=True)
    except KeyquorumError as error:
        # The store has another leaf than the log has signed, so the signed one is lost.
        if error.reason is Reason.LEDGER_FORK:
            return max([*found, stored_checkpoint(config, log)], key=lambda each: each.checkpoint.size)
        if last is None:
            raise
        return last
    try:
        if last is not None and not stored.agrees(last):
            return last
        if not anyway and stored.gap is None:
            raise StateError(
                Reason.STATE,
                "this ledger has lost no entries, as far as this coordinator knows",
                expected="a newer checkpoint from custodians, or --checkpoint",
                actual=f"{stored.size} entries, all present",
                next_step="Start the coordinator: it asks the custodians. To continue with a new log in any case, add"
                " --anyway",
            )
        return max(filter(None, (last, stored.witnessed or stored.latest)), key=lambda each: each.checkpoint.size)
    finally:
        stored.close()


def _places(config: CoordinatorConfig, origin: str, database: str) -> CoordinatorConfig:
    """The configuration with the new log's files. Their names get the number at the end of the origin."""
    found = re.search(r"[0-9]+$", origin)
    number = found[0] if found else re.sub(r"[^a-z0-9]+", "-", origin.lower())
    if "://" in config.ledger_database and not database:
        raise MalformedError(
            Reason.MALFORMED,
            "each log needs its own database",
            expected="the URL of an empty database",
            next_step="Create a database, and give its URL with --database. The old one stays as it is",
        )
    return dataclasses.replace(
        config,
        log_key=_numbered(config.log_key, number),
        ledger_database=database or _numbered(config.ledger_database, number),
        # This store has one row for each log, so that a database server can have all of them.
        ledger_checkpoint=config.ledger_checkpoint
        if "://" in config.ledger_checkpoint
        else _numbered(config.ledger_checkpoint, number),
        ledger_tiles=f"{config.ledger_tiles.rstrip('/')}-{number}",
    )


def _numbered(name: str, number: str) -> str:
    path = Path(name)
    stem = re.sub(r"-[0-9]+$", "", path.stem)
    return str(path.with_name(f"{stem}-{number}{path.suffix}"))


def _next(origin: str) -> str:
    """``demo/ledger`` becomes ``demo/ledger-2``, and that ``demo/ledger-3``."""
    found = re.fullmatch(r"(.*)-([1-9][0-9]{0,8})", origin)
    return f"{found[1]}-{int(found[2]) + 1}" if found else f"{origin}-2"


# -- leaves of the old log ---------------------------------------------------------------------------------------------


def _submissions(leaves: Iterator[bytes], jobs: Database) -> Iterator[list[tuple[bytes, bytes]]]:
    """The submissions of all jobs in the job database, from the leaves that the old log still has."""
    known = jobs.run_read(lambda session: set(session.scalars(select(JobRow.job_id))))
    batch = []
    for leaf in leaves:
        if (submitted := JobSubmitted.recognise(leaf)) is not None and submitted.job_id in known:
            batch.append((request_id(JobSubmitted.TYPE, submitted.job_id), leaf))
            # A hostile coordinator can have entered a second one, which the new log would refuse.
            known.remove(submitted.job_id)
        if len(batch) >= _BATCH:
            yield batch
            batch = []
    if batch:
        yield batch


def _old_entries(config: CoordinatorConfig, *, gaps: bool = False) -> Iterator[bytes]:
    """With ``gaps``, unreadable parts are left out. The admin decides that, because a store may only be away."""
    try:
        old = open_log(config, unconfirmed=True)
    except KeyquorumError as error:
        if isinstance(error, UnavailableError) and not gaps:
            raise _unreadable("a store", error) from None
        return  # its stores are lost; owners can submit again
    try:
        size = min(old.size, old.latest.checkpoint.size)
        for index in range(-(-size // TILE_WIDTH)):
            bundle = EntryBundle(index, tile_width(0, index, size))
            try:
                yield from decode_bundle(old.tile(bundle), bundle.width)
            except KeyquorumError as error:
                if not gaps:
                    raise _unreadable(bundle.path, error) from None
    finally:
        old.close()


def _unreadable(part: str, error: KeyquorumError) -> UnavailableError:
    return UnavailableError(
        Reason.STORAGE,
        f"{part} of the old log cannot be read: {error.message}",
        actual=error.actual,
        next_step="Repair the store. If these entries are lost permanently, add --from-custodians",
    )


def _changes(config: CoordinatorConfig, jobs: Database) -> list[tuple[bytes, bytes]]:
    """The old change leaves, up to the first whose content is lost. The coordinator gets the rest when it starts."""
    stored = jobs.run_read(lambda session: set(session.scalars(select(ChangeRow.content_sha256))))
    found = []
    for leaf in _old_entries(config):
        if (change := ChangeEntry.recognise(leaf)) is None:
            continue
        if change.content_sha256 not in stored:
            break
        found.append(leaf)
    return list(with_request_ids(found))


def _releases(log: TransparencyLog, jobs: Database) -> None:
    """Add the recorded releases to workers, and note their new places. Owners verify results with them."""
    names = jobs.run_read(lambda session: list(session.scalars(select(ReleaseRow.job_id).order_by(ReleaseRow.job_id))))
    for start in range(0, len(names), _BATCH):
        some = names[start : start + _BATCH]

        def move(session: Session, some: list[str] = some) -> None:
            own = select(ReleaseRow).where(ReleaseRow.job_id.in_(some))
            ranks = select(RankRow).where(RankRow.job_id.in_(some), RankRow.signer != "", RankRow.rank > 0)
            rows: list[ReleaseRow | RankRow] = [*session.scalars(own), *session.scalars(ranks)]
            entries = _add(log, [(release_id(bytes(row.leaf)), bytes(row.leaf)) for row in rows])
            for row, entry in zip(rows, entries, strict=True):
                row.leaf_index = entry.index

        jobs.run_write(move)


def _add(log: TransparencyLog, batch: list[tuple[bytes, bytes]]) -> list[LogPosition]:
    out = []
    for entry in log.add(batch):
        if isinstance(entry, KeyquorumError):
            raise entry
        out.append(entry)
    return out


# -- coordinator.toml --------------------------------------------------------------------------------------------------


def _rewrite(file: Path, members: dict[str, str]) -> None:
    """Replace members in the file's first part, before any table. Comments and other members stay as they are."""
    text = read_bytes(file, "the coordinator's configuration", 64 << 10).decode("utf-8")
    table = re.search(r"(?m)^\s*\[", text)
    head, tail = (text[: table.start()], text[table.start() :]) if table else (text, "")
    for name, value in members.items():
        line = f'{name} = "{value}"'
        head, count = re.subn(rf"(?m)^{name}\s*=.*$", lambda _, line=line: line, head)  # type: ignore[misc]
        if not count:
            head = f"{head.rstrip()}\n{line}\n"
    replace_file(file, (head + tail).encode())
