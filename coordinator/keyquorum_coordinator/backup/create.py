"""Makes a backup. It only reads, so the coordinator can run meanwhile."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from obstore.exceptions import BaseError
from sqlalchemy.orm import Session

from keyquorum_coordinator.backup import databases, folder
from keyquorum_coordinator.backup.file import About, Entry, FileEntry, write_entries, write_key
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.ledger.restoring.own_term import replacement_in
from keyquorum_coordinator.ledger.restoring.takeover_request import TakeoverRequest, requested_takeover
from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_coordinator.storage.database import ClockRow
from keyquorum_coordinator.storage.engine import database_file, make_engine, transaction, writing
from keyquorum_coordinator.storage.errors import cause_of
from keyquorum_coordinator.storage.index.generations import term_of
from keyquorum_coordinator.storage.objects import ObjectStorage, open_objects
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_runtime.disk.atomic import atomic_file
from keyquorum_runtime.disk.files import local_folder
from keyquorum_runtime.rpc.fencing import FencingTerm

_CLOCK: Final = "backup"
_NAMED_FILES: Final = (
    "roster", "operators", "bulletins", "policy_signers", "tls_certificate", "tls_key", "clients_ca", "clients_ca_key",
    "log_key", "ledger_tls_certificate", "ledger_tls_key",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Made:
    about: About
    size: int
    warnings: tuple[str, ...]


def create_backup(config: CoordinatorConfig, out: Path, passphrase: str, now: int) -> Made:
    """``out`` appears when it is whole. Raises ``EXISTS``, ``PASSPHRASE``, ``STORAGE`` and :class:`OSError`."""
    if out.exists():
        raise StateError(Reason.EXISTS, f"{out} exists already", next_step="Give each backup a name of its own.")
    about = About(config.cluster, config.name, now, load_log_key(config.path(config.log_key)).origin)
    folder.copy_key(config)
    folder.count_backup(config)
    # A tile is written before its leaves leave the database, so the tiles come last.
    entries = chain[Entry]([about], folder.files_of(config), databases.entries_of(config), _tiles(config))
    with atomic_file(out, move="link") as sink:
        write_entries(write_key(sink, passphrase), sink, entries)
    warnings = list(_left_out(config))
    try:
        store = open_objects(config.store_place)
        if why := _why_not_own(config, store, now):
            warnings.append(f"{why}, so this backup is outdated and the store was left alone. Back up the other one")
        else:
            folder.write_copy(config, store, now)
        note_backup(config, now)
    except (BaseError, OSError, KeyquorumError) as error:
        warnings.append(f"the backup is whole, but the store or the database takes no writes: {cause_of(error)}")
    return Made(about, out.stat().st_size, tuple(warnings))


def _why_not_own(config: CoordinatorConfig, store: ObjectStorage, now: int) -> str:
    """Why the store is another coordinator's, or an empty string. A restore would prefer this one's outdated files."""
    if requested_takeover(config.directory) is TakeoverRequest.DECLINED:
        return "this restored coordinator stands by for another"
    signer = load_log_key(config.path(config.log_key))
    newer = replacement_in(store, config.directory, signer, now, partial(_term_in_database, config))
    return "" if newer is None else newer.refusal().message


def _term_in_database(config: CoordinatorConfig) -> FencingTerm:
    engine = make_engine(config.database_url)
    try:
        exists = (file := database_file(engine)) is None or file.exists()
        return transaction(engine, term_of) if exists else FencingTerm()
    finally:
        engine.dispose()


def note_backup(config: CoordinatorConfig, made_at: int) -> None:
    """Keep the date for the status. Raises ``STORAGE``."""
    engine = make_engine(config.database_url)
    try:
        if (file := database_file(engine)) is None or file.exists():
            transaction(writing(engine), lambda session: session.merge(ClockRow(name=_CLOCK, highest=made_at)))
    finally:
        engine.dispose()


def last_backup(session: Session) -> int:
    """When the last backup was made, in unix seconds. 0 if there is none."""
    row = session.get(ClockRow, _CLOCK)
    return 0 if row is None else row.highest


def _tiles(config: CoordinatorConfig) -> Iterator[FileEntry]:
    """Tiles in a folder share the fate of this machine."""
    tiles = local_folder(config.ledger_tiles_place)
    if tiles is not None:
        for path in tiles.rglob("*"):
            if path.is_file() and "#" not in path.name:  # these are being written
                yield FileEntry(path.relative_to(tiles).as_posix(), True, path.read_bytes())


def _left_out(config: CoordinatorConfig) -> Iterator[str]:
    if (store := local_folder(config.store_place)) is not None:
        folders = " and ".join(str(each) for each in (store, local_folder(config.ledger_tiles_place)) if each)
        yield f"data sets and results are not in this file. Keep a copy of {folders} on another machine, and up to date"
    for path in files_outside(config):
        yield f"{path} is outside the coordinator's folder, so it is not in this file"
    if foreign := databases.foreign_tables(config):
        yield f"this file lacks the database's tables that are not the coordinator's: {', '.join(foreign)}"


def files_outside(config: CoordinatorConfig) -> list[Path]:
    """The files that the configuration names outside the coordinator's folder. No backup contains them."""
    named = {config.path(name) for member in _NAMED_FILES if (name := getattr(config, member))}
    return sorted(path for path in named if not path.parent.resolve().is_relative_to(config.directory.resolve()))
