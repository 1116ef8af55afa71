"""Takes the values of NumPy, pandas, PyTorch, SciPy, PyArrow and Polars apart into data, inside a job.

Each function returns the arguments for ``rebuild``: the name of a form and its parts. It returns None for a value that
no form describes exactly: a subclass, or an object with state that this module does not know. No library is imported
here, because a job that returns one of its values has loaded it.
"""

from __future__ import annotations

import ctypes
import io
import pickle
import sys
import warnings
from collections.abc import Callable
from typing import Any

Form = tuple[object, ...] | None

TENSOR_TYPES = (
    *("bool", "uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64"),
    *("float16", "bfloat16", "float32", "float64", "float8_e4m3fn", "float8_e5m2", "complex64", "complex128"),
)
_SPARSE_LAYOUTS = ("csr", "csc", "bsr", "coo", "dia", "dok", "lil")
SPARSE_CLASSES = tuple(f"{layout}_{kind}" for layout in _SPARSE_LAYOUTS for kind in ("array", "matrix"))
ARROW_EXTENSIONS = (
    *("arrow.uuid", "arrow.json", "arrow.bool8", "arrow.fixed_shape_tensor", "arrow.opaque"),
    *("pandas.period", "pandas.interval"),
)
_SPARSE_STATE = {
    *("_shape", "maxprint", "dtype", "data", "indices", "indptr", "coords", "offsets", "rows", "_dict"),
    *("has_canonical_format", "_has_canonical_format", "_has_sorted_indices"),
}
_MASKED_STATE = {"_mask", "_fill_value", "_hardmask", "_sharedmask", "_isfield", "_baseclass", "_optinfo", "_basedict"}
_TABLE_STATE = {"_mgr", "_typ", "_metadata", "attrs", "_flags", "_name", "name"}
_INDEX_STATE = {"data", "name", "freq", "tz", "left", "right", "closed"}


def library_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]  # that of a gate of Qiskit is None


def library_form(value: Any) -> Form:
    describe = _LIBRARIES.get(library := library_of(type(value)))
    return None if describe is None or library not in sys.modules else describe(sys.modules[library], value)


def is_dense_type(dtype: Any) -> bool:
    """Whether each number in an element has bytes of its own. Otherwise a few bytes can stand for countless values."""
    if dtype.subdtype:
        return bool(dtype.itemsize) and is_dense_type(dtype.base)
    fields = [dtype[name] for name in dtype.names or ()]
    fit = sum(field.itemsize for field in fields) <= dtype.itemsize
    return fit and all(field.itemsize and is_dense_type(field) for field in fields)


def _of_numpy(numpy: Any, value: Any) -> Form:
    kind = type(value)
    if kind is numpy.ndarray:
        return _of_array(numpy, value)
    if isinstance(value, numpy.generic):
        is_number = value.dtype.kind in "biufcMm"
        return (
            ("numpy number", value.dtype.str, value.tobytes()) if is_number else ("numpy scalar", numpy.asarray(value))
        )
    if isinstance(value, numpy.dtype):
        return _of_dtype(numpy, value)
    if kind in (numpy.matrix, numpy.recarray) and vars(value).keys() <= {"_getitem"}:
        return "matrix" if kind is numpy.matrix else "record array", value.view(numpy.ndarray)
    if kind is numpy.busdaycalendar:
        return "business days", value.weekmask, value.holidays
    if value is numpy.ma.masked:
        return ("masked",)
    if kind is not numpy.ma.MaskedArray or not vars(value).keys() <= _MASKED_STATE or value._optinfo:
        return None
    fill_value = None if value._fill_value is None else numpy.asarray(value._fill_value)
    if fill_value is not None and fill_value.dtype != value.dtype:  # the default, 999999, does not fit a small integer
        if fill_value == numpy.ma.default_fill_value(value):
            fill_value = None
        elif fill_value.dtype.hasobject or fill_value != (fill_value := fill_value.astype(value.dtype)):
            return None
    return "masked array", value.data, numpy.ma.getmaskarray(value), fill_value, bool(value.hardmask)


def _of_array(numpy: Any, array: Any) -> Form:
    dtype = array.dtype
    order = "F" if array.flags.f_contiguous and not array.flags.c_contiguous else "C"
    if dtype.kind in "OT":
        return "object array", array.shape, array.ravel(order).tolist(), order, dtype
    if dtype.hasobject:
        return "object records", dtype, array.shape, order, [array[name] for name in dtype.names]
    content = pickle.PickleBuffer(array.ravel(order).view(numpy.uint8)) if array.nbytes else b""
    return "array", dtype, array.shape, order, content


def _of_dtype(numpy: Any, dtype: Any) -> Form:
    if type(dtype) is getattr(getattr(numpy, "dtypes", None), "StringDType", None):
        missing = [dtype.na_object] if hasattr(dtype, "na_object") else []
        is_plain = all(type(value) in (str, float, type(None)) for value in missing)
        return ("string type", bool(dtype.coerce), *missing) if is_plain else None
    if dtype.isbuiltin == 2 or not is_dense_type(dtype):  # the first is another package's type
        return None
    if dtype.subdtype:
        return None if dtype.metadata else ("subarray type", *dtype.subdtype)
    if dtype.names is None:
        if numpy.dtype(dtype.str) != dtype:
            return None
        return ("dtype", dtype.str) if dtype.metadata is None else ("annotated type", dtype.str, dict(dtype.metadata))
    fields = [(*dtype.fields[name], None)[:3] for name in dtype.names]
    formats, offsets, titles = ([field[place] for field in fields] for place in range(3))
    if dtype.metadata or dtype.type not in (numpy.void, numpy.record) or {*map(type, titles)} - {str, type(None)}:
        return None
    settings = dtype.itemsize, dtype.isalignedstruct, dtype.type is numpy.record
    return "record type", [*map(str, dtype.names)], formats, offsets, titles, *settings


def _of_pennylane(pennylane: Any, value: Any) -> Form:
    numpy = sys.modules["numpy"]
    if isinstance(value, numpy.ndarray) and type(value).__name__ == "tensor":
        return "pennylane tensor", numpy.asarray(value), bool(value.requires_grad)
    return None


def _of_torch(torch: Any, value: Any) -> Form:
    kind = type(value)
    if kind is torch.Size:
        return "tensor size", tuple(value)
    if kind is torch.device:
        return "tensor device", str(value)
    if kind is type(torch.__version__):
        return "torch version", str(value)
    if kind is torch.dtype:
        name = str(value).removeprefix("torch.")
        return ("tensor type", name) if name in TENSOR_TYPES else None
    if kind.__module__ == "torch.return_types":
        return "tensor tuple", kind.__name__, tuple(value)
    if kind not in (torch.Tensor, torch.nn.Parameter) or value.layout != torch.strided:
        return None
    name = str(value.dtype).removeprefix("torch.")
    if name not in TENSOR_TYPES or value.is_meta or value.is_nested:
        return None
    # The caller's machine need not have the job's GPU.
    dense = value.detach().cpu().resolve_conj().resolve_neg().contiguous()
    size = dense.numel() * dense.element_size()
    content = bytearray((ctypes.c_char * size).from_address(dense.data_ptr())) if size else bytearray()
    needs_gradient = value.requires_grad and value.is_leaf
    return "tensor", name, tuple(value.shape), pickle.PickleBuffer(content), needs_gradient, kind is not torch.Tensor


def _of_scipy(scipy: Any, value: Any) -> Form:
    name = type(value).__name__
    if name == "LbfgsInvHessProduct":  # the result of `minimize` with bounds has one
        return "inverse hessian", value.sk, value.yk
    if name not in SPARSE_CLASSES or not vars(value).keys() <= _SPARSE_STATE or value.maxprint != 50:
        return None
    shape = tuple(map(int, value.shape))
    if value.dtype.kind not in "biufc" or value.dtype.char == "e" or not value.dtype.isnative:
        return None
    if value.format == "dia":
        is_inside = all(-shape[0] <= offset <= shape[1] for offset in value.offsets.tolist())
        return ("diagonals", name, shape, value.data, value.offsets) if is_inside else None
    if value.format in ("csr", "csc", "bsr"):
        count = value.indptr[-1]
        return "compressed", name, shape, value.data[:count], value.indices[:count], value.indptr
    entries = value.tocoo()
    return "sparse", name, shape, entries.data, *entries.coords


def _of_pandas(pandas: Any, value: Any) -> Form:
    kind = type(value)
    if kind in (pandas.DataFrame, pandas.Series):
        state = value.__getstate__()
        if not state.keys() <= _TABLE_STATE or state["_flags"].keys() != {"allows_duplicate_labels"}:
            return None
        settings = value.attrs, value.flags.allows_duplicate_labels
        if kind is pandas.Series:
            return "series", _values_of(value), value.index, value.name, *settings
        return "data frame", [_values_of(column) for _, column in value.items()], value.index, value.columns, *settings
    if isinstance(value, pandas.Index):
        return _of_index(pandas, value)
    if isinstance(value, pandas.api.extensions.ExtensionArray):
        return _of_column(pandas, value)
    if isinstance(value, pandas.api.extensions.ExtensionDtype):
        return _of_column_type(pandas, value)
    if value is pandas.NA or value is pandas.NaT:
        return "missing", value is pandas.NaT
    if kind is pandas.Timestamp:
        return "timestamp", value.to_datetime64(), value.tz, value.fold
    if kind is pandas.Timedelta:
        return "timedelta", value.to_timedelta64()
    if kind is pandas.Period:
        dtype = pandas.PeriodDtype(value.freq)
        return ("period", value.ordinal, str(dtype)) if pandas.PeriodDtype(str(dtype)).freq == value.freq else None
    if kind is pandas.Interval:
        return "interval", value.left, value.right, value.closed
    if kind is vars(pandas.offsets).get(kind.__name__) and kind(value.n, value.normalize, **value.kwds) == value:
        return "offset", kind.__name__, value.n, bool(value.normalize), value.kwds
    return None


def _values_of(column: Any) -> Any:
    """A NumPy array if that holds the column exactly, and otherwise pandas' own array."""
    return column.to_numpy() if isinstance(column.dtype, sys.modules["numpy"].dtype) else column.array


def _of_index(pandas: Any, index: Any) -> Form:
    kind = type(index)
    if kind is pandas.RangeIndex:
        return "range index", index.start, index.stop, index.step, index.name
    if kind is pandas.MultiIndex:
        is_valid = all(level.is_unique for level in index.levels)
        return ("multi-index", [*index.levels], [*index.codes], [*index.names], index.sortorder) if is_valid else None
    values = _values_of(index)
    rebuilt = pandas.Index(values, dtype=values.dtype, copy=False, tupleize_cols=False)
    if type(rebuilt) is not kind or not index.__reduce__()[1][1].keys() <= _INDEX_STATE:
        return None
    frequency = index.freq if kind in (pandas.DatetimeIndex, pandas.TimedeltaIndex) else None
    if frequency is not None:
        with warnings.catch_warnings(action="ignore"):
            kind(rebuilt, freq=frequency)  # the reader makes this check too, and some valid indexes fail it
    return "index", values, index.name, frequency


def _of_column(pandas: Any, column: Any) -> Form:
    kind, dtype, arrays = type(column), column.dtype, pandas.arrays
    if kind is pandas.Categorical:
        return "categories", column.codes, column.categories, column.ordered
    if type(dtype) is pandas.StringDtype:
        return "strings", column.to_numpy(object, na_value=None).tolist(), dtype.na_value is pandas.NA, dtype.storage
    if type(dtype) is pandas.DatetimeTZDtype:
        return "zoned times", column.tz_convert("UTC").tz_localize(None).to_numpy(), dtype.tz
    if kind is arrays.PeriodArray:
        return "periods", column.asi8, str(dtype)
    if kind is arrays.IntervalArray:
        return "intervals", column.left, column.right, column.closed
    if kind is arrays.ArrowExtensionArray:
        return "arrow column", sys.modules["pyarrow"].table([column.__arrow_array__()], ["values"])
    if kind in (arrays.IntegerArray, arrays.FloatingArray, arrays.BooleanArray):
        return "nullable", column.to_numpy(dtype.numpy_dtype, na_value=dtype.type(0)), column.isna()
    if kind in (arrays.DatetimeArray, arrays.TimedeltaArray, arrays.NumpyExtensionArray):
        return "wrapped array", sys.modules["numpy"].asarray(column)
    return None


def _of_column_type(pandas: Any, dtype: Any) -> Form:
    kind = type(dtype)
    if kind is pandas.CategoricalDtype:
        return "category type", dtype.categories, dtype.ordered
    if kind is pandas.StringDtype:
        return "pandas string type", dtype.na_value is pandas.NA, dtype.storage
    if kind is pandas.DatetimeTZDtype:
        return "zoned type", dtype.unit, dtype.tz
    if kind is pandas.PeriodDtype:
        return "period type", str(dtype)
    if kind is pandas.IntervalDtype:
        return "interval type", dtype.subtype, dtype.closed
    if kind is pandas.ArrowDtype:
        return "arrow column type", _empty_table(sys.modules["pyarrow"], [("values", dtype.pyarrow_dtype)])
    is_nullable = kind is getattr(pandas, f"{dtype.name}Dtype", None) or kind is pandas.BooleanDtype
    return ("nullable type", dtype.name) if is_nullable else None


def _of_pytz(pytz: Any, zone: Any) -> Form:
    if type(zone) is type(pytz.FixedOffset(1)):
        return "pytz offset", int(zone._minutes)
    if zone is pytz.timezone(zone.zone):
        return "pytz zone", zone.zone
    state = zone._utcoffset, zone._dst, zone._tzname
    return ("pytz zone", zone.zone, *state) if pytz.timezone(zone.zone)._tzinfos[state] is zone else None


def _of_dateutil(dateutil: Any, zone: Any) -> Form:
    if type(zone) is dateutil.tz.tzoffset:
        return "dateutil offset", zone.tzname(None), zone.utcoffset(None)
    return ("dateutil utc",) if type(zone) is dateutil.tz.tzutc else None


def _of_pyarrow(pyarrow: Any, value: Any) -> Form:
    kind = type(value)
    if kind is pyarrow.ChunkedArray:
        return "arrow part", "column", pyarrow.table([value], ["values"])
    if isinstance(value, pyarrow.Array):
        return "arrow part", "column", pyarrow.record_batch([value], ["values"])
    if isinstance(value, pyarrow.Scalar):
        return "arrow part", "scalar", pyarrow.record_batch([pyarrow.repeat(value, 1)], ["values"])
    if kind is pyarrow.Schema:
        return "arrow part", "schema", _empty_table(pyarrow, value)
    if kind is pyarrow.Field:
        return "arrow part", "field", _empty_table(pyarrow, [value])
    if isinstance(value, pyarrow.DataType):
        return "arrow part", "type", _empty_table(pyarrow, [("values", value)])
    if kind not in (pyarrow.Table, pyarrow.RecordBatch) or any(map(_has_own_extension, value.schema.types)):
        return None
    value.validate(full=True)  # as the reader does
    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, value.schema) as stream:
        stream.write(value)
    return "arrow table" if kind is pyarrow.Table else "arrow batch", sink.getvalue().to_pybytes()


def _empty_table(pyarrow: Any, fields: Any) -> Any:
    return pyarrow.Table.from_batches([], fields if type(fields) is pyarrow.Schema else pyarrow.schema(fields))


def _has_own_extension(kind: Any) -> bool:
    inner = [kind.field(number).type for number in range(kind.num_fields)]
    inner += [getattr(kind, name) for name in ("storage_type", "value_type") if not inner and hasattr(kind, name)]
    is_own = getattr(kind, "extension_name", ARROW_EXTENSIONS[0]) not in ARROW_EXTENSIONS
    return is_own or any(map(_has_own_extension, inner))


def _of_polars(polars: Any, value: Any) -> Form:
    if type(value) is polars.Series:
        return "polars series", value.to_frame()
    if type(value) is not polars.DataFrame or polars.Object in value.dtypes:
        return None
    value.write_ipc_stream(file := io.BytesIO())
    return "polars frame", file.getvalue()


_LIBRARIES: dict[str, Callable[[Any, Any], Form]] = {
    "dateutil": _of_dateutil,
    "numpy": _of_numpy,
    "pandas": _of_pandas,
    "pennylane": _of_pennylane,
    "polars": _of_polars,
    "pyarrow": _of_pyarrow,
    "pytz": _of_pytz,
    "scipy": _of_scipy,
    "torch": _of_torch,
}
