"""Rebuilds the values of NumPy, SciPy and PyTorch. Each function checks its untrusted parts."""

from __future__ import annotations

import functools
import io
import math
import re
import sys
import types
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

from keyquorum.executor.results.limits import POINTER_BYTES, exactly, list_of, one_of
from keyquorum.executor.writer import SCALARS
from keyquorum.executor.writer_libraries import SPARSE_CLASSES, TENSOR_TYPES, is_dense_type

_MAX_DIMENSIONS: Final = 64
_SIMPLE_TYPE: Final = re.compile(
    r"[<>|]?(?:[biufcSUV][0-9]{1,10}|[?O]|[Mm]8(?:\[(?:[1-9][0-9]{0,8})?[A-Za-z]{1,2}\])?)"
)
_ROW_BYTES: Final = {"csr": POINTER_BYTES, "csc": POINTER_BYTES, "lil": 160}
"""These layouts have an entry for each row or column, even if it is empty."""


@functools.cache
def numpy() -> Any:
    return import_module("numpy")


def checked_array(value: object, kinds: str = "", dimensions: int | None = None) -> Any:
    """``kinds`` are the letters of the allowed data types, as in ``dtype.kind``."""
    array: Any = exactly(numpy().ndarray, value)
    if kinds and not (array.dtype.kind in kinds and array.dtype.isnative):
        raise TypeError("an array has another data type")
    if dimensions not in (None, array.ndim):
        raise ValueError("an array has other dimensions")
    return array


def checked_indices(value: object, least: int, most: int) -> Any:
    """A copy, because compiled code trusts it, and the job can make another array share its memory."""
    indices = checked_array(value, "i", 1).copy()
    if len(indices) and not least <= int(indices.min()) <= int(indices.max()) <= most:
        raise ValueError("an index lies outside its array")
    return indices


def _shape(value: object) -> tuple[int, ...]:
    shape: tuple[int, ...] = list_of((int,), exactly(tuple, value))
    if len(shape) > _MAX_DIMENSIONS or (shape and not 0 <= min(shape) <= max(shape) <= sys.maxsize):
        raise ValueError("this is no shape")
    return shape


def _content(value: object, shape: tuple[int, ...], item_bytes: int) -> bytearray | memoryview:
    content: bytearray | memoryview
    if type(value) is memoryview:  # a frame's own memory, which is writable even if the job's array was not
        content = memoryview(value.obj)
    else:
        content = value if type(value) is bytearray else bytearray(exactly(bytes, value))
    if len(content) != item_bytes * math.prod(shape):
        raise ValueError("the content does not fit the shape")
    return content


@functools.lru_cache(maxsize=256)
def _simple_type(name: str) -> Any:
    if not _SIMPLE_TYPE.fullmatch(name):
        raise ValueError("this names no data type")
    return numpy().dtype(name)


def _dtype(description: Any) -> Any:
    if type(description) is str:
        return _simple_type(description)
    if issubclass(type(description), numpy().dtype):
        return description
    # Releases up to 0.5 describe records as NumPy's files do.
    return _dense(numpy().lib.format.descr_to_dtype(_file_description(description)))


def _file_description(description: Any) -> Any:
    for field in list_of((tuple,), exactly(list, description)):
        name, inner, *shape = field
        list_of((str,), name if type(name) is tuple else [name])
        _simple_type(inner) if type(inner) is str else _file_description(inner)
        list(map(_shape, shape))
    return description


def _dense(dtype: Any) -> Any:
    if not is_dense_type(dtype):
        raise ValueError("fields overlap, or have no size")
    return dtype


def _record_type(names: object, formats: object, offsets: object, titles: object, *settings: object) -> Any:
    item_bytes, is_aligned, is_record = settings
    layout = {
        "names": list_of((str,), names),
        "formats": list(map(_dtype, exactly(list, formats))),
        "offsets": list_of((int,), offsets),
        "titles": list_of((str, type(None)), titles),
        "itemsize": exactly(int, item_bytes),
    }
    dtype = _dense(numpy().dtype(layout, align=exactly(bool, is_aligned)))
    return numpy().dtype((numpy().record, dtype)) if exactly(bool, is_record) else dtype


def _string_type(coerces: object, *missing: object) -> Any:
    settings = {"na_object": one_of(SCALARS, *missing)} if missing else {}
    return numpy().dtypes.StringDType(coerce=exactly(bool, coerces), **settings)


def _array(description: object, shape: object, order: object, content: object) -> Any:
    dtype, lengths = _dtype(description), _shape(shape)
    # The job's bytes would be taken as pointers.
    if dtype.hasobject:
        raise TypeError("an array of bytes cannot hold objects")
    buffer = _content(content, lengths, dtype.itemsize)
    # Unlike the array's constructor, this keeps a bytearray from being resized under the array.
    memory = numpy().frombuffer(buffer, "u1") if buffer else None
    return _with_valid_text(numpy().ndarray(lengths, dtype, memory, order=exactly(str, order)))


def _with_valid_text(array: Any) -> Any:
    """NumPy would make Python strings with characters beyond Unicode."""
    for name in array.dtype.names or ():
        _with_valid_text(array[name])
    if array.dtype.kind == "U" and array.nbytes:
        characters = array.view(numpy().dtype((f"{array.dtype.byteorder}u4", (array.itemsize // 4,))))
        if characters.max() > sys.maxunicode:
            raise ValueError("a string has an invalid character")
    return array


def _file_parts(content: object) -> tuple[Any, ...]:
    """Releases before 0.5 stored arrays in NumPy's file format, whose own reader allocates any shape."""
    files, file = numpy().lib.format, io.BytesIO(exactly(bytes, content))
    read_header = files.read_array_header_1_0 if files.read_magic(file) == (1, 0) else files.read_array_header_2_0
    shape, is_fortran, dtype = read_header(file)
    return _dense(dtype), shape, "F" if is_fortran else "C", file.read()


def _array_file(is_scalar: object, content: object) -> Any:
    array = _array(*_file_parts(content))
    return array[()] if exactly(bool, is_scalar) else array


def _object_array(shape: object, items: object, order: object = "C", description: object = "O") -> Any:
    dtype, values = _dtype(description), exactly(list, items)
    if dtype.kind == "T":
        array = numpy().array(list_of(SCALARS, values), dtype)
    else:
        array = numpy().fromiter(values, object, len(values)).view(dtype)
    return array.reshape(_shape(shape), order=exactly(str, order))


def _object_records(description: object, shape: object, order: object, fields: object) -> Any:
    array = numpy().zeros(_shape(shape), _dtype(description), exactly(str, order))
    for name, values in zip(array.dtype.names, exactly(list, fields), strict=True):
        if (checked_array(values).dtype, values.shape) != (array[name].dtype, array[name].shape):
            raise ValueError("a field does not fit its records")
        array[name] = values
    return array


def _number(name: object, content: object) -> Any:
    (number,) = checked_array(numpy().frombuffer(exactly(bytes, content), _simple_type(exactly(str, name))), "biufcMm")
    return number


def _masked_array(data: Any, mask: object, fill_value: Any, is_hard: object = False) -> Any:
    masked = import_module("numpy.ma")
    one_of((numpy().ndarray, numpy().matrix, numpy().recarray), data)
    if (checked_array(mask).shape, checked_array(mask).dtype) != (data.shape, masked.make_mask_descr(data.dtype)):
        raise ValueError("the mask does not fit its array")
    if type(fill_value) is numpy().ndarray:
        if checked_array(fill_value, dimensions=0).dtype != data.dtype:
            raise TypeError("the fill value does not fit its array")
    elif not issubclass(type(fill_value), numpy().generic) or fill_value.dtype.hasobject:
        one_of(SCALARS, fill_value)
    return masked.MaskedArray(data, mask, fill_value=fill_value, hard_mask=exactly(bool, is_hard))


def _business_days(week: object, holidays: object) -> Any:
    return numpy().busdaycalendar(checked_array(week, "b", 1), checked_array(holidays, "M", 1))


def _pennylane_tensor(data: object, requires_grad: object) -> Any:
    try:
        tensor = import_module("pennylane.numpy").tensor
    except ModuleNotFoundError:  # it is a NumPy array too
        return checked_array(data)
    return tensor(checked_array(data), requires_grad=exactly(bool, requires_grad))


def _tensor_type(name: object) -> Any:
    if exactly(str, name) not in TENSOR_TYPES:
        raise TypeError("this is no type of tensors")
    return getattr(import_module("torch"), exactly(str, name))


def _tensor(name: object, shape: object, content: object, requires_grad: object, is_parameter: object) -> Any:
    torch = import_module("torch")
    dtype, lengths = _tensor_type(name), _shape(shape)
    buffer = _content(content, lengths, dtype.itemsize)
    tensor = torch.empty(lengths, dtype=dtype, device="cpu")
    if buffer:
        tensor.copy_(torch.frombuffer(buffer, dtype=dtype).reshape(lengths))
    if exactly(bool, is_parameter):
        return torch.nn.Parameter(tensor, exactly(bool, requires_grad))
    return tensor.requires_grad_(exactly(bool, requires_grad))


def _tensor_tuple(name: object, items: object) -> Any:
    kind = vars(import_module("torch.return_types"))[exactly(str, name)]
    if type(kind) is not type or kind.__bases__ != (tuple,):
        raise TypeError("this is no result of PyTorch")
    return kind(exactly(tuple, items))


def _torch_version(text: object) -> object:
    """The caller need not have PyTorch to ask for the job's version."""
    return type(getattr(sys.modules.get("torch"), "__version__", ""))(exactly(str, text))


def _sparse_class(name: object, *layouts: str) -> Any:
    if exactly(str, name) not in SPARSE_CLASSES or exactly(str, name)[:3] not in layouts:
        raise TypeError("this is no sparse array")
    return getattr(import_module("scipy.sparse"), exactly(str, name))


def _sparse(name: str, shape: object, data: object, *coordinates: Any) -> Any:
    _sparse_class(name, "coo", "dok", "lil", "csr", "csc")
    lengths = _shape(shape)
    places = tuple(checked_indices(axis, 0, length - 1) for axis, length in zip(coordinates, lengths, strict=True))
    entries = _sparse_class(f"coo{name[3:]}", "coo")((checked_array(data, "biufc", 1), places), shape=lengths)
    entries.coords = tuple(map(_no_narrower, entries.coords, [places[0]] * len(places)))
    return entries.asformat(name[:3])


def _compressed(name: str, shape: object, data: object, indices: Any, starts: object) -> Any:
    """SciPy's own check passes over the starts of the rows if the last one is 0."""
    kind, lengths = _sparse_class(name, "csr", "csc", "bsr"), _shape(shape)
    values = checked_array(data, "biufc", 3 if name.startswith("bsr") else 1)
    rows, columns = (1, *lengths)[-2:]
    block_rows, block_columns = values.shape[1:] or (1, 1)
    places = checked_indices(indices, 0, (rows if name.startswith("csc") else columns // block_columns) - 1)
    offsets = checked_indices(starts, 0, len(values))
    if rows % block_rows or columns % block_columns or offsets[-1] != len(values) or (offsets[1:] < offsets[:-1]).any():
        raise ValueError("the rows do not fit the entries")
    array = kind((values, places, offsets), shape=lengths)
    array.indices, array.indptr = _no_narrower(array.indices, places), _no_narrower(array.indptr, places)
    return array


def _no_narrower(indices: Any, sent: Any) -> Any:
    """SciPy's constructors choose the narrowest type that fits."""
    return indices.astype(numpy().promote_types(indices.dtype, sent.dtype), copy=False)


def _diagonals(name: object, shape: object, data: object, offsets: object) -> Any:
    rows, columns = _shape(shape)
    parts = checked_array(data, "biufc", 2), checked_indices(offsets, -rows, columns)
    array = _sparse_class(name, "dia")(parts, shape=(rows, columns))
    array.offsets = _no_narrower(array.offsets, parts[1])
    return array


def _inverse_hessian(steps: object, gradients: object) -> Any:
    parts = checked_array(steps, "f", 2), checked_array(gradients, "f", 2)
    try:
        return import_module("scipy.optimize").LbfgsInvHessProduct(*parts)
    except ModuleNotFoundError:  # the rest of the result is still of use
        return types.SimpleNamespace(sk=parts[0], yk=parts[1])


def _empty_cost(shape: object, item_bytes: int = POINTER_BYTES) -> int:
    """An array without content needs no memory, until something makes a mask, a list or a sum for each row."""
    lengths = _shape(shape)
    return 0 if item_bytes and all(lengths) else math.prod(filter(None, lengths)) * max(item_bytes, POINTER_BYTES)


def _array_cost(description: object, shape: object, *rest: object) -> int:
    return _empty_cost(shape, _dtype(description).itemsize)


def _records_cost(description: object, shape: object, *rest: object) -> int:
    return int(math.prod(filter(None, _shape(shape))) * max(_dtype(description).itemsize, POINTER_BYTES))


def _sparse_cost(name: object, shape: object, *rest: object) -> int:
    layout = exactly(str, name)[:3]
    return _ROW_BYTES.get(layout, 0) * _shape(shape)[-1 if layout == "csc" else 0]


FORMS: Final[dict[str, Callable[..., object]]] = {
    "dtype": _dtype,
    "record type": _record_type,
    "subarray type": lambda base, shape: _dense(numpy().dtype((_dtype(base), _shape(shape)))),
    "annotated type": lambda base, metadata: numpy().dtype(_dtype(base), metadata=exactly(dict, metadata)),
    "string type": _string_type,
    "array": _array,
    "array file": _array_file,
    "object array": _object_array,
    "object records": _object_records,
    "matrix": lambda array: checked_array(array, dimensions=2).view(numpy().matrix),
    "record array": lambda array: checked_array(array).view(numpy().recarray),
    "masked array": _masked_array,
    "masked": lambda: import_module("numpy.ma").masked,
    "numpy number": _number,
    "numpy scalar": lambda array: checked_array(array, "biufcMmSUV", 0)[()],
    "business days": _business_days,
    "array namespace": numpy,
    "pennylane tensor": _pennylane_tensor,
    "tensor": _tensor,
    "tensor type": _tensor_type,
    "tensor device": lambda name: import_module("torch").device(exactly(str, name)),
    "torch version": _torch_version,
    "tensor size": lambda shape: import_module("torch").Size(list_of((int,), shape)),
    "tensor tuple": _tensor_tuple,
    "sparse": _sparse,
    "compressed": _compressed,
    "diagonals": _diagonals,
    "inverse hessian": _inverse_hessian,
}
"""The function for each form. It gets the form's parts."""
COSTS: Final[dict[str, Callable[..., int]]] = {
    "array": _array_cost,
    "array file": lambda is_scalar, content: _array_cost(*_file_parts(content)),
    "object array": lambda shape, *rest: _empty_cost(shape),
    "object records": _records_cost,
    "tensor": lambda name, shape, *rest: _empty_cost(shape),
    "sparse": _sparse_cost,
}
"""What a form costs beyond the size of its parts, in bytes."""
