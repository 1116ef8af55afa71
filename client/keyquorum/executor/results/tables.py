"""Rebuilds the values of pandas, PyArrow and Polars. Each function checks its untrusted parts.

A data frame of pandas arrives column by column, so neither side needs PyArrow for it.
"""

from __future__ import annotations

import datetime
import importlib
import io
import zoneinfo
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from keyquorum.executor.results.libraries import checked_array, exactly, zone

_SAFE_PYARROW: Final = 15
"""Earlier versions unpickle the extension types in a stream (CVE-2023-47248)."""


def _pandas() -> Any:
    return importlib.import_module("pandas")


def _column(values: Any) -> Any:
    is_of_pandas = issubclass(type(values), _pandas().api.extensions.ExtensionArray)
    column = values if is_of_pandas else checked_array(values)
    if column.ndim != 1:
        raise ValueError("a column has several dimensions")
    return column


def _labels(index: Any) -> Any:
    if not issubclass(type(index), _pandas().Index):
        raise TypeError("this is no index")
    return index


def _series(values: object, index: object, name: object = None, attributes: object = None) -> Any:
    column = _column(values)
    # Without the data type, pandas would guess another one for a column of objects.
    series = _pandas().Series(column, index=_labels(index), name=name, dtype=column.dtype, copy=False)
    if attributes:
        series.attrs = exactly(dict, attributes)
    return series


def _data_frame(columns: object, index: object, labels: object, attributes: object) -> Any:
    pandas = _pandas()
    rows = pandas.RangeIndex(len(_labels(index)))
    numbered = {number: _series(values, rows) for number, values in enumerate(exactly(list, columns))}
    frame = pandas.DataFrame(numbered, index=rows, copy=False)
    frame.index, frame.columns = index, _labels(labels)
    frame.attrs = exactly(dict, attributes)
    return frame


def _index(values: object, name: object, frequency: object) -> Any:
    column = _column(values)
    index = _pandas().Index(column, dtype=column.dtype, name=name, copy=False, tupleize_cols=False)
    if frequency is not None:
        with suppress(ValueError):  # a frequency with its own holidays has no name, and the values are complete
            index = type(index)(index, freq=exactly(str, frequency))
    return index


def _multi_index(levels: object, codes: object, names: object) -> Any:
    numbers = [checked_array(code, "i") for code in exactly(list, codes)]
    labels = list(map(_labels, exactly(list, levels)))
    return _pandas().MultiIndex(labels, numbers, names=exactly(list, names), verify_integrity=True)


def _strings(values: object, has_pandas_na: object) -> Any:
    pandas = _pandas()
    dtype: Any = pandas.StringDtype()
    if not exactly(bool, has_pandas_na):
        try:
            dtype = pandas.StringDtype(na_value=float("nan"))
        except TypeError:  # before 2.3, pandas keeps such strings as objects
            return importlib.import_module("numpy").array(exactly(list, values), object)
    return pandas.array(exactly(list, values), dtype=dtype)


def _nullable(values: object, mask: object) -> Any:
    arrays, data = _pandas().arrays, checked_array(values, "iufb")
    kind = {"f": arrays.FloatingArray, "b": arrays.BooleanArray}.get(data.dtype.kind, arrays.IntegerArray)
    return kind(data, checked_array(mask, "b"))


def _zone(given: object) -> Any:
    """pandas would take some strings as the paths of files."""
    return given if type(given) in (datetime.timezone, zoneinfo.ZoneInfo) else zone(given)


def _zoned_times(utc: object, given_zone: object) -> Any:
    return _pandas().DatetimeIndex(checked_array(utc, "M")).tz_localize("UTC").tz_convert(_zone(given_zone)).array


def _timestamp(utc: object, given_zone: object) -> Any:
    stamp = _pandas().Timestamp(exactly(importlib.import_module("numpy").datetime64, utc))
    return stamp if given_zone is None else stamp.tz_localize("UTC").tz_convert(_zone(given_zone))


def _period_type(name: object) -> Any:
    return _pandas().PeriodDtype(exactly(str, name))


def _arrow_table(content: object) -> Any:
    pyarrow = importlib.import_module("pyarrow")
    if int(pyarrow.__version__.partition(".")[0]) < _SAFE_PYARROW:
        raise ImportError(f"a table from a job needs pyarrow {_SAFE_PYARROW} or newer")
    table = importlib.import_module("pyarrow.ipc").open_stream(exactly(bytes, content)).read_all()
    table.validate(full=True)
    return table


def _arrow_column(table: object) -> Any:
    return _pandas().arrays.ArrowExtensionArray(exactly(importlib.import_module("pyarrow").Table, table).column(0))


def _polars_frame(content: object) -> Any:
    polars = importlib.import_module("polars")
    try:
        return polars.read_ipc_stream(io.BytesIO(exactly(bytes, content)))
    except polars.exceptions.PanicException:  # it is no Exception
        raise ValueError("the stream is damaged") from None


FORMS: Final[dict[str, Callable[..., object]]] = {
    "data frame": _data_frame,
    "series": _series,
    "index": _index,
    "range index": lambda start, stop, step, name: _pandas().RangeIndex(range(start, stop, step), name=name),
    "multi-index": _multi_index,
    "categories": lambda codes, categories, ordered: _pandas().Categorical.from_codes(
        checked_array(codes, "i"), _labels(categories), exactly(bool, ordered)
    ),
    "strings": _strings,
    "nullable": _nullable,
    "zoned times": _zoned_times,
    "periods": lambda ordinals, name: _pandas().arrays.PeriodArray(checked_array(ordinals, "i"), _period_type(name)),
    "intervals": lambda left, right, closed: _pandas().arrays.IntervalArray.from_arrays(
        _labels(left), _labels(right), exactly(str, closed)
    ),
    "missing": lambda is_time: _pandas().NaT if exactly(bool, is_time) else _pandas().NA,
    "timestamp": _timestamp,
    "timedelta": lambda value: _pandas().Timedelta(exactly(importlib.import_module("numpy").timedelta64, value)),
    "period": lambda ordinal, name: _pandas().Period(ordinal=exactly(int, ordinal), freq=_period_type(name).freq),
    "interval": lambda left, right, closed: _pandas().Interval(left, right, exactly(str, closed)),
    "arrow table": _arrow_table,
    "arrow column": _arrow_column,
    "polars frame": _polars_frame,
    "polars series": lambda frame: exactly(importlib.import_module("polars").DataFrame, frame).to_series(),
}
"""The function for each form. It gets the form's parts."""
