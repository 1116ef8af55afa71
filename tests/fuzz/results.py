"""Targets for what a function returns or raises. Each also uses the value, as its caller would."""

import copy
import functools
import io
import pickle
import sys
import traceback
import warnings
from contextlib import suppress
from operator import methodcaller

from keyquorum.executor.results.plain import read_plain
from keyquorum.executor.values import read_error, read_value
from keyquorum.executor.writer import describe_error, rebuild
from keyquorum.executor.writer_libraries import library_form
from tests.fuzz.target import Target
from tests.support.samples import results

_METHODS = ("sum", "copy", "tolist", "toarray", "tocsc", "transpose", "filled", "to_numpy", "to_pylist", "to_dict")
_MOST_ELEMENTS = 1 << 20
"""A sparse array or a range may be larger than its content. Its caller sees that before using it."""


def _read(read, data):
    """No code of the caller's classes may run."""
    results.RAN.clear()
    try:
        with warnings.catch_warnings(action="ignore"):
            return read(data)
    finally:
        assert results.RAN == []


def _use(value, depth=3):
    """A library may raise an error. It must not crash, hang, fill the memory, or take an address from the job."""
    numpy = sys.modules["numpy"]
    if not isinstance(value, numpy.ndarray | numpy.generic | type):
        for name in ("__array_interface__", "__cuda_array_interface__", "_as_parameter_"):
            with suppress(AttributeError, ValueError):
                assert not isinstance(getattr(value, name), dict | int), name
    uses = [repr, str, hash, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))]  # noqa: S301
    with suppress(Exception):
        if numpy.prod([1.0, *filter(None, getattr(value, "shape", ()))]) <= _MOST_ELEMENTS and type(value) is not range:
            uses += map(methodcaller, _METHODS)
    for use in uses:
        try:
            use(value)
        except (MemoryError, SystemError):
            raise
        except Exception:  # noqa: S112
            continue
    if depth and type(value) in (list, tuple, dict):
        for element in value.values() if type(value) is dict else value:
            _use(element, depth - 1)


def _returned(data):
    value = _read(read_value, data)
    with warnings.catch_warnings(action="ignore"):
        _use(value)


def _raised(data):
    error = _read(read_error, data)
    assert set("".join(traceback.format_exception(error))).isdisjoint("\x1b\x07\x9b")


def _plain(data):
    """The fast path gets any opcodes in one frame, and agrees with the general reader."""
    framed = b"\x80\x05\x95" + len(data).to_bytes(8, "little") + data
    value = read_value(framed)
    with suppress(pickle.UnpicklingError):
        assert repr(read_plain(framed)) in ("None", repr((value,)))


@functools.cache
def _samples():
    from tests.support.samples.generated_results import GENERATORS, generated  # other targets need no pandas

    values = results.numpy_values() | results.standard_values()
    return [*values.values(), [results.Hashed()], *(generated(kind, seed) for kind in GENERATORS for seed in range(8))]


class _Forger(pickle.Pickler):
    """Writes valid pickles with wrong parts, which changed bytes seldom give. Each part takes one byte of choices."""

    def __init__(self, file, choices):
        super().__init__(file, 5)
        self._choices = iter(choices)

    def reducer_override(self, value):
        if form := library_form(value):
            return rebuild, (form[0], *map(self._changed, form[1:]))
        return NotImplemented

    def _changed(self, part):
        numpy, choice = sys.modules["numpy"], next(self._choices, 0) - 128
        if choice < 0:
            return part
        if choice >= 96:
            return _samples()[next(self._choices, 0) % len(_samples())]
        number = (0, -1, 1, 2, 127, 1 << 20, (1 << 31) - 1, 1 << 62)[choice % 8]
        if type(part) is numpy.ndarray and part.dtype.kind in "iuM" and part.size:
            (part := part.copy()).flat[choice // 8 % part.size] = numpy.array(number).astype(part.dtype)
            return part
        if type(part) in (tuple, list) and part:
            place = choice // 8 % len(part)
            return type(part)((*part[:place], number, *part[place + 1 :]))
        return (number, None, str(number), (number, number), range(number), [part, part])[choice // 8 % 6]


def _forged(data):
    _Forger(file := io.BytesIO(), data[1:]).dump(_samples()[data[0] % len(_samples())] if data else None)
    _returned(file.getvalue())


def _exceptions():
    return [describe_error(results.Diverged(7, loss=2.5)), describe_error(FileNotFoundError(2, "gone", "file"))]


RESULTS = (
    Target("function-value", _returned, lambda: map(results.written, _samples()), examples=200),
    Target("function-forms", _forged, lambda: [bytes([number]) + bytes(40) for number in range(len(_samples()))], 256),
    Target("function-plain-value", _plain, lambda: [pickle.dumps([{"a": (1, 2.5)}, {"b"}, [b"c", None] * 2])[11:]]),
    Target("function-exception", _raised, _exceptions),
)
