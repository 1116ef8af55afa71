"""Finds an owner's data sets and results in a copy of the coordinator's store (docs/spec/records.md).

The store is not trusted. A header or a manifest names the key, and only what that key opens is written.
"""

from __future__ import annotations

import hashlib
import io
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final, cast

from keyquorum.addons.recovery.locked_items import Locked, remarks_on
from keyquorum.cluster.files.placing import place
from keyquorum.data.sealed.decrypting import plain_blocks
from keyquorum.jobs.outcomes.held import read_held
from keyquorum.jobs.outcomes.verify import OpenedJob, open_job
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.review import is_held, read_start
from keyquorum_core.derivation import DerivedKey
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job import candidates
from keyquorum_core.job.artifact import DecryptingReader, binding, plaintext_size
from keyquorum_core.job.bundle import BundleLimits, read_bundle
from keyquorum_core.job.manifest import ResultStatement, open_result
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.items import JobKey, SealedKey
from keyquorum_core.release.key_request import peek_request
from keyquorum_runtime.blocks.layout import BlockLayout
from keyquorum_runtime.blocks.records import MAX_RECORD, PREFIX, RecordName, Row, StoreRecord
from keyquorum_runtime.disk.data_sets import PlainPieces, write_folder
from keyquorum_runtime.disk.files import read_bytes

_ARTIFACTS: Final = "artifacts"
_PIECE: Final = 1 << 20
_MAX_OBJECT: Final = 64 << 20


def locked_in_store(store: Path, owner: LoadedKeys) -> tuple[list[Locked], dict[str, KeyquorumError]]:
    """The owner's complete data sets and finished jobs, and the error of each record that cannot be used.

    ``store`` is the folder ``artifacts``, or its parent. Raises ``NOT_FOUND`` for a folder without records."""
    if not (store / PREFIX).is_dir() and (store / _ARTIFACTS).is_dir():
        store /= _ARTIFACTS
    locked: dict[str, Locked] = {}
    damaged, versions = {}, Counter[str]()
    for name, *earlier in _newest_records(store):
        try:
            record = _most_advanced(store, name, earlier)
            if name.kind == "job":
                entry = _job(store, name.id, record, owner)
            else:
                entry = _data_set(store, record, owner.name, taken=locked)
                if entry is not None and _rows(record, "data_sets")[0].get("name") != entry.source:
                    versions[entry.stored_as] += 1
        except KeyquorumError as error:
            damaged[name.path] = error
            continue
        if entry is not None:
            locked[entry.name.casefold()] = entry
    return _with_versions_apart(list(locked.values()), versions), damaged


def _with_versions_apart(locked: list[Locked], versions: Counter[str]) -> list[Locked]:
    """Only the ledger knows which version is the newest. So none of several gets the bare name."""
    return [
        replace(entry, name=f"{entry.name}.{entry.source[:16]}") if versions[entry.name] > 1 else entry
        for entry in locked
    ]


def _newest_records(store: Path) -> list[list[RecordName]]:
    """The records of each job and data set. Both levels have the coordinator's order, with the latest first."""
    paths = (path.relative_to(store).as_posix() for path in store.glob(f"{PREFIX}/*/*"))
    names = sorted(filter(None, map(RecordName.of, paths)), reverse=True)
    if not names:
        raise UnavailableError(
            Reason.NOT_FOUND,
            f"{store} has no records",
            expected=f"a copy of the store with {_ARTIFACTS}/{PREFIX}, which coordinators write from release 0.4 on",
        )
    by_subject = defaultdict[tuple[str, str], list[RecordName]](list)
    for name in names:
        if name.kind in ("job", "data-set"):
            by_subject[name.kind, name.id].append(name)
    return list(by_subject.values())


def _most_advanced(store: Path, newest: RecordName, earlier: Sequence[RecordName]) -> StoreRecord:
    """The newest record, unless an earlier one has a result or a rewrap that it lacks.

    That happens in two copies of the store that were joined, and that no coordinator has merged yet."""
    record = _read_record(store, newest)
    for name in earlier if record.tables else ():
        with suppress(KeyquorumError):  # a damaged earlier record must not hide the newest one
            other = _read_record(store, name)
            if _is_ahead(name.kind, other, record):
                record = other
    return record


def _is_ahead(kind: str, earlier: StoreRecord, later: StoreRecord) -> bool:
    old, new = (_rows(record, "jobs" if kind == "job" else "data_sets")[0] for record in (earlier, later))
    if kind == "job":
        return bool(old.get("statement")) and not new.get("statement")
    # A data set that was removed can be pushed again with an earlier header.
    is_same_push = old.get("created_at") == new.get("created_at")
    return is_same_push and bool(old.get("complete")) and _column(old, "epoch", int) > _column(new, "epoch", int)


def _read_record(store: Path, name: RecordName) -> StoreRecord:
    return StoreRecord.parse(read_bytes(store / name.path, "a record", MAX_RECORD))


def _data_set(store: Path, record: StoreRecord, owner: str, taken: Container[str]) -> Locked | None:
    if not record.tables:
        return None
    row = _rows(record, "data_sets")[0]
    header = DataSetHeader.open(_column(row, "header", bytes))
    about = header.description
    if about.owner != owner or not row.get("complete"):
        return None
    item = SealedKey(header)
    name = f"data/{about.name}"
    # A data set that has lost its name to another one is listed under its digest, in a later record than that one's.
    if name.casefold() in taken or row.get("name") == header.digest:
        name += f".{header.digest[:16]}"

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        key = keys.unsealed(item)
        body = _Joined(_blocks(store, header))
        with closing(plain_blocks(key, body, about)) as blocks:
            if about.layout == "folder":
                write_folder(PlainPieces(blocks), out, plaintext_size(about.body_size))
            else:
                with place(out.parent, out.name, executable=False) as file:
                    file.writelines(blocks)
        return remarks_on(header)

    return Locked(name, (item,), open_, source=header.digest, stored_as=f"data/{about.name}")


def _blocks(store: Path, header: DataSetHeader) -> list[Path]:
    """The files of a data set's body. The store can have other versions of a block, from interrupted pushes."""
    about = header.description
    layout = BlockLayout(header.digest, about.body_size, about.block_hash)
    folder = store / layout.prefix
    listing = folder / str(layout.count) / about.body_sha256
    digests = read_bytes(listing, "the list of the data set's blocks", layout.size(layout.count))
    return [folder / str(index) / digests[32 * index : 32 * index + 32].hex() for index in range(layout.count)]


def _job(store: Path, job_id: str, record: StoreRecord, owner: LoadedKeys) -> Locked | None:
    if not record.tables:
        return None
    row = _rows(record, "jobs")[0]
    if row.get("owner") != owner.name or not row.get("statement"):
        return None
    envelope = _column(row, "manifest", bytes)
    job = open_job(envelope, _column(row, "opening", bytes), owner.identity.public, job_id)
    worker = EvidenceDocument.parse(_column(_rows(record, "releases")[0], "evidence", bytes)).signing_key
    statement = open_result(_column(row, "statement", bytes), PublicIdentity.from_bytes(worker), job_id)
    # Only an artifact under the job's key shows that the worker had that key.
    if "log" not in statement.artifacts or (is_held(statement) and "result" not in statement.artifacts):
        raise RefusedError(Reason.ARTIFACT, "the worker's statement lacks an artifact")
    parts = {kind: _parts(store, job_id, kind, record) for kind in statement.artifacts}
    sealed_key = job.manifest.options.sealed_key
    item = SealedKey.parse(sealed_key) if sealed_key else JobKey.parse(peek_request(envelope).payload)
    reviews = (row for row in record.tables.get("held_results", ()) if row.get("reader") == owner.name)
    decisions = [_column(row, "decision", bytes) for row in reviews if row.get("decision")]

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        key = _key_of(job, item, keys)

        def save(kind: str, purpose: str) -> None:
            bound = binding(job_id, kind, worker)
            with DecryptingReader(key.purpose_key(purpose), _Joined(parts[kind]), bound) as reader:
                _save(kind, reader, out, job.manifest.resources.output_mib << 20)

        outcome = statement.outcome
        out.mkdir(mode=0o700)
        save("log", "telemetry")  # as in `job result`, a file of the same name replaces it
        if is_held(statement):
            outcome = _save_held(parts["result"], out, job, statement, worker, decisions, owner)
        elif "result" in parts:
            save("result", "result")
        remarks = remarks_on(item.header) if isinstance(item, SealedKey) else []
        return remarks if outcome == "completed" else [*remarks, f"the job ended as {outcome}"]

    return Locked(f"jobs/{job_id}", (item,), open_, source=job_id)


def _save_held(
    parts: Sequence[Path],
    folder: Path,
    job: OpenedJob,
    statement: ResultStatement,
    worker: bytes,
    decisions: Sequence[bytes],
    owner: LoadedKeys,
) -> str:
    """Returns the job's real outcome. Raises ``APPROVAL`` unless the data's owners had approved the result."""
    # Anyone can encrypt a held result, so only the signed digest shows whose it is.
    digest = hashlib.sha256()
    for part in parts:
        digest.update(_read_object(part))
    if digest.hexdigest() != statement.artifacts["result"].sha256:
        raise RefusedError(Reason.DIGEST, "the held result is not the one that its worker has signed")
    file = cast(BinaryIO, _Joined(parts))
    real, files, log = read_held(file, read_start(file), decisions, owner, job.manifest, statement, worker=worker)
    with closing(files):
        with place(folder, "job.log", executable=False) as out:
            out.write(log)
        for name in files:
            with place(folder, name, executable=False) as out:
                files.copy(name, out)
    return real.outcome


def _key_of(job: OpenedJob, item: JobKey | SealedKey, keys: Keys) -> DerivedKey:
    if isinstance(item, SealedKey):
        return job.binding.key_from(keys.unsealed(item))
    possible = job.opening.candidates
    checks = [job.opening.key_check_bytes, *(bytes.fromhex(candidate.key_check) for candidate in possible)]
    combined = keys.derived(item, checks)
    return (candidates.job_key(combined, possible) if possible else combined).key


def _parts(store: Path, job_id: str, kind: str, record: StoreRecord) -> list[Path]:
    """The files of an artifact, in order."""
    generation = _column(_rows(record, "artifacts", kind)[0], "generation", str)
    if not generation.isalnum():
        raise _damaged("a generation is no name of a folder")
    numbers = sorted(_column(row, "number", int) for row in _rows(record, "artifact_parts", kind))
    return [store / "jobs" / job_id / kind / generation / f"{number:08d}" for number in numbers]


def _save(kind: str, reader: DecryptingReader, folder: Path, most_bytes: int) -> None:
    files: Iterable[tuple[str, bool, io.RawIOBase]] = [("job.log", False, reader)]
    if kind == "result":
        limits = BundleLimits(max_files=100_000, max_file_bytes=most_bytes, max_total_bytes=most_bytes)
        files = ((file.name, file.executable, file.reader) for file in read_bundle(reader, limits))
    for name, executable, content in files:
        with place(folder, name, executable=executable) as out:
            while piece := content.read(_PIECE):
                out.write(piece)


def _rows(record: StoreRecord, table: str, kind: str | None = None) -> list[Row]:
    rows = [row for row in record.tables.get(table, ()) if kind is None or row.get("kind") == kind]
    if not rows:
        raise _damaged(f"it has no {table}" + (f" for the {kind}" if kind else ""))
    return rows


def _column[Value](row: Row, name: str, kind: type[Value]) -> Value:
    value = row.get(name)
    if not isinstance(value, kind):
        raise _damaged(f"it has no {name}")
    return value


def _damaged(why: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"the record is damaged: {why}")


def _read_object(path: Path) -> bytes:
    return read_bytes(path, "an object of the store", _MAX_OBJECT)


class _Joined(io.RawIOBase):
    """Reads several objects of the store as one. Raises ``NOT_FOUND`` for one that the copy lacks."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._paths = iter(paths)
        self._present = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview, /) -> int:  # type: ignore[override]
        while not (count := self._present.readinto(buffer)) and len(buffer):
            path = next(self._paths, None)
            if path is None:
                break
            self._present = io.BytesIO(_read_object(path))
        return count
