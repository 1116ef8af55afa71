"""Values that a function can return without ``allow_pickle``, and classes that must not be rebuilt."""

import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import functools
import pathlib
import types
import typing
import uuid
import zoneinfo

import numpy as np

from keyquorum.executor.writer import write_value

RAN = []
"""Each method of the classes below that has run."""


class Kind(enum.Enum):
    FAST = "fast"
    EXACT = "exact"


class Rights(enum.IntFlag):
    READ = 1
    WRITE = 2


class Pair(typing.NamedTuple):
    energy: float
    error: float


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    x: int
    kind: Kind = Kind.FAST


@dataclasses.dataclass
class Fit:
    loss: float
    history: list = dataclasses.field(default_factory=list)

    def __post_init__(self):
        RAN.append("__post_init__")

    def __setattr__(self, name, value):
        RAN.append("__setattr__")
        super().__setattr__(name, value)

    @functools.cached_property
    def best(self):
        return min(self.history)

    def summary(self):
        return self.loss


@dataclasses.dataclass(eq=False)
class Hashed:
    name: str = ""

    def __hash__(self):
        RAN.append("__hash__")
        return 1


@dataclasses.dataclass
class Finalised:
    def __del__(self):
        RAN.append("__del__")


@dataclasses.dataclass
class Forwarding:
    settings: dict

    def __getattr__(self, name):
        RAN.append("__getattr__")
        raise AttributeError(name)


class Diverged(ArithmeticError):
    def __init__(self, step, *, loss):
        RAN.append("__init__")
        super().__init__(f"step {step} diverged")
        self.loss = loss


def written(value):
    return b"".join(write_value(value)[0])


def standard_values():
    zurich = zoneinfo.ZoneInfo("Europe/Zurich")
    return {
        "counter": collections.Counter(["00", "11", "00", Pair(1.0, 0.0)]),
        "defaultdict": collections.defaultdict(list, a=[Kind.FAST]),
        "ordered": collections.OrderedDict([(Kind.EXACT, 1), ("a", Point(2))]),
        "deque": collections.deque([Point(1)], maxlen=3),
        "named tuple": Pair(1.0, 0.1),
        "dataclass": Fit(0.5, [Point(1), {Point(2): {Kind.EXACT}}, frozenset({Pair(1, 2)})]),
        "flags": (Rights.READ | Rights.WRITE, Rights(0), Rights.READ),
        "zoned": datetime.datetime(2027, 10, 31, 2, 30, tzinfo=zurich, fold=1),
        "zoned time": datetime.time(12, tzinfo=zurich),
        "offset": datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC),
        "numbers": [fractions.Fraction(1, 3), decimal.Decimal("0.10"), 1j, range(3), slice(1, None)],
        "names": (uuid.UUID(int=7), pathlib.Path("/data/a"), types.SimpleNamespace(steps=Point(3))),
    }


def numpy_values():
    table = np.arange(6.0).reshape(2, 3)
    return {
        "array": table,
        "fortran": np.asfortranarray(table),
        "strided": table[:, ::2],
        "read-only": np.broadcast_to(np.int8(1), (2, 2)),
        "empty": np.zeros((0, 3), "i4"),
        "no dimension": np.array(2.5),
        "records": np.array([(1, "é")], [("a", "i2"), ("b", "U3")]),
        "dates": np.array(["2027-01-01", "NaT"], "M8[D]"),
        "objects": np.array([[None, "a"], [(1, 2), Pair(1, 2)]], object),
        "masked": np.ma.masked_less(table, 2),
        "scalars": (np.float32(1.5), np.str_("a"), np.bool(True), np.dtype("f2")),
        "eigh": np.linalg.eigh(np.eye(2)),
    }
