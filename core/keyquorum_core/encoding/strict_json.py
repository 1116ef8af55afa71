"""Parses untrusted JSON: limits its size, and refuses unknown members.

Signed documents are RFC 8785 JSON. Duplicate members, floating-point numbers and values out of bounds are also refused.
So two implementations cannot read the same bytes differently.
"""

from __future__ import annotations

import binascii
import json
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any, NoReturn

from keyquorum_core.encoding import jcs
from keyquorum_core.errors import MalformedError, Reason

# The last quote is optional. Otherwise a string without an end is searched again from each quote in it, for hours.
_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?', re.DOTALL)
_HEX = re.compile(r"[0-9a-f]*")
_CONTROL = re.compile(r"[\x00-\x09\x0b-\x1f]")
_BRACKET = re.compile(rb"[\[\]{}]")
_STRING_OR_VALUE = re.compile(_STRING.pattern + rb"|([\[{,])", re.DOTALL)
_MAX_VALUES = 1 << 19
_SPLIT_BYTES = 1 << 18
_HARMLESS_BYTES = 1 << 16
_MAX_INTEGER = 2**53 - 1  # the range of exact integers in I-JSON, which RFC 8785 §3.2.2.3 requires


def loads(data: bytes, what: str, *, max_bytes: int = 1 << 20, max_depth: int = 32, max_digits: int = 0) -> object:
    """Parse UTF-8 JSON. ``what`` names the document in errors. Raises :class:`MalformedError`.

    Integers must be exact in all JSON parsers, unless ``max_digits`` is set. Do not set it for signed documents."""
    if len(data) > max_bytes:
        raise MalformedError(
            Reason.TOO_LARGE,
            f"{what} is too large",
            expected=f"at most {max_bytes} bytes",
            actual=f"{len(data)} bytes",
        )
    if _deeper_than(data, max_depth):
        raise MalformedError(Reason.MALFORMED, f"{what} is nested too deeply", expected=f"at most {max_depth} levels")

    try:
        parsed: object = _decoder(what, max_digits).decode(data.decode("utf-8"))
        if b"\\u" in data:  # only an escape can give a lone surrogate, which is not valid UTF-8
            json.dumps(parsed, ensure_ascii=False).encode("utf-8")
    except UnicodeEncodeError:
        raise MalformedError(Reason.MALFORMED, f"{what} contains a string that is not valid Unicode") from None
    except (ValueError, RecursionError) as error:
        raise MalformedError(Reason.MALFORMED, f"{what} is not JSON", actual=type(error).__name__) from None
    return parsed


def require_few_values(data: bytes, what: str, limit: int = _MAX_VALUES) -> None:
    """Raises :class:`MalformedError` if JSON has more than ``limit`` commas and opening brackets outside of strings.

    Call it before :func:`loads`: an empty list has 2 bytes, and takes 40 times as much memory."""
    if len(data) <= limit or sum(map(data.count, b'[{,"')) <= limit:
        return
    values = 0
    for tokens, found in enumerate(_STRING_OR_VALUE.finditer(data)):
        values += found.lastindex or 0
        # In valid JSON, at most a name and a text follow each of them.
        if values > limit or tokens > 3 * limit:
            raise MalformedError(
                Reason.MALFORMED, f"{what} has too many values", expected=f"at most {limit}", actual="more"
            )


def compact(data: bytes, max_bytes: int) -> bytes:
    """JSON without needless white space and escapes. Small data stays as it is, and so does what :func:`loads` refuses.

    Anyone can pad a signed envelope until it is too large for its next reader. So use this before storing one."""
    if len(data) <= _HARMLESS_BYTES or not any(each in data for each in b" \t\r\n\\"):
        return data
    try:
        parsed = loads(data, "an envelope", max_bytes=max_bytes)
    except MalformedError:
        return data
    return json.dumps(parsed, separators=(",", ":"), ensure_ascii=False).encode()


@lru_cache(maxsize=256)  # making a decoder takes longer than reading a small document
def _decoder(what: str, max_digits: int) -> json.JSONDecoder:
    def pairs(items: list[tuple[str, Any]]) -> dict[str, Any]:
        out = dict(items)
        if len(out) != len(items):
            raise MalformedError(Reason.MALFORMED, f"{what} repeats a field name")
        return out

    def no_float(text: str) -> NoReturn:
        raise MalformedError(Reason.MALFORMED, f"{what} contains a number that is not an integer", actual=text[:40])

    def integer(text: str) -> int:
        if len(text) > (max_digits or 17) or (not max_digits and abs(int(text)) > _MAX_INTEGER):
            raise MalformedError(Reason.MALFORMED, f"{what} contains an integer out of range", actual=text[:40])
        return int(text)

    return json.JSONDecoder(object_pairs_hook=pairs, parse_float=no_float, parse_constant=no_float, parse_int=integer)


def _deeper_than(data: bytes, limit: int) -> bool:
    """Whether brackets are nested deeper than ``limit``.

    This does not use recursion. The JSON parser does, so the check must come first.
    """
    if data.count(b"[") + data.count(b"{") <= limit:
        return False
    depth = 0
    # Without escapes, every second piece between quotes is a string. A split is much faster, but needs more memory.
    plain = len(data) <= _SPLIT_BYTES and b"\\" not in data
    for bracket in _BRACKET.findall(b"".join(data.split(b'"')[::2]) if plain else _STRING.sub(b"", data)):
        depth += 1 if bracket in b"[{" else -1
        if depth > limit:
            return True
    return False


def is_canonical_base64(text: str, decoded: bytes) -> bool:
    """Whether ``text`` is the only encoding of ``decoded``, which a strict decoder has made from it.

    Such a decoder takes nothing but the alphabet, and padding at the end. So only the end can differ."""
    whole = len(decoded) // 3
    return text[4 * whole :] == binascii.b2a_base64(decoded[3 * whole :], newline=False).decode()


def _has_controls(text: str) -> bool:
    return _CONTROL.search(text) is not None


def _similar(name: str, names: Iterable[str]) -> str | None:
    """The one of the first ``names`` that differs from ``name`` only by a typing mistake."""
    from difflib import get_close_matches

    short = {each[:64].lower(): each[:64] for each in islice(names, 64)}
    return next((short[each] for each in get_close_matches(name[:64].lower(), short, 1, 0.8)), None)


def kind_of(value: object) -> str:
    """Name a parsed value's type for an error, without the value, which could be a secret."""
    kinds = {type(None): "an empty value", str: "a string", list: "a list", dict: "an object", bool: "true or false"}
    return (kinds | {int: "a whole number", float: "a decimal number"}).get(type(value), f"a {type(value).__name__}")


class Fields:
    """Reads the members of a JSON object one by one, and checks their types and bounds.

    Each method removes the member that it reads. Call :meth:`done` at the end: it refuses the members that are left,
    and lists those that the caller asked for.
    All methods raise :class:`MalformedError`, which names the document and the member.
    """

    def __init__(self, value: object, what: str) -> None:
        if not isinstance(value, dict):
            raise MalformedError(Reason.MALFORMED, f"{what} is not an object", expected="object", actual=kind_of(value))
        self._members: dict[str, object] = dict(value)
        self.what = what
        self._valid: set[str] = set()

    def __contains__(self, name: str) -> bool:
        self._valid.add(name)
        return name in self._members

    def _fail(self, name: str, expected: str, actual: object) -> NoReturn:
        shown = actual if isinstance(actual, int | bool) else kind_of(actual)
        raise MalformedError(Reason.MALFORMED, f"{self.what}: bad field {name!r}", expected=expected, actual=shown)

    def raw(self, name: str, expected: str = "value") -> object:
        """The parsed value without any checks. The caller must check it. ``expected`` is shown if it is missing."""
        self._valid.add(name)
        if name not in self._members:
            similar = _similar(name, self._members)
            raise MalformedError(
                Reason.MALFORMED,
                f"{self.what}: field {name!r} is missing",
                expected=expected,
                actual="nothing" if similar is None else f"only the similar {similar!a}",
            )
        return self._members.pop(name)

    def text(self, name: str, *, max_length: int = 256, allow_empty: bool = False) -> str:
        """A string of at most ``max_length`` characters, without control characters."""
        value = self.raw(name, "string")
        if not isinstance(value, str) or len(value) > max_length or (not value and not allow_empty):
            self._fail(name, f"string of at most {max_length} characters", value)
        if _has_controls(value):
            self._fail(name, "string without control characters", value)
        return value

    def literal(self, name: str, expected: str) -> str:
        """A string that must be equal to ``expected``."""
        value = self.raw(name, repr(expected))
        if value != expected:
            shown = value[:60] if isinstance(value, str) else kind_of(value)
            raise MalformedError(Reason.MALFORMED, f"{self.what}: bad field {name!r}", expected=expected, actual=shown)
        return expected

    def integer(self, name: str, minimum: int = 0, maximum: int = _MAX_INTEGER) -> int:
        value = self.raw(name, "integer")
        if not isinstance(value, int) or isinstance(value, bool) or not minimum <= value <= maximum:
            self._fail(name, f"integer in {minimum}…{maximum}", value)
        return value

    def boolean(self, name: str) -> bool:
        value = self.raw(name, "true or false")
        if not isinstance(value, bool):
            self._fail(name, "true or false", value)
        return value

    def hex(self, name: str, size: int) -> bytes:
        """Exactly ``size`` bytes as lower-case hex."""
        value = self.raw(name, f"{size} bytes as lower-case hex")
        if not isinstance(value, str) or len(value) != 2 * size or not _HEX.fullmatch(value):
            self._fail(name, f"{size} bytes as lower-case hex", value)
        return bytes.fromhex(value)

    def base64(self, name: str, *, max_bytes: int = 1 << 20, min_bytes: int = 1) -> bytes:
        """Standard, padded, canonical base64 of ``min_bytes`` … ``max_bytes`` bytes."""
        value = self.raw(name, "base64")
        if not isinstance(value, str) or len(value) > 4 * (max_bytes // 3 + 1):
            self._fail(name, f"base64 of at most {max_bytes} bytes", value)
        try:
            out = binascii.a2b_base64(value, strict_mode=True)
        except ValueError:
            self._fail(name, "standard base64", value)
        if not min_bytes <= len(out) <= max_bytes or not is_canonical_base64(value, out):
            self._fail(name, f"canonical base64 of {min_bytes}…{max_bytes} bytes", value)
        return out

    def list(self, name: str, *, max_items: int, min_items: int = 0) -> list[object]:
        value = self.raw(name, "list")
        if not isinstance(value, list) or not min_items <= len(value) <= max_items:
            self._fail(name, f"list of {min_items}…{max_items} items", len(value) if isinstance(value, list) else value)
        return list(value)

    def objects(self, name: str, *, max_items: int, min_items: int = 0) -> Iterator[Fields]:
        """A list of objects."""
        what = f"{self.what}.{name}"
        return (Fields(item, what) for item in self.list(name, max_items=max_items, min_items=min_items))

    def texts(self, name: str, *, max_items: int, min_items: int = 0, max_length: int = 256) -> tuple[str, ...]:
        """A list of non-empty strings."""
        out = self.list(name, max_items=max_items, min_items=min_items)
        for item in out:
            if not isinstance(item, str) or not 0 < len(item) <= max_length or _has_controls(item):
                self._fail(name, f"list of strings of 1…{max_length} characters without control characters", item)
        return tuple(str(item) for item in out)

    def hexes(self, name: str, size: int, *, max_items: int) -> tuple[bytes, ...]:
        """A list of :meth:`hex`, all of ``size`` bytes."""
        values = self.list(name, max_items=max_items)
        texts = [value for value in values if isinstance(value, str) and len(value) == 2 * size]
        joined = "".join(texts)
        if len(texts) != len(values) or not _HEX.fullmatch(joined):
            self._fail(name, f"list of {size} bytes each as lower-case hex", values)
        raw = bytes.fromhex(joined)
        return tuple([raw[start : start + size] for start in range(0, len(raw), size)])

    def rest(self) -> dict[str, object]:
        """All members that were not read yet. They then count as read."""
        taken, self._members = self._members, {}
        return taken

    def names(self) -> tuple[str, ...]:
        """The names of the members that were not read yet."""
        return tuple(self._members)

    def done(self) -> None:
        """Raise :class:`MalformedError` if there are members that were not read."""
        if self._members:
            valid = sorted(self._valid)
            similar = _similar(min(self._members), valid)
            raise MalformedError(
                Reason.MALFORMED,
                f"{self.what} has unknown fields",
                expected=f"only {', '.join(valid)[:1000]}" if valid else "no fields",
                actual=", ".join(sorted(self._members))[:200],
                next_step="" if similar is None else f"Did you mean {similar!a}?",
            )

    def object(self, name: str) -> Fields:
        return Fields(self.raw(name, "object"), f"{self.what}.{name}")


def canonical(payload: bytes, what: str, max_bytes: int) -> Fields:
    """Parse an object that must be canonical JSON (RFC 8785). Raises :class:`MalformedError` for any other encoding."""
    value = loads(payload, what, max_bytes=max_bytes)
    if not jcs.is_encoding(payload, value):
        raise MalformedError(Reason.MALFORMED, f"{what} is not canonical JSON", expected="RFC 8785")
    return Fields(value, what)
