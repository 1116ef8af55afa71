"""Rebuilds the values of the standard library, and time zones. Each function checks its untrusted parts."""

from __future__ import annotations

import collections
import datetime
import decimal
import fractions
import pathlib
import uuid
import zoneinfo
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, Final

from keyquorum.executor.results.limits import POINTER_BYTES, exactly, list_of, one_of
from keyquorum.executor.writer import FACTORIES

CONTAINERS: Final = ("collections.OrderedDict", "collections.deque", "counter", "defaultdict")


def _moment(kind: type[datetime.date | datetime.time], state: object, *zone: object) -> object:
    if len(zone) > 1 or not all(issubclass(type(part), datetime.tzinfo) for part in zone):
        raise TypeError("this is no time zone")
    make: Callable[..., Any] = kind
    return make(exactly(bytes, state), *zone).replace()  # only `replace` checks the range of each field


def _pytz_zone(name: object, *state: object) -> Any:
    """``state`` names one of the zone's offsets. pytz's own unpickler would add an unknown one to the shared zone."""
    zone = import_module("pytz").timezone(exactly(str, name))
    return zone._tzinfos[list_of((datetime.timedelta, str), state)] if state else zone


def _dateutil_offset(name: object, offset: object) -> Any:
    return import_module("dateutil.tz").tzoffset(one_of((str, type(None)), name), exactly(datetime.timedelta, offset))


def _default_dict(factory: object, pairs: Any) -> Any:
    return collections.defaultdict(None if factory is None else FACTORIES[exactly(str, factory)], pairs)


def _deque(items: object = (), most: object = None) -> object:
    return collections.deque(list_of((), items), one_of((int, type(None)), most))


def _uuid(data: object, is_safe: object = None) -> uuid.UUID:
    return uuid.UUID(bytes=exactly(bytes, data), is_safe=uuid.SafeUUID(one_of((int, type(None)), is_safe)))


def _path(text: object, is_concrete: object) -> pathlib.PurePath:
    return (pathlib.Path if exactly(bool, is_concrete) else pathlib.PurePosixPath)(exactly(str, text))


def _division_cost(*numbers: object) -> int:
    """The time to divide long integers grows with the square of their length."""
    return int(max(map(int.bit_length, list_of((int,), numbers))) ** 2 >> 10)


def _range_cost(start: int, stop: int, step: int) -> int:
    """What a copy of its elements needs."""
    if _division_cost(start, stop, step) > 1 << 16:
        raise ValueError("a range has numbers with thousands of digits")
    return POINTER_BYTES * min(max(0, (stop - start) // step), 1 << 64)


def _decimal_cost(text: object) -> int:
    """``int`` and ``format`` write out the exponent."""
    return abs(decimal.Decimal(exactly(str, text)).adjusted()) ** 2 >> 12


FORMS: Final[dict[str, Callable[..., object]]] = {
    "builtins.complex": lambda *parts: complex(*list_of((float,), parts)),
    "builtins.range": lambda *parts: range(*list_of((int,), parts)),
    "collections.OrderedDict": lambda: collections.OrderedDict(),
    "collections.deque": _deque,
    "datetime.date": partial(_moment, datetime.date),
    "datetime.datetime": partial(_moment, datetime.datetime),
    "datetime.time": partial(_moment, datetime.time),
    "datetime.timedelta": lambda *parts: datetime.timedelta(*list_of((int,), parts)),
    "datetime.timezone": lambda *parts: datetime.timezone(*list_of((datetime.timedelta, str), parts)),
    "decimal.Decimal": lambda text: decimal.Decimal(exactly(str, text)),
    "counter": lambda pairs: collections.Counter(dict(pairs)),
    "defaultdict": _default_dict,
    "fraction": lambda numerator, denominator: fractions.Fraction(exactly(int, numerator), exactly(int, denominator)),
    "uuid": _uuid,
    "path": _path,
    "zone": lambda name: zoneinfo.ZoneInfo(exactly(str, name)),
    "pytz zone": _pytz_zone,
    "pytz offset": lambda minutes: import_module("pytz").FixedOffset(exactly(int, minutes)),
    "dateutil utc": lambda: import_module("dateutil.tz").tzutc(),
    "dateutil offset": _dateutil_offset,
}
"""The function for each form, and for each class that a pickle may name. It gets the form's parts."""
COSTS: Final[dict[str, Callable[..., int]]] = {
    "fraction": _division_cost,
    "builtins.range": _range_cost,
    "decimal.Decimal": _decimal_cost,
}
"""What a form costs beyond the size of its parts, in bytes."""
