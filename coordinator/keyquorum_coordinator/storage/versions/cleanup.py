"""Deletes the old versions of what the coordinator deletes or replaces (docs/spec/records.md, "Versioned buckets").

Invariants:

- Neither a current version nor a delete marker is deleted. So no object disappears or returns, and a replica still
  receives the marker.
- What someone else has deleted stays, because versioning exists to undo such accidents.
- A store that refuses to delete a version fails no call. :attr:`Cleanup.problem` then says what remains.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count, groupby, islice
from operator import attrgetter
from typing import Final

import obstore
from obstore.exceptions import BaseError
from obstore.store import AzureStore, GCSStore, S3Store

from keyquorum_coordinator.storage.errors import cause_of
from keyquorum_coordinator.storage.versions.azure import AzureBucket
from keyquorum_coordinator.storage.versions.bucket import Bucket, ObjectVersion
from keyquorum_coordinator.storage.versions.gcs import GcsBucket
from keyquorum_coordinator.storage.versions.s3 import S3Bucket
from keyquorum_runtime.blocks.records import RecordName

_HEALTH: Final = "health/"
"""The folder of probes. Their old versions reveal nothing, so the status does not mention them."""
_PROBE: Final = f"{_HEALTH}versioning"
_REPLACED: Final = ("folders/", "stocks/")
"""The folders whose objects are overwritten with other content."""
_DISPOSABLE: Final = ("headers/", _HEALTH)
"""The folders in which no deleted object is ever needed again."""
FOLDERS: Final = ("records/", "data/", "jobs/", "software/", "requests/", *_REPLACED, *_DISPOSABLE)
_MAX_REMEMBERED: Final = 100_000
_BATCHES_IN_A_CALL: Final = 4
"""A caller waits for at most this many batches of deletions. The next sweep does the rest."""
_GUIDE: Final = 'See "Versioned buckets" in the guide to object stores'


class Cleanup:
    """The old versions of one bucket. Methods block, and any thread can call them.

    A *target* is the path of an object, or that of a folder with a slash at its end."""

    def __init__(self, store: S3Store | GCSStore | AzureStore) -> None:
        self._store = store
        self._bucket = _bucket_of(store)
        self._is_versioned = False
        self._has_listed = False
        self._has_backlog = False
        self._is_closed = False
        self._lock = threading.Lock()
        self._turns = count()
        self._deleted: dict[str, int] = {}
        """The targets that this process has deleted since the last successful sweep, each with its latest turn."""
        self._failure: Exception | None = None
        """Why versions could not be listed or deleted."""
        self._unexplained = 0
        """How many deleted objects have versions that this process has no reason to delete."""

    @property
    def problem(self) -> str:
        """What the bucket keeps, for the status. Empty if it keeps nothing."""
        if failure := self._failure:
            return (
                "old headers and deleted ciphertext remain in the versioned bucket, because the coordinator cannot"
                f" delete their versions ({cause_of(failure)}). {self._bucket.requirement}, or add a lifecycle rule."
                f" A locked version stays until its retention expires. {_GUIDE}"
            )
        if self._unexplained:
            return (
                f"the versioned bucket keeps old versions of {self._unexplained:,} deleted object(s) that may contain"
                " ciphertext or old headers. Someone else deleted them, or the coordinator did before its last start."
                f" Restore them if that was an accident, and otherwise add a lifecycle rule. {_GUIDE}"
            )
        return ""

    @property
    def has_leftovers(self) -> bool:
        """Whether versions are known to remain, so that the next sweep should come soon."""
        return self._has_backlog or bool(self.problem)

    def written(self, path: str, version_id: str | None) -> None:
        """Call this after each write, with the version id that the store has returned."""
        if self._shows_versioning(version_id):
            self._is_versioned = True
        if path.startswith(_REPLACED):
            self._delete_old([path])

    @contextmanager
    def deleting(self, targets: Collection[str]) -> Iterator[None]:
        """The block deletes these targets. Their old versions are deleted after it, or else by :meth:`sweep`."""
        self._remember(targets)
        yield
        self._delete_old(targets)

    def sweep(self) -> None:
        """Find out whether the bucket has versioning, delete the obsolete versions, and count those that remain.

        Raises the errors of the store if it does not work at all."""
        with self._lock:
            earlier = dict(self._deleted)
            failure = self._failure
        self._has_backlog = False
        if not self._is_versioned and self._probe():
            self._is_versioned = True
        # A bucket whose versioning is suspended shows its old versions only in a listing.
        if self._is_versioned or not self._has_listed:
            try:
                self._delete(self._obsolete())
            except (BaseError, OSError) as error:
                if self._is_versioned:
                    self._failure = error
                    return
            else:
                self._has_listed = True
        with self._lock:  # what was deleted or has failed meanwhile is left to the next sweep
            self._deleted = {target: turn for target, turn in self._deleted.items() if earlier.get(target) != turn}
            if self._failure is failure:
                self._failure = None

    def close(self) -> None:
        """End a running sweep, which could otherwise delay the end of the process for minutes."""
        self._is_closed = True

    def _remember(self, targets: Iterable[str]) -> None:
        with self._lock:
            self._deleted.update(dict.fromkeys(targets, next(self._turns)))
            for target in list(islice(self._deleted, max(0, len(self._deleted) - _MAX_REMEMBERED))):
                del self._deleted[target]

    def _delete_old(self, targets: Collection[str]) -> None:
        if not self._is_versioned:
            return
        wanted = {target for target in targets if not target.startswith(_HEALTH)}
        most = _BATCHES_IN_A_CALL * self._bucket.batch
        listed = (version for prefix in _prefixes(wanted) for version in self._bucket.listed(prefix))
        try:
            old = list(islice((each for each in listed if not each.is_current and _is_among(each.path, wanted)), most))
            self._delete(old)
        except (BaseError, OSError) as error:
            self._remember(wanted)
            self._failure = error
            return
        if len(old) == most:
            self._remember(wanted)
            self._has_backlog = True

    def _delete(self, versions: Sequence[ObjectVersion]) -> None:
        """Delete all that the store allows, and then raise its first refusal."""
        failure: Exception | None = None
        for is_probe, neighbours in groupby(versions, lambda version: version.path.startswith(_HEALTH)):
            while not self._is_closed and (batch := list(islice(neighbours, self._bucket.batch))):
                try:
                    self._bucket.delete(batch)
                except (BaseError, OSError) as error:
                    if not is_probe:
                        failure = failure or error
        if failure is not None:
            raise failure

    def _probe(self) -> bool:
        """Whether the bucket keeps an object after its deletion."""
        version_id = obstore.put(self._store, _PROBE, b"1", use_multipart=False)["version"]
        with suppress(FileNotFoundError):  # another coordinator probes too
            obstore.delete(self._store, _PROBE)
        if version_id is None or self._bucket.ids_show_versioning:
            return self._shows_versioning(version_id)
        try:
            obstore.get(self._store, _PROBE, options={"version": version_id})
        except FileNotFoundError:
            return False
        return True

    def _shows_versioning(self, version_id: str | None) -> bool:
        return self._bucket.ids_show_versioning and version_id not in (None, "", "null")

    def _obsolete(self) -> list[ObjectVersion]:
        """The versions that nothing needs. Also counts the deleted objects whose versions stay."""
        newest_records: dict[tuple[str, str], int] = {}
        obsolete: list[ObjectVersion] = []
        hidden: dict[str, list[ObjectVersion]] = {}
        for path, history in self._histories():
            old = [version for version in history if not version.is_current]
            exists = len(old) < len(history)
            if exists and (record := RecordName.of(path)):
                subject = record.kind, record.id
                newest_records[subject] = max(record.number, newest_records.get(subject, 0))
            if _is_among(path, self._deleted) or path.startswith(_REPLACED if exists else _DISPOSABLE):
                obsolete += old
            elif not exists:
                hidden[path] = old
        for path in list(hidden):
            record = RecordName.of(path)
            if record and record.number < newest_records.get((record.kind, record.id), 0):
                obsolete += hidden.pop(path)
        self._unexplained = len(hidden)
        return obsolete

    def _histories(self) -> Iterator[tuple[str, list[ObjectVersion]]]:
        """Each path in the coordinator's folders, with its versions."""
        for folder in FOLDERS:
            for path, grouped in groupby(self._bucket.listed(folder), attrgetter("path")):
                if self._is_closed:
                    raise InterruptedError("the coordinator is stopping")
                history = list(grouped)
                if any(self._shows_versioning(version.id) or not version.is_current for version in history):
                    self._is_versioned = True
                yield path, history


def _bucket_of(store: S3Store | GCSStore | AzureStore) -> Bucket:
    if isinstance(store, S3Store):
        return S3Bucket(store)
    return GcsBucket(store) if isinstance(store, GCSStore) else AzureBucket(store)


def _is_among(path: str, targets: Collection[str]) -> bool:
    """Whether the path or one of its folders is a target."""
    return path in targets or any(path[: end + 1] in targets for end, letter in enumerate(path) if letter == "/")


def _prefixes(targets: Iterable[str]) -> list[str]:
    """Prefixes whose listings cover the targets: one for each folder."""
    by_folder = defaultdict(list)
    for target in targets:
        by_folder[target.rpartition("/")[0]].append(target)
    return [_common_prefix(neighbours) for neighbours in by_folder.values()]


def _common_prefix(names: list[str]) -> str:
    first, last = min(names), max(names)
    return next((first[:index] for index, letter in enumerate(first) if letter != last[index]), first)
