"""Records which backups of this custodian contain which epochs' seeds.

Destroying an epoch erases its seeds in the keystore. Earlier backups still contain them, encrypted to the recipients'
keys, until every copy is deleted. For some backups the record has only the highest number: those from before a restore
of the custodian, and those of earlier releases.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from keyquorum_custodian.decide.records import DESTROYED
from keyquorum_custodian.keystore.database import blob, number
from keyquorum_custodian.keystore.store import Keystore

_SEQUENCE: Final = "backup-sequence"
_UNLISTED: Final = "backups-unlisted"
_FORGOTTEN: Final = "backups-forgotten"
_SHOWN: Final = 8
_NEXT: Final = "Find every copy with `keyquorum-custodian backup find`, and delete it."
_REPLACE_FIRST: Final = (
    "Keep them until you have made a new backup with `keyquorum-custodian backup`: no other one has the epochs in use."
)


@dataclass(frozen=True, slots=True)
class BackupRecord:
    """A backup that was started at ``made_at`` (unix seconds), with the (key, epoch) pairs whose seeds it contains."""

    backup_id: str
    sequence: int
    made_at: int
    epochs: tuple[tuple[str, int], ...]


def record_backup(keystore: Keystore, backup_id: str, epochs: Iterable[tuple[str, int]], now: int) -> int:
    """Record a backup and the epochs whose seeds it contains, before the file is complete. Returns the backup's
    number."""
    sequence = _meta(keystore, _SEQUENCE) + 1
    with keystore.transaction():
        _keep(keystore, _SEQUENCE, sequence)
        list_backup(keystore, BackupRecord(backup_id, sequence, now, tuple(epochs)))
    return sequence


def list_backup(keystore: Keystore, backup: BackupRecord) -> None:
    """Call this inside a transaction."""
    about = backup.backup_id, backup.sequence, backup.made_at
    for key_id, epoch in backup.epochs:
        keystore.change("INSERT INTO backups VALUES (?, ?, ?, ?, ?)", key_id, epoch, *about)


def keep_sequence(keystore: Keystore, sequence: int) -> None:
    """Record that the keystore was restored from the backup with this number, and has no list of the backups up to it.
    Call this inside a transaction."""
    _keep(keystore, _SEQUENCE, sequence)
    _keep(keystore, _UNLISTED, sequence)


def unlisted(keystore: Keystore) -> int:
    """The highest number of the backups that are not listed in the record; 0 if the record is complete."""
    return _meta(keystore, _UNLISTED)


def backups(keystore: Keystore) -> tuple[BackupRecord, ...]:
    """The recorded backups that contain seeds, oldest first."""
    found: dict[str, BackupRecord] = {}
    for key_id, epoch, backup_id, sequence, made_at in keystore.select(
        "SELECT key_id, epoch, backup_id, sequence, made_at FROM backups ORDER BY made_at, sequence, key_id, epoch"
    ):
        before = found.get(str(backup_id))
        epochs = (*(before.epochs if before is not None else ()), (str(key_id), number(epoch)))
        found[str(backup_id)] = BackupRecord(str(backup_id), number(sequence), number(made_at), epochs)
    return tuple(found.values())


def record_version(keystore: Keystore) -> tuple[int, int]:
    """It changes whenever the record does."""
    return _meta(keystore, _SEQUENCE), _meta(keystore, _FORGOTTEN)


def newest_backup(keystore: Keystore) -> BackupRecord | None:
    """The last of :func:`backups`."""
    ((sequence,),) = keystore.select("SELECT max(sequence) FROM backups")
    rows = keystore.select("SELECT backup_id, made_at, key_id, epoch FROM backups WHERE sequence = ?", sequence)
    if not rows:
        return None
    epochs = tuple((str(key_id), number(epoch)) for _, _, key_id, epoch in rows)
    return BackupRecord(str(rows[0][0]), number(sequence), number(rows[0][1]), epochs)


def containing(keystore: Keystore, key_id: str, epoch: int) -> tuple[int, ...]:
    """The numbers of the recorded backups that contain this epoch's seeds."""
    rows = keystore.select("SELECT sequence FROM backups WHERE key_id = ? AND epoch = ? ORDER BY 1", key_id, epoch)
    return tuple(number(row[0]) for row in rows)


def destroyed_epochs(keystore: Keystore, canaries: Collection[str]) -> tuple[tuple[str, int], ...]:
    """The destroyed epochs as (key, epoch), without those of ``canaries``, which protect no data."""
    rows = keystore.select("SELECT key_id, epoch FROM epochs WHERE state = ? ORDER BY key_id, epoch", DESTROYED)
    return tuple((str(key_id), number(epoch)) for key_id, epoch in rows if key_id not in canaries)


def forget_backups(keystore: Keystore, backup_ids: Sequence[str], up_to: int) -> int:
    """Remove backups from the record, after the operator has confirmed that every copy of them is deleted.

    These are the backups ``backup_ids``, and all with a number up to ``up_to``. Returns how many were removed.
    """
    before = len(backups(keystore))
    with keystore.transaction():
        for backup_id in backup_ids:
            keystore.change("DELETE FROM backups WHERE backup_id = ?", backup_id)
        keystore.change("DELETE FROM backups WHERE sequence <= ?", up_to)
        _keep(keystore, _FORGOTTEN, _meta(keystore, _FORGOTTEN) + 1)
        if up_to >= unlisted(keystore):
            _keep(keystore, _UNLISTED, 0)
    return before - len(backups(keystore))


def still_contained(keystore: Keystore, key_id: str, epoch: int) -> list[str]:
    """Lines that tell the operator which backups still contain the seeds of this epoch."""
    numbers, earlier = containing(keystore, key_id, epoch), unlisted(keystore)
    step = "after the erasure, make a new backup, and only then delete every copy of these"
    lines = [f"{_contain(numbers)} these seeds: {step}"] if numbers else []
    if earlier:
        lines.append(f"backups up to number {earlier} are not on this custodian's list, and can also contain the seeds")
    return lines


def backup_warnings(keystore: Keystore, canaries: Collection[str]) -> list[str]:
    """Warnings about backups that still contain the seeds of destroyed epochs, except those of ``canaries``."""
    destroyed, earlier = destroyed_epochs(keystore, canaries), unlisted(keystore)
    contained = {where: containing(keystore, *where) for where in destroyed}
    next_step = _NEXT if not destroyed or has_replacement(keystore, destroyed, canaries) else _REPLACE_FIRST
    out = [
        f"{key_id} epoch {epoch} is destroyed, but {_contain(numbers)} its seeds. {next_step}"
        for (key_id, epoch), numbers in contained.items()
        if numbers
    ]
    if destroyed and earlier:
        out.append(
            f"backups up to number {earlier} are not on this custodian's list, and can contain destroyed epochs."
            f" {next_step}"
        )
    return out


def has_replacement(keystore: Keystore, erased: Collection[tuple[str, int]], canaries: Collection[str] = ()) -> bool:
    """Whether all backups with the ``erased`` epochs can be deleted: the newest backup has none of them, and has every
    other epoch that this custodian holds."""
    rows = keystore.select("SELECT key_id, epoch FROM epochs WHERE state != ?", DESTROYED)
    in_use = {(str(key_id), number(epoch)) for key_id, epoch in rows if key_id not in canaries}.difference(erased)
    newest = newest_backup(keystore)
    saved = set(() if newest is None else newest.epochs)
    return not in_use or (in_use <= saved and saved.isdisjoint(erased))


def _contain(numbers: Sequence[int]) -> str:
    shown = ("… " if len(numbers) > _SHOWN else "") + ", ".join(map(str, numbers[-_SHOWN:]))
    return f"1 backup (number {shown}) contains" if len(numbers) == 1 else f"{len(numbers)} backups ({shown}) contain"


def _meta(keystore: Keystore, name: str) -> int:
    rows = keystore.select("SELECT value FROM meta WHERE name = ?", name)
    return int.from_bytes(blob(rows[0][0]), "big") if rows else 0


def _keep(keystore: Keystore, name: str, value: int) -> None:
    keystore.change("INSERT OR REPLACE INTO meta VALUES (?, ?)", name, value.to_bytes(8, "big"))
