"""Finds the input's files, and reads them as one table. Only one file is open at a time. Errors name the file."""

from __future__ import annotations

import hashlib
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path
from threading import Event
from typing import Any, Final
from urllib.parse import unquote

import pyarrow as pa

from keyquorum.addons.prepare.reading.columnar import open_arrow, open_parquet
from keyquorum.addons.prepare.reading.delimited import open_csv
from keyquorum.addons.prepare.reading.json_lines import open_json_lines
from keyquorum.addons.prepare.reading.table import ColumnRequest, Table, batch_of, refusal
from keyquorum.addons.prepare.reading.unpacking import UnpackingLimit, parts
from keyquorum.addons.prepare.reading.values import CellReader
from keyquorum.addons.prepare.reading.workbook import open_workbook
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError, UnavailableError

MAX_FILES: Final = 1024  # as many as a provenance statement can name
_READERS: Final = {
    ".parquet": open_parquet,
    **dict.fromkeys((".arrow", ".feather"), open_arrow),
    **dict.fromkeys((".csv", ".tsv", ".txt"), open_csv),
    **dict.fromkeys((".xlsx", ".xlsm"), open_workbook),
    **dict.fromkeys((".jsonl", ".ndjson"), open_json_lines),
}
_NULL_PARTITION: Final = "__HIVE_DEFAULT_PARTITION__"


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    try:
        yield
    except KeyquorumError as error:
        raise type(error)(
            error.reason,
            f"{path}: {error.message}",
            expected=error.expected,
            actual=error.actual,
            next_step=error.next_step,
            details=error.details,
        ) from None
    except MemoryError:
        raise MalformedError(Reason.TOO_LARGE, f"{path} does not fit into memory", expected="smaller values") from None
    except (pa.ArrowException, OSError, UnicodeError) as error:
        if isinstance(error, OSError) and error.errno:
            raise UnavailableError(
                Reason.NOT_FOUND, f"{path} cannot be read", expected="a table", actual=error.strerror
            ) from None
        raise MalformedError(
            Reason.MALFORMED, f"{path} cannot be read", expected="a table", actual=str(error)[:200]
        ) from None


class _File:
    """One file. ``partition`` has the columns that its folders give, such as ``year=2026``."""

    def __init__(self, path: Path, partition: Mapping[str, str]) -> None:
        self.path, self.partition = path, partition
        self.rows = 0
        with _naming(path):
            self.first_stamp = self.stamp()
        if path.suffix.lower() not in _READERS or not path.is_file():
            raise MalformedError(
                Reason.UNSUPPORTED, f"{path} has an unknown format", expected=", ".join(_READERS), actual=path.suffix
            )

    def stamp(self) -> tuple[int, ...]:
        found = self.path.stat()
        return found.st_size, found.st_ino, found.st_mtime_ns, found.st_ctime_ns

    @contextmanager
    def open(self, request: ColumnRequest) -> Iterator[Table]:
        with _naming(self.path):
            if not self.first_stamp[0]:
                raise refusal("the file is empty", "Export it again.")
            given = {request.name(name): value for name, value in self.partition.items()}
            with _READERS[self.path.suffix.lower()](self.path, replace(request, elsewhere=tuple(given))) as table:
                constants = {
                    name: CellReader(name, request.types.get(name, "string"), request.settings, point=True)(
                        pa.array([value]), [1]
                    )[0]
                    for name, value in given.items()
                    if name not in table.schema.names and (request.read is None or name in request.read)
                }

                def completed(batch: Any) -> Any:
                    for name, value in constants.items():
                        batch = batch.append_column(name, pa.repeat(value, batch.num_rows))
                    return batch

                schema = pa.schema([*table.schema, *(pa.field(name, each.type) for name, each in constants.items())])
                yield Table(schema, map(completed, table.batches), table.rows)


def _files(path: Path, partition: Mapping[str, str]) -> Iterator[_File]:
    with _naming(path):
        inside = {each: each.is_dir() for each in sorted(path.iterdir())} if path.is_dir() else None
    if inside is None:
        yield _File(path, partition)
        return
    for each, is_folder in inside.items():
        name, equals, value = map(unquote, each.name.partition("="))
        if each.name in ("_delta_log", ".hoodie"):
            raise refusal(f"{path} is a versioned table, whose files contain deleted rows", "Export it as Parquet.")
        if is_folder and equals and not name.startswith("."):
            yield from _files(each, {**partition, name: "" if value == _NULL_PARTITION else value})
        elif not name.startswith((".", "_", "~$")) and name.lower() not in ("thumbs.db", "desktop.ini"):
            yield from _files(each, partition)


def _joined(first: Any, second: Any) -> Any:
    """A schema for the values of both. Programs choose the width of a type for each file separately."""
    if first == second:
        return first
    if set(first.names) != set(second.names):
        raise refusal("the file has other columns than the files before it", "Give it separately.")
    decoded = [
        pa.schema([each.with_type(each.type.value_type) if pa.types.is_dictionary(each.type) else each for each in one])
        for one in (first, second)
    ]
    try:
        return pa.unify_schemas(decoded, promote_options="permissive")
    except pa.ArrowException as error:
        raise refusal(
            f"a column has another type in the files before it ({str(error)[:200]})",
            "Declare the type in [types], or export all files in the same way.",
        ) from None


class Input:
    """The table in some files and folders. ``rows`` is 0 if their number is not known yet.

    The constructor reads only headers. It and all methods raise :class:`KeyquorumError`.
    """

    def __init__(self, paths: Sequence[Path], request: ColumnRequest) -> None:
        self._request = request
        self._files: list[_File] = []
        for path in paths:
            if not (found := list(islice(_files(path, {}), MAX_FILES + 1))):
                raise UnavailableError(Reason.NOT_FOUND, f"{path} contains no table")
            if len({_READERS[each.path.suffix.lower()] for each in found}) > 1:
                raise refusal(f"{path} contains several formats, maybe of the same table", "Name the files to read.")
            self._files += found
        if not 0 < len(self._files) <= MAX_FILES:
            raise MalformedError(Reason.TOO_LARGE, "wrong number of input files", expected=f"1…{MAX_FILES}")
        self.schema: Any = None
        for file in self._files:
            with file.open(request) as table:
                self.schema = table.schema if self.schema is None else _joined(self.schema, table.schema)
                file.rows = table.rows
        counts = [file.rows for file in self._files]
        self.rows = sum(counts) if all(counts) else 0

    def empty(self) -> Any:
        """A batch without rows."""
        return batch_of({each.name: pa.array([], each.type) for each in self.schema}, 0)

    def batches(self, row_bytes: int = 0) -> Generator[Any]:
        """Reads the rows in batches, which are smaller if the caller needs many ``row_bytes`` for each row."""
        allowance = UnpackingLimit(sum(file.first_stamp[0] for file in self._files))
        for file in self._files:
            file.rows = 0
            with file.open(self._request) as table:
                for batch in table.batches:
                    allowance.use_batch(batch)
                    file.rows += batch.num_rows
                    for part in parts(batch, row_bytes):
                        columns = {each.name: part.column(each.name).cast(each.type) for each in self.schema}
                        yield batch_of(columns, part.num_rows)

    def digests(self, stop: Event) -> list[str]:
        """The SHA-256 of each file. Another thread can call this while the rows are read, and be told to ``stop``."""
        found = []
        for each in self._files:
            digest = hashlib.sha256()
            with _naming(each.path), each.path.open("rb") as file:
                while not stop.is_set() and (piece := file.read(1 << 20)):
                    digest.update(piece)
            found.append(digest.hexdigest())
        return found

    def confirm(self, digests: Sequence[str]) -> tuple[str, ...]:
        """After the last row, checks that no file has changed or was read twice. Returns the distinct digests."""
        seen: dict[object, _File] = {}
        for file, digest in zip(self._files, digests, strict=True):
            with _naming(file.path):
                if file.stamp() != file.first_stamp:
                    raise StateError(
                        Reason.DIGEST,
                        "the file changed while it was read",
                        next_step="Run the pipeline again when no program writes to the file.",
                    )
                first = seen.setdefault((digest, *file.partition.items()), file)
                if file.rows and first is not file:
                    raise refusal(f"the file equals {first.path}, so its rows would count twice", "Give only one.")
        return tuple(sorted(set(digests)))
