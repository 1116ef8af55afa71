"""Transforms one column of one batch: tokens, masks, generalisation and random projections.

The functions are vectorised. Where Python must read text values, it reads only the distinct ones, so that a column with
few different values is fast. Errors name the column. Nulls stay null.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from keyquorum.addons.prepare.pipeline import Column, Generalise, Keep, Mask, Projection, Tokenize
from keyquorum.addons.prepare.spellings import ListedValues
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import Reason, RefusedError

TOKEN_DIGITS: Final = 32
Transform = Callable[[Any], Any]


def _text_type(kind: Any) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))


def _refuse_type(name: str, expected: str, kind: Any) -> RefusedError:
    return RefusedError(
        Reason.MALFORMED,
        f"column {name!a} has the wrong type",
        expected=expected,
        actual=str(kind)[:80],
        next_step="For CSV, Excel and JSON Lines, declare the column's type in [types].",
    )


def check_type(name: str, what: Column, kind: Any) -> None:
    """Raises :class:`RefusedError` if the transform does not support the column's Arrow type."""
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    text, whole = _text_type(kind), bool(pa.types.is_integer(kind))
    number = whole or bool(pa.types.is_floating(kind))
    if isinstance(what, Keep):
        return
    if isinstance(what, Tokenize) and not (text or whole):
        raise _refuse_type(name, "text or integers, to tokenize", kind)
    if isinstance(what, Mask) and not text:
        raise _refuse_type(name, "text, to mask", kind)
    if isinstance(what, Generalise):
        if what.bins and not number:
            raise _refuse_type(name, "numbers, for bins", kind)
        if what.date and not (pa.types.is_date(kind) or pa.types.is_timestamp(kind)):
            raise _refuse_type(name, "dates or timestamps", kind)
        if (what.prefix or what.categories is not None) and not text:
            raise _refuse_type(name, "text", kind)


def plain(array: Any) -> Any:
    """Decodes dictionaries and converts large strings to strings, so that text has only one type."""
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    return array.cast(pa.string()) if pa.types.is_large_string(array.type) else array


class Tokenizer:
    """Makes the tokens of one column: the first 16 bytes of HMAC-SHA-256(key of the domain, value), as hex digits.

    The key of a domain is HMAC-SHA-256(``key``, transcript("keyquorum/v1/token-domain", domain)). The value is the
    UTF-8 of a text, or the decimal digits of an integer. ``keep(domain, tokens, values)`` is called with the distinct
    pairs of each batch.
    """

    def __init__(self, key: bytes, domain: str, keep: Callable[[str, list[str], Any], None] | None = None) -> None:
        self._domain = domain
        self._key = hmac.digest(key, transcript("keyquorum/v1/token-domain", domain.encode()), "sha256")
        self._keep = keep

    def __call__(self, array: Any) -> Any:
        encoded = plain(array).cast(pa.string()).dictionary_encode()
        key, digest = self._key, hmac.digest
        values = encoded.dictionary
        tokens = [digest(key, value.encode(), "sha256")[:16].hex() for value in values.to_pylist()]
        if self._keep is not None and tokens:
            self._keep(self._domain, tokens, values)
        return pa.array(tokens, pa.string()).take(encoded.indices)


def mask(what: Mask, array: Any) -> Any:
    """Masks text. A character is a code point. If all characters of a value would be shown, all are masked instead."""
    text = plain(array)
    length = pc.utf8_length(text)
    shown = what.first + what.last
    hidden = pc.if_else(pc.less_equal(length, shown), length, pc.subtract(length, pa.scalar(shown, length.type)))
    middle = pc.binary_repeat(pa.scalar(what.character), hidden)
    whole = pc.greater(length, shown)
    empty = pa.scalar("", pa.string())
    parts = []
    if what.first:
        parts.append(pc.if_else(whole, pc.utf8_slice_codeunits(text, 0, what.first), empty))
    parts.append(middle)
    if what.last:
        parts.append(pc.if_else(whole, pc.utf8_slice_codeunits(text, -what.last, None), empty))
    return pc.binary_join_element_wise(*parts, "", null_handling="emit_null")


def labels(edges: Sequence[float]) -> list[str]:
    """Returns the names of the bins between ``edges`` and outside them. A bin includes its lower edge."""
    shown = [f"{edge:.15g}" for edge in edges]
    inner = [f"[{low}, {high})" for low, high in pairwise(shown)]
    return [f"< {shown[0]}", *inner, f">= {shown[-1]}"]


def _bin(what: Generalise, name: str) -> Transform:
    names = pa.array(labels(what.bins))
    edges = np.asarray(what.bins)

    def transform(array: Any) -> Any:
        values = pc.cast(array, pa.float64())
        finite(values, name, infinite=False)
        indices = np.searchsorted(edges, pc.fill_null(values, 0.0).to_numpy(zero_copy_only=False), side="right")
        mask = values.is_null().to_numpy(zero_copy_only=False)
        return pa.DictionaryArray.from_arrays(pa.array(indices, pa.int32(), mask=mask), names)

    return transform


def _categories(what: Generalise, name: str) -> Transform:
    table = what.categories or {}
    listed = ListedValues(table, name)

    def transform(array: Any) -> Any:
        encoded = plain(array).dictionary_encode()
        categories = [listed.meaning(value) for value in encoded.dictionary.to_pylist()]
        unknown = categories.count(None)
        if unknown and what.other is None:
            raise RefusedError(
                Reason.MALFORMED,
                f"column {name!a} has values without a category",
                expected=f"one of {len(table)} values, or 'other' for the rest",
                actual=f"{unknown} other values in one batch",
            )
        mapped = [what.other if category is None else category for category in categories]
        return pa.array(mapped, pa.string()).take(encoded.indices)

    return transform


def generaliser(what: Generalise, name: str) -> Transform:
    """Returns the transform of one column."""
    if what.bins:
        return _bin(what, name)
    if what.date:
        return lambda array: pc.floor_temporal(array, unit=what.date)
    if what.prefix:
        return lambda array: pc.utf8_slice_codeunits(plain(array), 0, what.prefix)
    return _categories(what, name)


def finite(values: Any, name: str, *, infinite: bool = True) -> None:
    """Raises :class:`RefusedError` if there are NaNs or, with ``infinite``, infinities."""
    bad = pc.is_nan(values)
    if infinite:
        bad = pc.or_kleene(bad, pc.is_inf(values))
    count = pc.sum(pc.cast(bad, pa.int64())).as_py() or 0
    if count:
        raise RefusedError(
            Reason.MALFORMED,
            f"column {name!a} has values that are not numbers",
            expected="finite numbers" if infinite else "no NaN",
            actual=f"{count} of them in one batch",
            next_step="Correct the data, or use 'missing' to give a replacement.",
        )


def numbers(array: Any, name: str, missing: float | None) -> Any:
    """Returns the column as a NumPy array of float64.

    NaN, infinity and null are replaced with ``missing``. If it is ``None``, they are refused.
    """
    values = pc.cast(array, pa.float64(), safe=False)
    if missing is None:
        finite(values, name)
        if values.null_count:
            raise RefusedError(
                Reason.MALFORMED,
                f"column {name!a} has nulls",
                expected="a number in every row",
                actual=f"{values.null_count} nulls in one batch",
                next_step="Correct the data, or use 'missing' to give a replacement.",
            )
        return values.to_numpy(zero_copy_only=False)
    found = pc.fill_null(values, missing).to_numpy(zero_copy_only=False)
    return np.where(np.isfinite(found), found, missing)


def projector(what: Projection, key: bytes) -> Callable[[Any], list[Any]]:
    """Returns a function that computes the random projection of a batch: x·R.

    R is a matrix of columns × dimensions with entries ±1/√dimensions (Achlioptas 2003). It preserves distances up to
    the Johnson–Lindenstrauss bound. The signs for a column are the bits, least significant first, of HMAC-SHA-256(key,
    transcript("keyquorum/v1/projection", name, column) ‖ u32be(block)), block after block.
    """
    rows = []
    for column in what.columns:
        seed = transcript("keyquorum/v1/projection", what.name.encode(), column.encode())
        blocks = -(-what.dimensions // 256)
        stream = b"".join(hmac.digest(key, seed + block.to_bytes(4, "big"), "sha256") for block in range(blocks))
        bits = np.unpackbits(np.frombuffer(stream, np.uint8), bitorder="little")[: what.dimensions]
        rows.append(np.where(bits == 1, 1.0, -1.0))
    matrix = np.stack(rows) / np.sqrt(what.dimensions)

    def transform(batch: Any) -> list[Any]:
        table = np.stack([numbers(batch.column(name), name, what.missing) for name in what.columns], axis=1)
        projected = table @ matrix
        if not np.isfinite(projected).all():
            raise RefusedError(Reason.MALFORMED, f"projection {what.name} overflows", expected="smaller numbers")
        return [pa.array(np.ascontiguousarray(projected[:, number])) for number in range(what.dimensions)]

    return transform
