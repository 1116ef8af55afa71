"""Reads numbers, dates and truth values from text, and brings text into its normal form.

``1.234`` and ``01/02/2026`` have two readings. A column keeps the readings that fit all its cells so far. If two remain
and give different values, the column is refused, and the error names the setting that decides.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from keyquorum.addons.prepare.input_settings import SPACES, InputSettings, normal
from keyquorum.addons.prepare.reading.table import folded, refusal
from keyquorum_core.errors import MalformedError

ENCODING_ADVICE: Final = 'Save it as UTF-8, or set its code page in [input], for example encoding = "windows-1252".'
_TYPES: Final = {
    "string": (pa.string(), "text"),
    "int64": (pa.int64(), "a whole number"),
    "float64": (pa.float64(), "a number"),
    "bool": (pa.bool_(), "true or false"),
    "date": (pa.date32(), "a date such as 2026-01-31"),
    "timestamp": (pa.timestamp("us"), "a time such as 2026-01-31 14:30"),
}
_TRUE: Final = ("true", "1", "yes", "wahr", "vrai", "vero", "verdadero", "verdadeiro", "waar")
_FALSE: Final = ("false", "0", "no", "falsch", "faux", "falso", "onwaar")
_MONTHS: Final = "january february march april may june july august september october november december"
_MONTH: Final = {name[:size]: str(number) for number, name in enumerate(_MONTHS.split(), 1) for size in (3, 9)}
_DATE: Final = re.compile(
    r"(\d{1,4}|[a-z]{3,9})([-/. ]) ?(\d\d?|[a-z]{3,9}),?\2 ?(\d{1,4})"
    r"(?:(?:t|,? )(\d\d?):(\d\d)(?::(\d\d)(?:[.,](\d{1,6})0*)?)?(?: ?([ap])m)?)?"
)
_ZONED: Final = "zoned"


def _bytes(array: Any) -> Any:
    """The bytes of all cells of a text column, without a copy."""
    if not len(array) or array.buffers()[2] is None:
        return np.empty(0, np.uint8)
    offsets = np.frombuffer(array.buffers()[1], np.int32, len(array) + 1, 4 * array.offset)
    return np.frombuffer(array.buffers()[2], np.uint8)[offsets[0] : offsets[-1]]


def _each(array: Any, change: Callable[[str], object], kind: Any) -> Any:
    """Calls Python once for each distinct value."""
    encoded = array.dictionary_encode()
    return pa.array([change(each) for each in encoded.dictionary.to_pylist()], kind).take(encoded.indices)


def normalised(array: Any) -> Any:
    """Applies :func:`normal` to a text column. Python sees only the cells that can need more than trimming."""
    data = _bytes(array)
    if not len(data) or (data.min() > 0x20 and data.max() < 0x80):
        return array
    array = pc.utf8_trim(array, SPACES)
    if data.max() < 0xCC and 0x0D not in data and 0xA0 not in data:  # NFC changes nothing below U+0300
        return array
    unsure = pc.fill_null(pc.match_substring_regex(array, r"[\r\x{a0}\x{300}-\x{10ffff}]"), False)
    return pc.replace_with_mask(array, unsure, _each(array.filter(unsure), normal, pa.string()))


def _numbers(mark: str, kind: Any, array: Any) -> Any:
    data = _bytes(array)
    if mark == "." or ord(".") not in data:
        with suppress(ValueError):
            plain = pc.replace_substring(array, ",", ".") if mark == "," else array
            plain[:16].cast(kind)  # a cast is slow if it fails for many cells
            return plain.cast(kind)
    groups = "[ '\u2019" + ("," if mark == "." else ".") + "]"
    if len(data) and data.max() >= 0x80:
        array = _each(array, lambda text: folded(text).replace("\u2212", "-"), pa.string())
    array = pc.replace_substring_regex(array, r"^\((.+)\)$|^(.+)-$", r"-\1\2")
    grammar = (
        rf"(?i)^[-+]?((\d*|[1-9]\d?\d?({groups}\d\d\d?)*{groups}\d\d\d)([{mark}]\d*)?(e[-+]?\d+)?|nan|inf(inity)?)$"
    )
    if pc.match_substring_regex(array, grammar).false_count:
        raise ValueError("not a number")
    unused = rf"^\+|{groups}" + (rf"|[{mark}]0*$" if pa.types.is_integer(kind) else "")
    return pc.replace_substring(pc.replace_substring_regex(array, unused, ""), ",", ".").cast(kind)


def _truths(array: Any) -> Any:
    found = pc.index_in(pc.ascii_lower(array), pa.array(_TRUE + _FALSE))
    if found.null_count != array.null_count:
        raise ValueError("not a truth value")
    return pc.less(found, len(_TRUE))


def _moment(order: str, stated: bool, text: str) -> datetime:
    found = _DATE.fullmatch(folded(text))
    if found is None:
        raise ValueError("not a date")
    day, mark, month, year, hour, minute, second, fraction, half = found.groups("0")
    if len(day) == 4 and day.isdigit():
        year, day = day, year
    elif day in _MONTH or (order == "mdy" and month not in _MONTH and (stated or mark != ".")):
        day, month = month, day
    if len(year) != 4 or (half != "0" and int(hour) > 12):
        raise ValueError("the century or the hour is not clear")
    hours = int(hour) if half == "0" else int(hour) % 12 + 12 * (half == "p")
    return datetime(  # noqa: DTZ001 - the cell names no zone
        int(year), int(_MONTH.get(month, month)), int(day), hours, int(minute), int(second), int(fraction.ljust(6, "0"))
    )


def _moments(order: str, stated: bool, kind: Any, array: Any) -> Any:
    exact = pa.timestamp("us", "UTC") if order == _ZONED else kind
    try:
        array[:16].cast(exact)
        return array.cast(exact).cast(kind)
    except ValueError:
        if order == _ZONED:
            raise
    moments = _each(array, partial(_moment, order, stated), pa.timestamp("us"))
    if not moments.cast(kind).cast(moments.type).equals(moments):
        raise ValueError("a date has a time")
    return moments.cast(kind)


class CellReader:
    """Reads one column of one file. With ``point``, the format says that ``1.234`` is a fraction."""

    def __init__(self, name: str, kind: str, settings: InputSettings, *, point: bool = False) -> None:
        self._name, self._settings = name, settings
        self.type, self._words = _TYPES[kind]
        self._point = point and kind == "float64"
        self._nulls = pa.array(["", *map(settings.form, settings.missing)])
        self._readings: list[Callable[[Any], Any]] = [_truths] if kind == "bool" else []
        self._advice = ""
        if kind in ("int64", "float64"):
            self._readings = [partial(_numbers, mark, self.type) for mark in settings.decimal or ".,"]
            self._advice = 'Set decimal = "." or decimal = "," in [input].'
        elif kind in ("date", "timestamp"):
            orders = [settings.date_order] if settings.date_order else ["dmy", "mdy"]
            orders += [_ZONED] if kind == "timestamp" else []
            self._readings = [partial(_moments, each, bool(settings.date_order), self.type) for each in orders]
            self._advice = 'Set date_order = "dmy" (day first) or "mdy" (month first) in [input].'

    def __call__(self, cells: Any, rows: Any) -> Any:
        """Converts cells of UTF-8. ``rows`` are their numbers in the file. Raises :class:`MalformedError`."""
        try:
            cells = cells.cast(pa.string())
        except ValueError:
            row = rows[_first_misfit(lambda part: part.cast(pa.string()), cells)]
            raise refusal(f"row {row} is not UTF-8", ENCODING_ADVICE) from None
        if self._readings or self._settings.normalises:
            cells = normalised(cells)
        absent = pc.is_in(cells, self._nulls) if self._settings.missing else pc.equal(pc.binary_length(cells), 0)
        if absent.true_count:
            cells = pc.if_else(absent, None, cells)
        return self._convert(cells, rows) if self._readings else cells

    def _convert(self, cells: Any, rows: Any) -> Any:
        if self._point and ord(".") in _bytes(cells) and ord(",") not in _bytes(cells):
            del self._readings[1:]
        results = {}
        for reading in self._readings:
            with suppress(ValueError):
                results[reading] = reading(cells)
        if not results:
            at = max(_first_misfit(reading, cells) for reading in self._readings)
            raise self._refusal(
                cells[at],
                rows[at],
                f"is not {self._words}, or is written differently from the rest",
                'Correct the cell or the column\'s type. If it means no value, list it in [input]: missing = ["n/a"].',
            )
        self._readings = list(results)
        first, *others = results.values()
        for other in others:
            differs = pc.or_(pc.less(first, other), pc.greater(first, other))  # false for NaN
            if (at := pc.index(differs, True).as_py()) >= 0:
                raise self._refusal(cells[at], rows[at], "has two readings", self._advice)
        return first

    def _refusal(self, cell: Any, row: int, problem: str, advice: str) -> MalformedError:
        shape = re.sub(r"\d", "9", re.sub(r"[^\W\d]", "x", cell.as_py()[:32]))
        return refusal(f"row {row}, column {self._name!r}: a cell of the form {shape!r} {problem}", advice)


def _first_misfit(reading: Callable[[Any], Any], cells: Any) -> int:
    low, high = 0, len(cells)
    while high - low > 1:
        middle = (low + high) // 2
        try:
            reading(cells[low:middle])
            low = middle
        except ValueError:
            high = middle
    return low
