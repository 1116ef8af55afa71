"""Reads Parquet and Arrow IPC. Their columns have types, and columns that are not wanted are not read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.ipc as ipc
import pyarrow.parquet as pq

from keyquorum.addons.prepare.reading.table import ColumnRequest, Table, batch_of
from keyquorum.addons.prepare.reading.unpacking import BATCH_ROWS, is_repetitive

_ARROW_FILE: Final = b"ARROW1\0\0"


def _table(schema: Any, chosen: Mapping[str, str], batches: Iterator[Any], rows: int = 0) -> Table:
    return Table(
        pa.schema([(name, schema.field(found).type) for name, found in chosen.items()]),
        (batch_of({name: each.column(found) for name, found in chosen.items()}, each.num_rows) for each in batches),
        rows,
    )


@contextmanager
def open_parquet(path: Path, request: ColumnRequest) -> Iterator[Table]:
    with pa.OSFile(str(path)) as file:
        # With pre_buffer, everything that was read so far would stay in memory.
        source = pq.ParquetFile(file, pre_buffer=False)
        schema = source.schema_arrow
        chosen = request.choose(schema.names)
        texts = [name for name in chosen.values() if schema.field(name).type in (pa.string(), pa.binary())]
        folded = pq.ParquetFile(file, metadata=source.metadata, pre_buffer=False, read_dictionary=texts)

        def batches() -> Iterator[Any]:
            for group in range(source.num_row_groups):
                # The first row brings the dictionaries of the group. If they have long values, which rows can repeat,
                # the columns stay dictionaries until their size is known.
                first = next(folded.iter_batches(1, row_groups=[group], columns=texts), None) if texts else None
                reader = folded if first is not None and is_repetitive(first) else source
                yield from reader.iter_batches(BATCH_ROWS, row_groups=[group], columns=list(chosen.values()))

        yield _table(schema, chosen, batches(), source.metadata.num_rows)


@contextmanager
def open_arrow(path: Path, request: ColumnRequest) -> Iterator[Table]:
    with pa.OSFile(str(path)) as file:
        # A file is a stream with a magic number before it and an index after it.
        start = len(_ARROW_FILE) if file.read(len(_ARROW_FILE)) == _ARROW_FILE else 0
        file.seek(start)
        schema = ipc.open_stream(file).schema
        chosen = request.choose(schema.names)
        file.seek(start)
        options = ipc.IpcReadOptions(included_fields=sorted(map(schema.get_field_index, chosen.values())))
        yield _table(schema, chosen, iter(ipc.open_stream(file, options=options)))
