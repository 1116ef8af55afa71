"""Reads the members that several sections of the reference values have in common."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason

MAX_ROOTS = 64


def bad(what: str, member: str, expected: str, actual: object) -> MalformedError:
    """The error for a member of ``what`` with a value that is not allowed."""
    return MalformedError(Reason.MALFORMED, f"{what}: bad field {member!r}", expected=expected, actual=actual)


def hex_values(
    fields: Fields, what: str, name: str, size: int, *, minimum: int, maximum: int, zeros: bool = True
) -> frozenset[bytes]:
    """Read a list of distinct values of ``size`` bytes in lower-case hex. If ``zeros`` is false, no value may be all
    zeros."""
    texts = fields.texts(name, min_items=minimum, max_items=maximum, max_length=2 * size)
    values = [Fields({name: each}, what).hex(name, size) for each in texts]
    if not zeros and not all(any(each) for each in values):
        raise bad(what, name, "values that are not all zeros", "zeros")
    unique(what, name, values)
    return frozenset(values)


def unique(what: str, name: str, values: Collection[object]) -> None:
    """Raises :class:`MalformedError` if a value occurs twice."""
    if len(set(values)) != len(values):
        raise bad(what, name, "each value once", "a repeated value")


def pinned_roots(
    fields: Fields, what: str, vendor: str, **known: Iterable[str]
) -> tuple[dict[str, frozenset[str]], frozenset[str]]:
    """Read the lists of the vendor's roots, by name, and ``development_roots``. A root is given as SHA-256 of its
    SubjectPublicKeyInfo in hex.

    ``known`` are the vendor's root keys for each list. A list can be empty only if there are development roots. A
    vendor's root in ``development_roots``, or another root in a vendor's list, is refused.
    """
    lists = {
        name: frozenset(each.hex() for each in hex_values(fields, what, name, 32, minimum=0, maximum=MAX_ROOTS))
        for name in (*known, "development_roots")
    }
    development = lists.pop("development_roots")
    for name, given in lists.items():
        if given - set(known[name]):
            raise bad(what, name, f"only {vendor}'s roots; put other roots in development_roots", "other roots")
        if not given | development:
            raise bad(what, name, "at least one root, here or in development_roots", "none")
    if development & {root for roots in known.values() for root in roots}:
        raise bad(what, "development_roots", f"no roots of {vendor}", f"a root of {vendor}")
    return lists, development


def one_of(fields: Fields, what: str, name: str, *choices: str) -> str:
    """Read a text that must be one of ``choices``."""
    value = fields.text(name, max_length=64)
    if value not in choices:
        raise bad(what, name, " or ".join(choices), value)
    return value


def until(fields: Fields) -> int | None:
    """Read the end of a grace period: the last unix second in which a value is accepted. ``None`` if the member is
    missing, which means that there is no end."""
    return fields.integer("until", 1) if "until" in fields else None
