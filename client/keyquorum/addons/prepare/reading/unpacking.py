"""Limits the unpacked size of a table. A compressed file of a few kilobytes can contain terabytes of repeated values.

Sizes are computed from dictionaries, before their values are repeated in memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from keyquorum_core.errors import MalformedError, Reason

BATCH_ROWS: Final = 1 << 16
AT_ONCE: Final = 64 << 20
"""How many bytes a batch may have, if it has more than one row."""
ALWAYS: Final = 1 << 30
TIMES: Final = 1000


def _lengths(values: Any) -> Any:
    """The size of each value, in bytes. It is 0 for nested types, which no transform unpacks."""
    kind = values.type
    if pa.types.is_string(kind) or pa.types.is_large_string(kind) or pa.types.is_binary(kind):
        return pc.cast(pc.fill_null(pc.binary_length(values), 0), pa.int64())
    return pa.array([0 if pa.types.is_nested(kind) else values.nbytes // max(1, len(values))] * len(values), pa.int64())


def _widest(batch: Any) -> int:
    """Returns an upper bound for the bytes that one row of the batch gets from dictionaries."""
    repeated = (column.dictionary for column in batch.columns if pa.types.is_dictionary(column.type))
    return sum(pc.max(_lengths(values)).as_py() or 0 for values in repeated)


def is_repetitive(batch: Any) -> bool:
    """Whether the values in the batch's dictionaries are so long that a full batch could exceed the limit."""
    return BATCH_ROWS * _widest(batch) > AT_ONCE


def _size(column: Any) -> int:
    if not pa.types.is_dictionary(column.type):
        return int(column.nbytes)
    return int(pc.sum(pc.take(_lengths(column.dictionary), column.indices)).as_py() or 0)


class UnpackingLimit:
    """How many bytes a file may still unpack to: 1000 times its size, and 1 GiB in any case."""

    def __init__(self, file_size: int) -> None:
        self._most = max(ALWAYS, TIMES * file_size)
        self._used = 0

    def use(self, size: int) -> None:
        """Raises :class:`MalformedError` (``TOO_LARGE``) if the file unpacks to more than it may."""
        self._used += size
        if self._used > self._most:
            raise MalformedError(
                Reason.TOO_LARGE,
                "the input unpacks to too much data",
                expected=f"at most {self._most} bytes: {TIMES} times the file's size, or {ALWAYS}",
                actual=f"at least {self._used} bytes",
                next_step="If the data is genuine, save it as CSV, or split it into several files.",
            )

    def use_batch(self, batch: Any) -> None:
        """Like :meth:`use`, for a batch whose dictionaries are not unpacked yet."""
        self.use(sum(map(_size, batch.columns)))


def parts(batch: Any, row_bytes: int) -> Iterator[Any]:
    """Splits a batch, so that each part stays within the limits if a row takes ``row_bytes`` and its dictionaries."""
    rows = max(1, min(BATCH_ROWS, AT_ONCE // max(1, row_bytes + _widest(batch))))
    for start in range(0, batch.num_rows, rows):
        yield batch.slice(start, rows)
