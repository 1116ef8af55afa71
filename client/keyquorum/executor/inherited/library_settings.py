"""Gives a job the settings that the caller has made in libraries. keyquorum need not be installed there.

As with variables, a job keeps its own setting until the caller changes it. The values are built-in ones, because a job
need not have the library.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import sys
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

from . import SettingError

Settings = dict[tuple[str, str], object]
"""The values, by their library and their name."""
_Readings = Iterator[tuple[str, object, object]]
"""The name, the value and the default of each setting."""

_NUMPY_ERRORS = {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
_NUMPY_PRINTING = {"precision": 8, "threshold": 1000, "edgeitems": 3, "linewidth": 75, "suppress": False}
_DECIMAL = {"prec": 28, "rounding": "ROUND_HALF_EVEN", "Emin": -999999, "Emax": 999999, "capitals": 1, "clamp": 0}
_DECIMAL_TRAPS = ("DivisionByZero", "InvalidOperation", "Overflow")
_CUDNN = {"deterministic": False, "benchmark": False, "allow_tf32": True}
_JAX = {"jax_enable_x64": False, "jax_default_matmul_precision": None}
_applied: Settings = {}


def _read_decimal(decimal: Any) -> _Readings:
    context = decimal.getcontext()
    yield from ((name, getattr(context, name), default) for name, default in _DECIMAL.items())
    yield "traps", tuple(sorted(trap.__name__ for trap in context.traps if context.traps[trap])), _DECIMAL_TRAPS


def _write_decimal(decimal: Any, name: str, value: Any) -> None:
    context = decimal.getcontext()
    setattr(context, name, {trap: trap.__name__ in value for trap in context.traps} if name == "traps" else value)


def _read_numpy(numpy: Any) -> _Readings:
    for name, mode in numpy.geterr().items():
        if mode not in ("call", "log"):  # their handler stays at home
            yield name, mode, _NUMPY_ERRORS[name]
    printing = numpy.get_printoptions()
    yield from ((name, printing[name], default) for name, default in _NUMPY_PRINTING.items())


def _write_numpy(numpy: Any, name: str, value: Any) -> None:
    (numpy.seterr if name in _NUMPY_ERRORS else numpy.set_printoptions)(**{name: value})


@functools.lru_cache(maxsize=1)
def _pandas_options(config: Any, count: int) -> list[tuple[str, dict[str, object], str, object]]:
    """Each option's name, where pandas stores it, and its default. ``get_option`` is slow, and can warn.

    ``count`` grows when a part of pandas registers its options."""
    return [
        (name, *config._get_root(name), option.defval)
        for name, option in list(config._registered_options.items())
        if name.startswith(("compute.", "display.", "future.", "mode."))
    ]


def _read_pandas(pandas: Any) -> _Readings:
    config = pandas._config.config
    for name, group, key, default in _pandas_options(config, len(config._registered_options)):
        yield name, group[key], default


def _write_pandas(pandas: Any, name: str, value: Any) -> None:
    if name in pandas._config.config._registered_options:  # the job can have another version
        pandas.set_option(name, value)


def _read_torch(torch: Any) -> _Readings:
    yield "dtype", str(torch.get_default_dtype()).removeprefix("torch."), "float32"
    yield "algorithms", torch.get_deterministic_debug_mode(), 0
    with contextlib.suppress(RuntimeError):  # PyTorch refuses to read these after its newer interface was used
        yield "matmul", torch.get_float32_matmul_precision(), "highest"
    with contextlib.suppress(RuntimeError):
        yield from ((name, getattr(torch.backends.cudnn, name), default) for name, default in _CUDNN.items())


def _write_torch(torch: Any, name: str, value: Any) -> None:
    if name == "dtype":
        torch.set_default_dtype(getattr(torch, value))
    elif name == "algorithms":
        torch.set_deterministic_debug_mode(value)
    elif name == "matmul":
        torch.set_float32_matmul_precision(value)
    else:
        setattr(torch.backends.cudnn, name, value)


def _read_locale(locale: Any) -> _Readings:
    for category in ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME"):
        yield category, locale.setlocale(getattr(locale, category)), "C"


def _write_locale(locale: Any, category: str, value: Any) -> None:
    try:
        locale.setlocale(getattr(locale, category), value)
    except locale.Error:
        raise SettingError(
            f"the job lacks your locale {value}. Use an `image` that has it, or per_machine=['locale']"
        ) from None


class _Library(NamedTuple):
    read: Callable[[Any], _Readings]
    write: Callable[[Any, str, Any], object]


_LIBRARIES = {
    "decimal": _Library(_read_decimal, _write_decimal),
    "jax": _Library(
        lambda jax: ((name, getattr(jax.config, name), default) for name, default in _JAX.items()),
        lambda jax, name, value: jax.config.update(name, value),
    ),
    "locale": _Library(_read_locale, _write_locale),
    "mpmath": _Library(
        lambda mpmath: iter([("prec", mpmath.mp.prec, 53)]),
        lambda mpmath, name, value: setattr(mpmath.mp, name, value),
    ),
    "numpy": _Library(_read_numpy, _write_numpy),
    "pandas": _Library(_read_pandas, _write_pandas),
    "torch": _Library(_read_torch, _write_torch),
}


def changed_settings(earlier: Collection[tuple[str, str]] | None = (), left_out: Collection[str] = ()) -> Settings:
    """This thread's settings that differ from their defaults, and those in ``earlier``, which a job may have got.

    If ``earlier`` is None, these are all settings. ``left_out`` are libraries whose settings stay at home."""
    settings: Settings = {}
    for library, (read, _) in _LIBRARIES.items():
        if (module := sys.modules.get(library)) is None or library in left_out:
            continue
        with contextlib.suppress(AttributeError):  # another thread is still importing it
            for name, value, default in read(module):
                is_changed = value is not default and value != default
                is_built_in = value is None or type(value) in (bool, int, float, str, tuple)
                if is_built_in and (is_changed or earlier is None or (library, name) in earlier):
                    settings[library, name] = value
    return settings


def apply_settings(settings: Settings) -> None:
    for (library, name), value in settings.items():
        if (library, name) not in _applied or _applied[library, name] != value:
            if library in sys.modules or importlib.util.find_spec(library):
                _LIBRARIES[library].write(importlib.import_module(library), name, value)
            _applied[library, name] = value
