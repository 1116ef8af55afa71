"""Replaces the tokens in a table with their original values."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pyarrow as pa

from keyquorum.addons.prepare.input_settings import InputSettings
from keyquorum.addons.prepare.reading.sources import Input
from keyquorum.addons.prepare.reading.table import ColumnRequest
from keyquorum.addons.prepare.transforms import plain
from keyquorum.addons.prepare.writing import format_of, writing
from keyquorum.cluster.files.outputs import outputs
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum_core.errors import Reason, RefusedError

_UNCHANGED = InputSettings(normal_form="none", blank_rows="keep", last_row="data")


def replace_tokens(
    source: Path,
    output: Path,
    columns: tuple[str, ...],
    table: Mapping[str, str],
    progress: ProgressCallback,
    *,
    allow_formulas: bool = False,
) -> int:
    """Does the work of :func:`keyquorum.prepare.detokenize`. Integers are restored as text."""
    if not columns:
        raise RefusedError(Reason.MALFORMED, "no column to detokenize is named", expected="at least one column")

    def restored(batch: Any) -> Any:
        arrays = [
            _values(column, name, table) if name in columns else column
            for name, column in zip(batch.schema.names, batch.columns, strict=True)
        ]
        return pa.record_batch(arrays, names=batch.schema.names)

    kind = format_of(output)
    row_bytes = 4 * len(columns) * max(map(len, table.values()), default=0)
    rows = 0
    given = Input([source], ColumnRequest(frozenset(columns), settings=_UNCHANGED))
    with outputs() as made:
        with writing(made.create(output), kind, restored(given.empty()).schema, allow_formulas=allow_formulas) as sink:
            for batch in given.batches(row_bytes):
                sink.write_batch(restored(batch))
                rows += batch.num_rows
                progress(Progress(Stage.PREPARE, rows, given.rows))
        made.publish()
    return rows


def _values(column: Any, name: str, table: Mapping[str, str]) -> Any:
    encoded = plain(column).cast(pa.string()).dictionary_encode()
    tokens = [each.strip() for each in encoded.dictionary.to_pylist()]
    unknown = [token for token in tokens if token not in table]
    if unknown:
        raise RefusedError(
            Reason.NOT_FOUND,
            f"column {name!a} has tokens that are not in the mapping",
            expected="tokens from the run that made the mapping",
            actual=f"{len(unknown)} other tokens in one batch",
        )
    return pa.array([table[token] for token in tokens], pa.string()).take(encoded.indices)
