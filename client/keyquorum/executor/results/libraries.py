"""Rebuilds the values of the standard library, NumPy, PyTorch and SciPy. Each function checks its untrusted parts."""

from __future__ import annotations

import collections
import fractions
import importlib
import math
import pathlib
import types
import uuid
import zoneinfo
from collections.abc import Callable
from typing import Any, Final

from keyquorum.executor.writer import FACTORIES
from keyquorum.executor.writer_libraries import SPARSE_CLASSES, TENSOR_TYPES

_MAX_DIMENSIONS: Final = 64


def exactly[T](kind: type[T], value: object) -> T:
    if type(value) is not kind:
        raise TypeError(f"a part is no {kind.__name__}")
    return value


def checked_array(value: object, kinds: str = "") -> Any:
    """``kinds`` are the letters of the allowed data types, as in ``dtype.kind``."""
    array: Any = exactly(importlib.import_module("numpy").ndarray, value)
    if kinds and array.dtype.kind not in kinds:
        raise TypeError("an array has another data type")
    return array


def zone(name: object) -> zoneinfo.ZoneInfo:
    return zoneinfo.ZoneInfo(exactly(str, name))


def _shape(value: object) -> tuple[int, ...]:
    shape: tuple[int, ...] = exactly(tuple, value)
    if len(shape) > _MAX_DIMENSIONS or any(exactly(int, length) < 0 for length in shape):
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


def _dtype(description: object) -> Any:
    dtype = importlib.import_module("numpy.lib.format").descr_to_dtype(description)
    # The job's bytes would be taken as pointers.
    if dtype.hasobject:
        raise TypeError("an array of bytes cannot hold objects")
    return dtype


def _array(description: object, shape: object, order: object, content: object) -> Any:
    dtype, lengths = _dtype(description), _shape(shape)
    buffer = _content(content, lengths, dtype.itemsize)
    return importlib.import_module("numpy").ndarray(lengths, dtype, buffer or None, order=exactly(str, order))


def _object_array(shape: object, items: object) -> Any:
    values: list[object] = exactly(list, items)
    return importlib.import_module("numpy").fromiter(values, object, len(values)).reshape(_shape(shape))


def _masked_array(data: object, mask: object, fill_value: object) -> Any:
    masked = importlib.import_module("numpy.ma")
    return masked.MaskedArray(checked_array(data), checked_array(mask, "bV"), fill_value=fill_value)


def _pennylane_tensor(data: object, requires_grad: object) -> Any:
    try:
        tensor = importlib.import_module("pennylane.numpy").tensor
    except ModuleNotFoundError:  # it is a NumPy array too
        return checked_array(data)
    return tensor(checked_array(data), requires_grad=exactly(bool, requires_grad))


def _tensor_type(name: object) -> Any:
    if exactly(str, name) not in TENSOR_TYPES:
        raise TypeError("this is no type of tensors")
    return getattr(importlib.import_module("torch"), exactly(str, name))


def _tensor(name: object, shape: object, content: object, requires_grad: object, is_parameter: object) -> Any:
    torch = importlib.import_module("torch")
    dtype, lengths = _tensor_type(name), _shape(shape)
    buffer = _content(content, lengths, dtype.itemsize)
    tensor = torch.empty(lengths, dtype=dtype, device="cpu")
    if buffer:
        tensor.copy_(torch.frombuffer(buffer, dtype=dtype).reshape(lengths))
    if exactly(bool, is_parameter):
        return torch.nn.Parameter(tensor, exactly(bool, requires_grad))
    return tensor.requires_grad_(exactly(bool, requires_grad))


def _tensor_tuple(name: object, items: object) -> Any:
    kind = vars(importlib.import_module("torch.return_types"))[exactly(str, name)]
    if type(kind) is not type or kind.__bases__ != (tuple,):
        raise TypeError("this is no result of PyTorch")
    return kind(exactly(tuple, items))


def _sparse(name: object, shape: object, data: object, rows: object, columns: object) -> Any:
    if exactly(str, name) not in SPARSE_CLASSES:
        raise TypeError("this is no sparse array")
    sparse = importlib.import_module("scipy.sparse")
    layout, _, kind = exactly(str, name).partition("_")
    places = checked_array(rows, "iu"), checked_array(columns, "iu")
    # Only this layout's constructor checks that each index lies within the shape.
    entries = getattr(sparse, f"coo_{kind}")((checked_array(data, "biufc"), places), shape=_shape(shape))
    return entries.asformat(layout)


def _inverse_hessian(steps: object, gradients: object) -> Any:
    parts = checked_array(steps, "f"), checked_array(gradients, "f")
    try:
        return importlib.import_module("scipy.optimize").LbfgsInvHessProduct(*parts)
    except ModuleNotFoundError:  # the rest of the result is still of use
        return types.SimpleNamespace(sk=parts[0], yk=parts[1])


def _default_dict(factory: object, pairs: object) -> Any:
    return collections.defaultdict(None if factory is None else FACTORIES[exactly(str, factory)], exactly(list, pairs))


def _path(text: object, is_concrete: object) -> pathlib.PurePath:
    return (pathlib.Path if exactly(bool, is_concrete) else pathlib.PurePosixPath)(exactly(str, text))


FORMS: Final[dict[str, Callable[..., object]]] = {
    "counter": lambda pairs: collections.Counter(dict(exactly(list, pairs))),
    "defaultdict": _default_dict,
    "zone": zone,
    "namespace": lambda attributes: types.SimpleNamespace(**exactly(dict, attributes)),
    "fraction": lambda numerator, denominator: fractions.Fraction(exactly(int, numerator), exactly(int, denominator)),
    "uuid": lambda data: uuid.UUID(bytes=exactly(bytes, data)),
    "path": _path,
    "array": _array,
    "object array": _object_array,
    "masked array": _masked_array,
    "numpy scalar": lambda array: checked_array(array)[()],
    "dtype": _dtype,
    "array namespace": lambda: importlib.import_module("numpy"),
    "pennylane tensor": _pennylane_tensor,
    "tensor": _tensor,
    "tensor type": _tensor_type,
    "tensor device": lambda name: importlib.import_module("torch").device(exactly(str, name)),
    "torch version": lambda text: exactly(str, text),  # the caller need not have PyTorch to ask for the job's version
    "tensor size": lambda shape: importlib.import_module("torch").Size(_shape(shape)),
    "tensor tuple": _tensor_tuple,
    "sparse": _sparse,
    "inverse hessian": _inverse_hessian,
}
"""The function for each form. It gets the form's parts."""
