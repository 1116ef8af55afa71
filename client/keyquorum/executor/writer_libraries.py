"""Takes the values of NumPy, pandas, PyTorch, SciPy, PyArrow and Polars apart into data, inside a job.

Each function returns the arguments for ``rebuild``: the name of a form and its parts. It returns None for a value that
no form describes exactly. No library is imported here, because a job that returns one of its values has loaded it.
"""

from __future__ import annotations

import ctypes
import datetime
import io
import pickle
import sys
from collections.abc import Callable
from typing import Any

Form = tuple[object, ...] | None

TENSOR_TYPES = (
    *("bool", "uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64"),
    *("float16", "bfloat16", "float32", "float64", "float8_e4m3fn", "float8_e5m2", "complex64", "complex128"),
)
SPARSE_CLASSES = tuple(f"{layout}_{kind}" for layout in ("csr", "csc", "coo") for kind in ("array", "matrix"))


def library_form(value: Any) -> Form:
    library = type(value).__module__.partition(".")[0]
    describe = _LIBRARIES.get(library)
    return None if describe is None or library not in sys.modules else describe(sys.modules[library], value)


def _of_numpy(numpy: Any, value: Any) -> Form:
    if isinstance(value, numpy.generic):
        return None if value.dtype.hasobject else ("numpy scalar", numpy.asarray(value))
    if isinstance(value, numpy.dtype):
        return None if value.hasobject else ("dtype", numpy.lib.format.dtype_to_descr(value))
    if type(value) is numpy.ma.MaskedArray:
        return "masked array", value.data, numpy.ma.getmaskarray(value), value.fill_value
    if type(value) is not numpy.ndarray:
        return None
    if value.dtype == object:
        return "object array", value.shape, list(value.flat)
    if value.dtype.hasobject or value.dtype.metadata or value.dtype.isbuiltin == 2:
        return None
    order = "F" if value.flags.f_contiguous and not value.flags.c_contiguous else "C"
    content = pickle.PickleBuffer(value.ravel(order).view(numpy.uint8)) if value.nbytes else b""
    return "array", numpy.lib.format.dtype_to_descr(value.dtype), value.shape, order, content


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
    if name in SPARSE_CLASSES:
        entries = value.tocoo()
        return ("sparse", name, value.shape, entries.data, entries.row, entries.col) if value.ndim == 2 else None
    return None


def _of_pandas(pandas: Any, value: Any) -> Form:
    kind = type(value)
    if kind is pandas.DataFrame:
        columns = [_values_of(column) for _, column in value.items()]
        return "data frame", columns, value.index, value.columns, value.attrs
    if kind is pandas.Series:
        return "series", _values_of(value), value.index, value.name, value.attrs
    if kind is pandas.RangeIndex:
        return "range index", value.start, value.stop, value.step, value.name
    if kind is pandas.MultiIndex:
        return "multi-index", list(value.levels), list(value.codes), list(value.names)
    if isinstance(value, pandas.Index):
        frequency = value.freqstr if kind in (pandas.DatetimeIndex, pandas.TimedeltaIndex) else None
        return "index", _values_of(value), value.name, frequency
    if isinstance(value, pandas.api.extensions.ExtensionArray):
        return _of_column(pandas, value)
    if value is pandas.NA or value is pandas.NaT:
        return "missing", value is pandas.NaT
    if kind is pandas.Timestamp:
        return "timestamp", value.to_datetime64(), _zone(value.tz)
    if kind is pandas.Timedelta:
        return "timedelta", value.to_timedelta64()
    if kind is pandas.Period:
        return "period", value.ordinal, str(pandas.PeriodDtype(value.freq))
    if kind is pandas.Interval:
        return "interval", value.left, value.right, value.closed
    return None


def _values_of(column: Any) -> Any:
    """A NumPy array if that holds the column exactly, and otherwise pandas' own array."""
    return column.to_numpy() if isinstance(column.dtype, sys.modules["numpy"].dtype) else column.array


def _of_column(pandas: Any, column: Any) -> Form:
    dtype = column.dtype
    if isinstance(dtype, pandas.CategoricalDtype):
        return "categories", column.codes, column.categories, bool(column.ordered)
    if isinstance(dtype, pandas.StringDtype):
        return "strings", column.to_numpy(object, na_value=None).tolist(), dtype.na_value is pandas.NA
    if isinstance(dtype, pandas.DatetimeTZDtype):
        return "zoned times", column.tz_convert("UTC").tz_localize(None).to_numpy(), _zone(dtype.tz)
    if isinstance(dtype, pandas.PeriodDtype):
        return "periods", column.asi8, str(dtype)
    if isinstance(dtype, pandas.IntervalDtype):
        return "intervals", column.left, column.right, column.closed
    if isinstance(dtype, pandas.ArrowDtype):
        pyarrow = sys.modules["pyarrow"]
        return "arrow column", pyarrow.table({"values": pyarrow.array(column)})
    if type(column) in (pandas.arrays.IntegerArray, pandas.arrays.FloatingArray, pandas.arrays.BooleanArray):
        return "nullable", column.to_numpy(dtype.numpy_dtype, na_value=dtype.type(0)), column.isna()
    return None


def _zone(zone: Any) -> object:
    """pytz's zones travel by their names."""
    return zone if zone is None or isinstance(zone, datetime.timezone) else getattr(zone, "zone", zone)


def _of_pyarrow(pyarrow: Any, value: Any) -> Form:
    if type(value) is not pyarrow.Table:
        return None
    sink = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, value.schema) as stream:
        stream.write_table(value)
    return "arrow table", sink.getvalue().to_pybytes()


def _of_polars(polars: Any, value: Any) -> Form:
    if type(value) is polars.Series:
        return "polars series", value.to_frame()
    if type(value) is not polars.DataFrame or polars.Object in value.dtypes:
        return None
    value.write_ipc_stream(file := io.BytesIO())
    return "polars frame", file.getvalue()


_LIBRARIES: dict[str, Callable[[Any, Any], Form]] = {
    "numpy": _of_numpy,
    "pandas": _of_pandas,
    "pennylane": _of_pennylane,
    "polars": _of_polars,
    "pyarrow": _of_pyarrow,
    "scipy": _of_scipy,
    "torch": _of_torch,
}
