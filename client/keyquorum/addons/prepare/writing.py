"""Writes tables from Arrow record batches. The file's suffix selects Parquet, Arrow IPC or CSV."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv as pacsv
import pyarrow.ipc as ipc
import pyarrow.parquet as pq

from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError

FORMATS: Final = {".parquet": "parquet", ".arrow": "arrow", ".feather": "arrow", ".csv": "csv"}
_FORMULA: Final = r"^\s*(=|[-+@].*[^\d\s.,eE+-])"
"""What a spreadsheet would evaluate. A signed number is harmless."""
_LOG: Final = logging.getLogger("keyquorum")


def format_of(path: Path) -> str:
    """Returns the format for a file's suffix. Raises :class:`MalformedError` (``UNSUPPORTED``) for an unknown one."""
    found = FORMATS.get(path.suffix.lower())
    if found is None:
        raise MalformedError(
            Reason.UNSUPPORTED, f"{path.name} has an unknown format", expected=", ".join(FORMATS), actual=path.suffix
        )
    return found


class BatchSink(Protocol):
    """A writer of batches."""

    def write_batch(self, batch: Any) -> None: ...


class _PlainCsv:
    """Writes CSV. It decodes dictionary columns, which PyArrow's CSV writer does not support.

    Cells are never escaped, because that would change the data that a job reads. Formulas cause a warning instead.
    """

    def __init__(self, file: BinaryIO, schema: Any) -> None:
        fields = [
            pa.field(each.name, each.type.value_type if pa.types.is_dictionary(each.type) else each.type)
            for each in schema
        ]
        self._schema = pa.schema(fields)
        self._writer = pacsv.CSVWriter(file, self._schema)
        self._with_formulas = {name for name in schema.names if _has_formula(pa.array([name]))}

    def write_batch(self, batch: Any) -> None:
        arrays = [column.cast(field.type) for column, field in zip(batch.columns, self._schema, strict=True)]
        for name, array in zip(self._schema.names, arrays, strict=True):
            if name not in self._with_formulas and _has_formula(array):
                self._with_formulas.add(name)
        self._writer.write_batch(pa.record_batch(arrays, schema=self._schema))

    def close(self) -> None:
        self._writer.close()
        if self._with_formulas:
            _LOG.warning(
                "warning: a spreadsheet would run cells of these columns as formulas: %s. Import the CSV file as text"
                " instead of opening it.",
                ", ".join(map(ascii, sorted(self._with_formulas))),
            )


def _has_formula(column: Any) -> bool:
    if not (pa.types.is_string(column.type) or pa.types.is_large_string(column.type)):
        return False
    return bool(pc.any(pc.match_substring_regex(column, f"(?s){_FORMULA}")).as_py())


@contextmanager
def writing(file: BinaryIO, kind: str, schema: Any) -> Iterator[BatchSink]:
    """Opens a sink for batches with this schema. The file is complete if the block ends without an error."""
    try:
        writer: Any
        if kind == "parquet":
            writer = pq.ParquetWriter(file, schema, compression="snappy")
        elif kind == "arrow":
            writer = ipc.new_file(file, schema)
        else:
            writer = _PlainCsv(file, schema)
        try:
            yield writer
        finally:
            writer.close()
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, "the output cannot be written", actual=str(error)[:120]) from None
    except pa.ArrowInvalid as error:
        raise RefusedError(
            Reason.MALFORMED, "the output cannot be written in this format", actual=str(error)[:120]
        ) from None
