"""Makes a coordinator's folder and databases from a backup and the store.

Invariants:

- Nothing is written before the whole backup is verified.
- Nothing that has survived is replaced: no database, no tile, and no file of a folder that has its configuration.
- The configuration is written last, and each database in one transaction. So a restore that was killed can be repeated.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import BinaryIO, Final

from obstore.exceptions import BaseError

from keyquorum_coordinator.backup import databases
from keyquorum_coordinator.backup.create import note_backup
from keyquorum_coordinator.backup.file import About, DatabaseEntry, Entry, FileEntry, RowEntry, open_key, read_entries
from keyquorum_coordinator.backup.folder import COPY_KEY, number_of, read_copy
from keyquorum_coordinator.backup.withdrawals import REFUSED, merge_withdrawals
from keyquorum_coordinator.config import CONFIG_NAME, CoordinatorConfig, parse_config
from keyquorum_coordinator.ledger.restoring.newest_file import note_restore, pending_restore_id
from keyquorum_coordinator.ledger.restoring.takeover_request import TakeoverRequest, request_takeover
from keyquorum_coordinator.ledger.setup import open_log, recreate_ledger
from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_coordinator.rebuilding.omitted_tables import note_nothing_omitted
from keyquorum_coordinator.storage.errors import cause_of
from keyquorum_coordinator.storage.index.generations import is_generation_row
from keyquorum_coordinator.storage.objects import open_objects
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import local_folder

_Files = dict[str, bytes]
_DATABASES: Final = databases.JOBS, databases.CHECKPOINT, databases.LEAVES
_REHEARSAL_TILES: Final = "rehearsal-tiles"


@dataclass(frozen=True, slots=True)
class Places:
    """Where the store and the databases are now, as for ``start``. Empty if coordinator.toml is still right."""

    store: str = ""
    database: str = ""
    is_rehearsal: bool = False
    """Whether the databases and the tiles go into the folder, wherever the configuration has them."""


@dataclass(frozen=True, slots=True)
class RestoredCoordinator:
    about: About
    folder_at: int
    """The date of the folder's files. 0 if the folder has survived."""
    restored: tuple[str, ...]
    kept: tuple[str, ...]
    """The databases that have survived, by their members of coordinator.toml."""
    is_complete: bool
    """False for a backup of release 0.5 or earlier, which can lack tables."""


def restore_backup(
    source: BinaryIO, passphrase: str, directory: Path, places: Places, *, anyway: bool
) -> RestoredCoordinator:
    """With ``anyway``, the store may be empty or damaged. The caller has locked the folder.

    Raises :class:`MalformedError`, ``PASSPHRASE``, ``EXISTS``, ``NOT_FOUND``, ``STORAGE`` and :class:`OSError`."""
    key = open_key(source, passphrase)
    start = source.tell()
    about, files, is_complete = _verified(read_entries(key, source))
    folder_at = 0
    withdrawals = [files.get(REFUSED, b"{}")]
    if (directory / CONFIG_NAME).exists():
        _require_same(directory, about, files)
        files = {CONFIG_NAME: (directory / CONFIG_NAME).read_bytes()}
    else:
        folder_at, files = _newest_files(directory, about, files, places, anyway=anyway)
    earlier_store = parse_config(files[CONFIG_NAME], directory).store_place
    text = _moved(files.pop(CONFIG_NAME), directory, places)
    if places.is_rehearsal:
        text = _for_rehearsal(text, directory)
    config = parse_config(text, directory)
    survivors = [member for member in _DATABASES if databases.has_survived(config, member)]
    if config.store_place != earlier_store and databases.JOBS in survivors and databases.is_in_use(config):
        raise StateError(
            Reason.EXISTS,
            "a running coordinator uses this database, so a second one must not get another store; nothing was changed",
            next_step="Stop that coordinator and wait 30 seconds, or name an empty database with --database."
            " To rehearse a restore, use `keyquorum-coordinator backup verify`.",
        )
    withdrawals.append(files.pop(REFUSED, b"{}"))
    for name, content in files.items():
        make_folder((directory / name).parent)
        replace_file(directory / name, content, mode=0o600)
    # The store chooses its copy, so that copy must not replace the withdrawals of the backup or the folder.
    for content in withdrawals:
        merge_withdrawals(config, content)
    signer = load_log_key(config.path(config.log_key))
    is_same_ledger = signer.origin == about.origin
    fills_databases = len(survivors) < len(_DATABASES)
    note_restore(directory, fills_databases=fills_databases)
    if fills_databases:
        request_takeover(directory, TakeoverRequest.UNLESS_RUNNING)
    source.seek(start)
    filled = dict(_fill(config, read_entries(key, source), with_ledger=is_same_ledger))
    if not is_same_ledger:  # the ledger was continued since. The store and the custodians have the new one's leaves
        recreate_ledger(config, signer, now=about.made_at)
    if filled.get(databases.JOBS):
        note_backup(config, about.made_at)
        if is_complete:
            databases.write(config, partial(note_nothing_omitted, pending_restore_id(directory)))
    open_log(config, read_only=True, unconfirmed=True).close()  # a database that has survived may be another one's
    replace_file(directory / CONFIG_NAME, text, mode=0o600)
    restored = tuple(member for member, is_filled in filled.items() if is_filled)
    kept = tuple(member for member in filled if member not in restored)
    return RestoredCoordinator(about, folder_at, restored, kept, is_complete)


def _verified(entries: Iterator[Entry]) -> tuple[About, _Files, bool]:
    """The last value says whether the backup is known to have all tables."""
    about = next(entries, None)
    files: _Files = {}
    is_complete = True
    for entry in entries:
        if isinstance(entry, FileEntry) and not entry.is_tile:
            files[entry.path] = entry.content
        elif isinstance(entry, DatabaseEntry):
            is_complete &= entry.is_complete
    if not isinstance(about, About) or not {CONFIG_NAME, COPY_KEY} <= files.keys():
        raise MalformedError(Reason.MALFORMED, "the backup lacks the coordinator's configuration")
    return about, files, is_complete


def _require_same(directory: Path, about: About, files: _Files) -> None:
    own = directory / COPY_KEY
    if not own.exists() or own.read_bytes() != files[COPY_KEY]:
        raise StateError(
            Reason.EXISTS,
            f"{directory} has another coordinator than this backup; nothing was changed",
            expected=f"coordinator {about.name} of {about.cluster}",
            next_step="Give this coordinator's own backup, or a new folder for --dir.",
        )


def _newest_files(directory: Path, about: About, files: _Files, places: Places, *, anyway: bool) -> tuple[int, _Files]:
    """The files in the store's copy, unless the backup is newer, and their date."""
    place = parse_config(_moved(files[CONFIG_NAME], directory, places), directory).store_place
    on_disk = local_folder(place)
    try:
        copy = read_copy(files[COPY_KEY], open_objects(place)) if on_disk is None or on_disk.is_dir() else None
    except (BaseError, OSError) as error:
        raise unreadable_store(error) from None
    except MalformedError:
        copy = None
    if copy is None and not anyway:
        raise StateError(
            Reason.NOT_FOUND,
            f"{on_disk or 'the bucket'} is not this coordinator's store, or is damaged; nothing was changed",
            next_step="Say with --store where the store is now."
            + (
                ""
                if places.is_rehearsal
                else " If it is lost, add --anyway: the status then names the data that is missing."
            ),
        )
    copied = {each.path: each.content for each in copy[1]} if copy else {}
    if copy is None or number_of(copied) < number_of(files):
        return about.made_at, files
    return copy[0].made_at, copied


def unreadable_store(error: Exception) -> UnavailableError:
    return UnavailableError(
        Reason.STORAGE,
        "can't read the store",
        actual=cause_of(error),
        next_step="Give this command the store's credentials, as the coordinator has them.",
    )


def _for_rehearsal(text: bytes, directory: Path) -> bytes:
    """The configuration with databases and tiles of its own. Tiles in a bucket are in no backup, so they are copied."""
    place = parse_config(text, directory).ledger_tiles_place
    if (folder := local_folder(place)) is None or folder.is_dir():
        tiles, copies = open_objects(place), open_objects(str(directory / _REHEARSAL_TILES))
        try:
            for path, size in tiles.sizes("tile").items():
                copies.put(path, tiles.get(path, 0, size))
        except (BaseError, OSError) as error:
            raise unreadable_store(error) from None
    members = {member: f"rehearsal-{member}.db" for member in _DATABASES}
    return _with_members(text, members | {"ledger_tiles": _REHEARSAL_TILES})


def _moved(text: bytes, directory: Path, places: Places) -> bytes:
    """The configuration with these places."""
    members = dict.fromkeys(_DATABASES, places.database) if places.database else {}
    if places.store:
        config = parse_config(text, directory)
        for member, before in (("store", config.store), ("ledger_tiles", config.ledger_tiles)):
            members[member] = f"{places.store.rstrip('/')}/{before.rstrip('/').rpartition('/')[2]}"
    return _with_members(text, members)


def _with_members(text: bytes, members: Mapping[str, str]) -> bytes:
    for member, value in members.items():
        line = f'{member} = "{value}"\n'.encode()
        old = re.search(rb"(?m)^[ \t]*%b[ \t]*=.*\n?" % member.encode(), text)
        text = line + text if old is None else text[: old.start()] + line + text[old.end() :]
    return text


def _fill(config: CoordinatorConfig, entries: Iterator[Entry], *, with_ledger: bool) -> Iterator[tuple[str, bool]]:
    """Each database's member, and whether it was filled."""
    database: DatabaseEntry | None = None

    def section(entry: Entry) -> DatabaseEntry | None:
        nonlocal database
        if not isinstance(entry, RowEntry):
            database = entry if isinstance(entry, DatabaseEntry) else None
        return database

    tiles = open_objects(config.ledger_tiles_place)
    for start, group in groupby(entries, section):
        if start is not None and (with_ledger or start.member == databases.JOBS):
            rows = (row for row in group if isinstance(row, RowEntry) and not is_generation_row(row.table, row.row))
            yield start.member, databases.fill(config, start, rows)
        elif start is None and with_ledger:
            for each in group:
                if isinstance(each, FileEntry) and each.is_tile and not tiles.exists(each.path):
                    tiles.put(each.path, each.content)
