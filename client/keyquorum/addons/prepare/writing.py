"""Writes tables from Arrow record batches. The file's suffix selects Parquet, Arrow IPC or CSV."""

from __future__ import annotations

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
_FORMULA: Final = r"^\s*[-+=@－＋＝＠]|[;\t\r\n]\s*="
"""What a spreadsheet would evaluate. One that expects another separator begins a cell within the quotation marks."""
_NO_FORMULA: Final = r"^ *(-+|[-+@]|[-+][\d .,]+([eE][-+]?\d+)?%?) *$"
"""A signed number, or a sign alone."""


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

    Cells are never escaped, because that would change the data that a job reads. Formulas are refused instead.
    """

    def __init__(self, file: BinaryIO, schema: Any, *, allow_formulas: bool) -> None:
        self._allow_formulas = allow_formulas
        if not allow_formulas:
            refuse_formulas(pa.array(schema.names, pa.string()), "the header")
        fields = [
            pa.field(each.name, each.type.value_type if pa.types.is_dictionary(each.type) else each.type)
            for each in schema
        ]
        self._schema = pa.schema(fields)
        self._writer = pacsv.CSVWriter(file, self._schema)

    def write_batch(self, batch: Any) -> None:
        arrays = [column.cast(field.type) for column, field in zip(batch.columns, self._schema, strict=True)]
        if not self._allow_formulas:
            for name, array in zip(self._schema.names, arrays, strict=True):
                refuse_formulas(array, f"column {name[:64]!a}")
        self._writer.write_batch(pa.record_batch(arrays, schema=self._schema))

    def close(self) -> None:
        self._writer.close()


def refuse_formulas(cells: Any, where: str) -> None:
    """Raises :class:`RefusedError` if a spreadsheet would run one of these cells of a CSV file."""
    if pa.types.is_primitive(cells.type) or pa.types.is_decimal(cells.type):
        return
    texts = cells.cast(pa.large_string())  # as the CSV writer does, also for bytes
    suspects = texts.filter(pc.match_substring_regex(texts, _FORMULA))
    if len(suspects) and not pc.all(pc.match_substring_regex(suspects, _NO_FORMULA)).as_py():
        raise RefusedError(
            Reason.MALFORMED,
            f"{where} has a cell that a spreadsheet would run as a formula",
            expected="no text that begins with =, +, - or @ in a CSV file",
            next_step="Write a .parquet file. If no one will open the CSV file in a spreadsheet, set"
            " `allow_formulas = true` in the pipeline, or give `prepare detokenize` --allow-formulas.",
        )


@contextmanager
def writing(file: BinaryIO, kind: str, schema: Any, *, allow_formulas: bool = False) -> Iterator[BatchSink]:
    """Opens a sink for batches with this schema. The file is complete if the block ends without an error."""
    try:
        writer: Any
        if kind == "parquet":
            writer = pq.ParquetWriter(file, schema, compression="snappy")
        elif kind == "arrow":
            writer = ipc.new_file(file, schema)
        else:
            writer = _PlainCsv(file, schema, allow_formulas=allow_formulas)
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
