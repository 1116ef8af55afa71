"""The checks that all parts of the reader share: exact types, and a bound on what a small value can cost."""

from __future__ import annotations

from typing import Any, Final

from keyquorum_core.errors import Reason, RefusedError

POINTER_BYTES: Final = 8
GROWTH: Final = 32
"""A byte of an honest pickle can become a pointer, which a few nested forms each copy once."""
_FREE_BYTES: Final = 1 << 30
_TRUST: Final = (
    "If you trust the job and its packages, set allow_pickle=True."
    " A decorated function can then read this value with FUNCTION.result(JOB)."
)


def exactly[T](kind: type[T], value: object) -> T:
    if type(value) is not kind:
        raise TypeError(f"a part is no {kind.__name__}")
    return value


def one_of(kinds: tuple[type, ...], value: object) -> Any:
    if type(value) not in kinds:
        raise TypeError("a part has another type")
    return value


def list_of(kinds: tuple[type, ...], values: object) -> Any:
    """``values`` is a list or a tuple."""
    if not set(map(type, one_of((list, tuple), values))).issubset(kinds):
        raise TypeError("an element has another type")
    return values


def needs_pickle(what: str, advice: str = "Return its data instead.") -> RefusedError:
    return RefusedError(
        Reason.UNSUPPORTED,
        "the function returned more than plain data, and such an object can run code when it is read",
        expected="data: numbers, strings, dates, arrays, tensors, data frames, dataclasses, named tuples and enums",
        actual=ascii(what[:120]),
        next_step=f"{advice} {_TRUST}",
    )


class CopyBudget:
    """Counts what the reader copies. A pickle can name one large part many times, or a long range by its ends."""

    def __init__(self, received_bytes: int) -> None:
        self.limit = _FREE_BYTES + GROWTH * received_bytes
        self._spent = 0.0

    def spend(self, cost: float) -> None:
        self._spent += cost
        if self._spent > self.limit:
            raise self.exceeded()

    def exceeded(self) -> RefusedError:
        return RefusedError(
            Reason.TOO_LARGE,
            "the function's return value is nested too deeply, or would need far more memory than its size",
            expected=f"at most {self.limit} bytes",
            next_step=f"Return it in parts, and a large shared part only once. {_TRUST}",
        )
