"""Finds out which requests a set of policies cannot distinguish, so that dry runs can share their answers.

Only the status and early advice use this. The decision about a real request always comes from Cedar.

A decision only depends on the values that the policies read. Often it only depends on how these compare with the
constants in the policies:

- For a number, it only matters between which constants it is.
- For a string, it only matters which constant it is, if any.
- For a set of strings, it only matters which constants it contains, and whether it contains other strings.

If a policy uses a value in any other way, the whole value matters.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from cedarpy import pst

from keyquorum_core.policy.facts import MISSING, Entity, Path, PolicyRequest, encode
from keyquorum_core.policy.syntax import Condition, children, path_of, paths_of

_ENTITIES: Final = ("principal", "resource")
_COMPARISONS: Final = frozenset({"eq", "not_eq", "less", "less_eq", "greater", "greater_eq"})
_EQUALITIES: Final = frozenset({"eq", "not_eq"})
_SUBSETS: Final = frozenset({"contains_all", "contains_any", "eq", "not_eq"})


@dataclass(slots=True)
class _Reading:
    """One place of the request, and the constants that it is compared with.

    ``whole`` is true if the policies also use the value in other ways.
    """

    path: Path
    whole: bool = False
    constants: set[object] = field(default_factory=set)
    bounds: list[int] = field(default_factory=list)

    def settle(self) -> None:
        numbers = [each for each in self.constants if isinstance(each, int)]
        self.bounds = sorted({bound for each in numbers for bound in (each, each + 1)})

    def kind(self, value: object) -> object:
        """A value that is equal for all values that the policies cannot distinguish."""
        if value is MISSING or isinstance(value, bool):
            return value
        if not isinstance(value, (str, int, tuple)) and isinstance(value, Mapping):  # the second test is slow
            return encode(value)
        if self.whole:
            return value
        if isinstance(value, int):
            return bisect.bisect_right(self.bounds, value)
        if isinstance(value, tuple):
            return frozenset([each if each in self.constants else None for each in value])
        return value if value in self.constants else None


class Readings:
    """All places of a request that the conditions read."""

    def __init__(self, conditions: Iterable[Condition]) -> None:
        found: dict[Path, _Reading] = {}
        for condition in conditions:
            for path in paths_of(condition.expr):
                found.setdefault(path, _Reading(path))
            for path, constants in _uses(condition.expr, None):
                reading = found.setdefault(path, _Reading(path))
                reading.whole = reading.whole or constants is None
                reading.constants.update(constants or ())
        for path, reading in found.items():
            # If a policy reads a whole record, the whole value of each member matters.
            reading.whole = reading.whole or any(path[:-1][:size] in found for size in range(1, len(path)))
            reading.settle()
        self._readings = tuple(found[path] for path in sorted(found))
        self._of = {head: [each for each in self._readings if each.path[0] == head] for head in _ENTITIES}
        self._others = [each for each in self._readings if each.path[0] not in _ENTITIES]
        self._last: tuple[tuple[object, ...], tuple[object, ...]] = (), ()

    @property
    def paths(self) -> tuple[Path, ...]:
        return tuple(reading.path for reading in self._readings)

    def kind(self, request: PolicyRequest) -> tuple[object, ...]:
        """A key for a cache of answers. Requests with the same key always get the same decision."""
        return (
            request.action,
            request.principal.type,
            self._kind_of("principal", request.principal),
            self._kind_of("resource", request.resource),
            self._kind_of_rest(request),
        )

    def _kind_of_rest(self, request: PolicyRequest) -> tuple[object, ...]:
        """The requests of one second usually have the same action and context."""
        rest = request.action, "approvals" in request.context, request.context_text
        last, kind = self._last  # read once: another thread could put in the kind of another request
        if rest != last:
            kind = tuple([reading.kind(request.value(reading.path)) for reading in self._others])
            self._last = rest, kind
        return kind

    def _kind_of(self, head: str, entity: Entity) -> tuple[object, ...]:
        """The part of :meth:`kind` for the ``principal`` or the ``resource``. The entity keeps it."""
        readings, kind = entity.read
        if readings is not self._of[head]:
            kind = tuple([reading.kind(entity.value(reading.path[1:])) for reading in self._of[head]])
            object.__setattr__(entity, "read", (self._of[head], kind))
        return kind


def _uses(expr: pst.Expr, around: pst.Expr | None) -> Iterator[tuple[Path, set[object] | None]]:
    """Each place that ``expr`` reads, with the constants that it is compared with. None if it is also used
    otherwise."""
    path = path_of(expr)
    if path is not None:
        if isinstance(expr, pst.BinaryOp) and len(path) == 2:  # a tag whose name comes from another value
            yield path, None
            yield from _uses(expr.right, expr)
        else:
            yield path, _constants(expr, around)
        return
    if isinstance(expr, pst.HasAttr) and path_of(expr.base) is not None:
        return  # it only checks whether the value exists, and MISSING is always distinguished
    if isinstance(expr, pst.Is) and isinstance(expr.base, pst.Var) and expr.in_expr is None:
        return  # only the type
    for child in children(expr):
        yield from _uses(child, expr)


def _constants(place: pst.Expr, around: pst.Expr | None) -> set[object] | None:
    match around:
        case None:
            return set() if isinstance(place, pst.BinaryOp) else None  # has_tag, alone
        case pst.UnaryOp(op="not" | "is_empty") | pst.BinaryOp(op="and" | "or"):
            return set()
        case pst.BinaryOp(op=op, left=left, right=right):
            other = right if left is place else left
            if op in _EQUALITIES and isinstance(other, pst.EntityLit):
                return {str(other.value)}
            if op in _COMPARISONS and isinstance(other, pst.LongLit):
                return {other.value}
            if op in _EQUALITIES and isinstance(other, pst.StringLit):
                return {other.value}
            if op == "contains" and left is place and isinstance(other, pst.StringLit):
                return {other.value}
            if op == "contains" and right is place:
                return _strings(other)
            if op in _SUBSETS:
                return _strings(other)
    return None


def _strings(expr: pst.Expr) -> set[object] | None:
    if isinstance(expr, pst.Set) and all(isinstance(each, pst.StringLit) for each in expr.elements):
        return {each.value for each in expr.elements if isinstance(each, pst.StringLit)}
    return None
