"""Rebuilds the values of pandas, PyArrow and Polars. Each function checks its untrusted parts.

A data frame of pandas arrives column by column, so neither side needs PyArrow for it.
"""

from __future__ import annotations

import datetime
import functools
import io
import re
import zoneinfo
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

from keyquorum.executor.results.arrays import checked_array, checked_indices, numpy
from keyquorum.executor.results.arrow_stream import unpacked_bytes
from keyquorum.executor.results.classes import POINTER_PROTOCOLS
from keyquorum.executor.results.limits import POINTER_BYTES, exactly, list_of, needs_pickle, one_of
from keyquorum.executor.writer import SCALARS

_SAFE_PYARROW: Final = 15
"""Earlier versions unpickle the extension types in a stream (CVE-2023-47248)."""
_NULLABLE_TYPE: Final = re.compile(r"U?Int(?:8|16|32|64)|Float(?:32|64)|boolean")


@functools.cache
def _pandas() -> Any:
    return import_module("pandas")


def _column(values: Any) -> Any:
    is_of_pandas = issubclass(type(values), _pandas().api.extensions.ExtensionArray)
    return values if is_of_pandas else checked_array(values, dimensions=1)


def _labels(index: Any) -> Any:
    if not issubclass(type(index), _pandas().Index):
        raise TypeError("this is no index")
    return index


def _with_settings(table: Any, attributes: object, allows_duplicates: object) -> Any:
    table.attrs = exactly(dict, attributes)
    if not exactly(bool, allows_duplicates):
        table.flags.allows_duplicate_labels = False
    return table


def _series(values: object, index: object, name: object, attributes: object, allows_duplicates: object = True) -> Any:
    column = _column(values)
    # Without the data type, pandas would guess another one for a column of objects.
    series = _pandas().Series(column, index=_labels(index), name=name, dtype=column.dtype, copy=False)
    return _with_settings(series, attributes, allows_duplicates)


def _data_frame(columns: object, index: object, labels: object, attributes: object, duplicates: object = True) -> Any:
    rows = _pandas().RangeIndex(len(_labels(index)))
    numbered = {number: _series(values, rows, None, {}) for number, values in enumerate(exactly(list, columns))}
    frame = _pandas().DataFrame(numbered, index=rows, copy=False)
    frame.index, frame.columns = index, _labels(labels)
    return _with_settings(frame, attributes, duplicates)


def refuse_special_labels(table: Any) -> None:
    """pandas offers each label as an attribute. A series of numbers cannot describe memory that way."""
    if (table.ndim == 2 or table.dtype.kind == "O") and any(hasattr(table, name) for name in POINTER_PROTOCOLS):
        raise needs_pickle("a label that libraries take as the address of an array", "Rename it.")


def _index(values: object, name: object, frequency: object) -> Any:
    column = _column(values)
    index = _pandas().Index(column, dtype=column.dtype, name=name, copy=False, tupleize_cols=False)
    if frequency is None:
        return index
    kind = type(one_of((_pandas().DatetimeIndex, _pandas().TimedeltaIndex), index))
    if type(frequency) is not str:
        return kind(index, freq=_checked_offset(frequency))
    # Release 0.5 stored only the name, which says nothing about a custom calendar.
    with suppress(ValueError):
        return index if re.match(r"-?[0-9]*C", frequency) else kind(index, freq=frequency)
    return index


def _checked_offset(offset: object) -> object:
    if not issubclass(type(offset), _pandas().offsets.BaseOffset):
        raise TypeError("this is no frequency")
    return offset


def _offset(name: object, count: object, normalizes: object, settings: object) -> Any:
    pandas = _pandas()
    kind = vars(pandas.offsets)[exactly(str, name)]
    if not issubclass(kind, pandas.offsets.BaseOffset):
        raise TypeError("this is no frequency")
    times = datetime.date, datetime.datetime, datetime.time, datetime.timedelta, pandas.Timestamp, pandas.Timedelta
    for setting in exactly(dict, settings).values():
        parts = setting if type(setting) in (list, tuple) else [setting]
        others = [part for part in parts if not issubclass(type(part), numpy().generic)]
        list_of((*SCALARS, *times, numpy().busdaycalendar), others)
    return kind(exactly(int, count), exactly(bool, normalizes), **exactly(dict, settings))


def _multi_index(levels: object, codes: object, names: object, sorted_levels: object = None) -> Any:
    labels = list(map(_labels, exactly(list, levels)))
    pairs = zip(exactly(list, codes), labels, strict=True)
    numbers = [checked_indices(code, -1, len(level) - 1) for code, level in pairs]
    parts = labels, numbers, one_of((int, type(None)), sorted_levels), exactly(list, names)
    # This check also changes the codes of missing labels, so its index is not the job's.
    _pandas().MultiIndex(*parts, verify_integrity=True)
    return _pandas().MultiIndex(*parts, verify_integrity=False)


def _categories(codes: object, categories: object, ordered: object) -> Any:
    numbers = checked_indices(codes, -1, len(_labels(categories)) - 1)
    return _pandas().Categorical.from_codes(numbers, dtype=_category_type(categories, ordered))


def _category_type(categories: object, ordered: object) -> Any:
    labels = None if categories is None else _labels(categories)
    return _pandas().CategoricalDtype(labels, one_of((bool, numpy().bool_, type(None)), ordered))


def _string_type(has_pandas_na: object, storage: object = None) -> Any:
    settings = {} if exactly(bool, has_pandas_na) else {"na_value": float("nan")}
    try:
        return _pandas().StringDtype(one_of((str, type(None)), storage), **settings)
    except ImportError:  # without PyArrow, pandas keeps the same strings itself
        return _pandas().StringDtype("python", **settings)


def _strings(values: object, has_pandas_na: object, storage: object = None) -> Any:
    texts: list[object] = exactly(list, values)
    if not all(issubclass(kind, str | None) for kind in set(map(type, texts))):
        raise TypeError("a column of strings has another element")
    if has_pandas_na is False and tuple(map(int, _pandas().__version__.split(".")[:2])) < (2, 3):
        return numpy().array([float("nan") if text is None else text for text in texts], object)
    return _pandas().array(texts, dtype=_string_type(has_pandas_na, storage))


def _nullable(values: object, mask: object) -> Any:
    arrays, data = _pandas().arrays, checked_array(values, "iufb", 1)
    kind = {"f": arrays.FloatingArray, "b": arrays.BooleanArray}.get(data.dtype.kind, arrays.IntegerArray)
    return kind(data, checked_array(mask, "b", 1).view("u1") != 0)


def _nullable_type(name: object) -> Any:
    if not _NULLABLE_TYPE.fullmatch(exactly(str, name)):
        raise ValueError("this names no data type")
    return _pandas().api.types.pandas_dtype(name)


def _zone(given: object) -> object:
    """pandas would take some strings as the paths of files."""
    return given if issubclass(type(given), datetime.tzinfo) else zoneinfo.ZoneInfo(exactly(str, given))


def _zoned_times(utc: object, zone: object) -> Any:
    return _pandas().DatetimeIndex(checked_array(utc, "M", 1)).tz_localize("UTC").tz_convert(_zone(zone)).array


def _wrapped(values: object) -> Any:
    array = checked_array(values, dimensions=1)
    return _pandas().array(array) if array.dtype.kind in "Mm" else _pandas().arrays.NumpyExtensionArray(array)


def _timestamp(utc: object, zone: object, fold: object = 0) -> Any:
    stamp = _pandas().Timestamp(exactly(numpy().datetime64, utc))
    stamp = stamp if zone is None else stamp.tz_localize("UTC").tz_convert(_zone(zone))
    return stamp.replace(fold=1) if exactly(int, fold) and not stamp.fold else stamp


def _period_type(name: object) -> Any:
    dtype = _pandas().PeriodDtype(exactly(str, name))
    if dtype.freq.n < 1:
        raise ValueError("a period has no length")
    return dtype


def _interval(left: object, right: object, closed: object) -> Any:
    kinds = int, float, numpy().integer, numpy().floating, _pandas().Timestamp, _pandas().Timedelta
    if not (issubclass(type(left), kinds) and issubclass(type(right), kinds)):
        raise TypeError("an interval has other ends")
    return _pandas().Interval(left, right, exactly(str, closed))


def _interval_type(subtype: object, closed: object) -> Any:
    if not issubclass(type(subtype), (numpy().dtype, _pandas().api.extensions.ExtensionDtype, type(None))):
        raise TypeError("this is no data type")
    return _pandas().IntervalDtype(subtype, one_of((str, type(None)), closed))


def _arrow(content: object, *, is_batch: bool = False) -> Any:
    if int(import_module("pyarrow").__version__.partition(".")[0]) < _SAFE_PYARROW:
        raise ImportError(f"a table from a job needs pyarrow {_SAFE_PYARROW} or newer")
    stream = import_module("pyarrow.ipc").open_stream(exactly(bytes, content))
    table = stream.read_next_batch() if is_batch else stream.read_all()
    table.validate(full=True)
    return table


def _arrow_part(name: object, table: object) -> Any:
    """PyArrow's other values travel as the only column of a table or a batch."""
    pyarrow = import_module("pyarrow")
    whole = one_of((pyarrow.Table, pyarrow.RecordBatch), table)
    parts = {
        "column": lambda: whole.column(0),
        "scalar": lambda: whole.column(0)[0],
        "schema": lambda: whole.schema,
        "field": lambda: whole.schema.field(0),
        "type": lambda: whole.schema.field(0).type,
    }
    return parts[exactly(str, name)]()


def _polars_frame(content: object) -> Any:
    polars = import_module("polars")
    try:
        return polars.read_ipc_stream(io.BytesIO(exactly(bytes, content)))
    except polars.exceptions.PanicException:  # it is no Exception
        raise ValueError("the stream is damaged") from None


FORMS: Final[dict[str, Callable[..., object]]] = {
    "data frame": _data_frame,
    "series": _series,
    "index": _index,
    "range index": lambda *parts: _pandas().RangeIndex(range(*list_of((int,), parts[:3])), name=parts[3]),
    "multi-index": _multi_index,
    "categories": _categories,
    "category type": _category_type,
    "strings": _strings,
    "pandas string type": _string_type,
    "nullable": _nullable,
    "nullable type": _nullable_type,
    "zoned times": _zoned_times,
    "zoned type": lambda unit, zone: _pandas().DatetimeTZDtype(exactly(str, unit), _zone(zone)),
    "periods": lambda ordinals, name: _pandas().arrays.PeriodArray(checked_array(ordinals, "i", 1), _period_type(name)),
    "period type": _period_type,
    "intervals": lambda left, right, closed: _pandas().arrays.IntervalArray.from_arrays(
        _labels(left), _labels(right), exactly(str, closed)
    ),
    "interval type": _interval_type,
    "wrapped array": _wrapped,
    "missing": lambda is_time: _pandas().NaT if exactly(bool, is_time) else _pandas().NA,
    "timestamp": _timestamp,
    "timedelta": lambda value: _pandas().Timedelta(exactly(numpy().timedelta64, value)),
    "period": lambda ordinal, name: _pandas().Period(ordinal=exactly(int, ordinal), freq=_period_type(name).freq),
    "interval": _interval,
    "offset": _offset,
    "arrow table": _arrow,
    "arrow batch": lambda content: _arrow(content, is_batch=True),
    "arrow part": _arrow_part,
    "arrow column": lambda table: _pandas().arrays.ArrowExtensionArray(_arrow_part("column", table)),
    "arrow column type": lambda table: _pandas().ArrowDtype(_arrow_part("type", table)),
    "polars frame": _polars_frame,
    "polars series": lambda frame: exactly(import_module("polars").DataFrame, frame).to_series(),
}
"""The function for each form. It gets the form's parts."""
COSTS: Final[dict[str, Callable[..., int]]] = {
    "range index": lambda *parts: POINTER_BYTES * len(range(*list_of((int,), parts[:3]))),
    **dict.fromkeys(("arrow table", "arrow batch", "polars frame"), unpacked_bytes),
}
"""What a form costs beyond the size of its parts, in bytes."""
