"""Keeps a misspelt entry of a list or a ``forbid`` from denying nothing (docs/spec/policy.md, "Spelling").

Signers call :func:`normalise_list` and :func:`require_effective`. No reader refuses a signed document for its spelling,
because custodians of all releases must accept the same documents, and a refused list would deny nothing either.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from cedarpy import pst

from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL, SHA256_HEX, is_pattern, normalise_name, normalise_text
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.policy.facts import EVERY_CLASSIFICATION, Path
from keyquorum_core.policy.lists import MAX_ENTRIES, ControlledList, ListEntry, without_accents
from keyquorum_core.policy.policies import PolicySet
from keyquorum_core.policy.syntax import children, path_of

_FORMS: Final[Mapping[str, tuple[re.Pattern[str], str]]] = {
    "owner": (PRINCIPAL, "an owner's name has only lower-case letters, digits and hyphens"),
    "region": (
        re.compile("[A-Z]{2}|[a-z0-9-]{2,32}"),
        "a region is two capital letters, or 2 to 32 lower-case letters, digits and hyphens",
    ),
    "classification": (
        re.compile(f"[a-z0-9-]{{1,32}}|{re.escape(EVERY_CLASSIFICATION)}"),
        "a classification has only lower-case letters, digits and hyphens",
    ),
    "key": (KEY_ID, "a key's id has only lower-case letters, digits, dots, underscores and hyphens"),
    "purpose": (re.compile("[a-z0-9-]{1,32}"), "a purpose has only lower-case letters, digits and hyphens"),
}
_KIND_AT: Final[Mapping[Path, str]] = {
    ("resource", "owner"): "owner",
    ("resource", "delegate"): "owner",
    ("context", "job_owner"): "owner",
    ("resource", "regions"): "region",
    ("principal", "region"): "region",
    ("resource", "classification"): "classification",
    ("resource", "key"): "key",
    ("resource", "purposes"): "purpose",
    ("context", "job_purposes"): "purpose",
    ("context", "destination"): "destination",
    ("resource", "export_control"): "export class",
    ("principal", "provider"): "provider",
    ("principal", "images"): "image",
}
_COMPARISONS: Final = ("eq", "not_eq", "in", "contains", "contains_any", "contains_all")
_MAY_BE_STAR: Final = ("classification", "destination")
"""Requests can have the value ``*`` here."""
_SENTENCES: Final = ("reason", "columns", "prepared", "unprepared")
"""The attributes whose values can end with a question mark."""


@dataclass(frozen=True, slots=True, order=True)
class Denied:
    """A name that is denied by ``source``, such as ``the sanctions list``."""

    source: str
    kind: str
    name: str

    @property
    def problem(self) -> str:
        """Why no request can have this name. Empty if one can."""
        if self.kind == "owner" and SHA256_HEX.fullmatch(self.name):
            return "owners are listed by name. For a fingerprint, use `keyquorum revoke owner`"
        if self.is_pattern:
            return "names are compared exactly, and are no patterns. List each one, or use `like` in a policy"
        pattern, rule = _FORMS.get(self.kind, (None, ""))
        return "" if pattern is None or pattern.fullmatch(self.name) else rule

    @property
    def is_pattern(self) -> bool:
        if self.kind in _SENTENCES:
            return "*" in self.name
        return is_pattern(self.name) and not (self.name == "*" and self.kind in _MAY_BE_STAR)

    def __str__(self) -> str:
        return f"the {self.kind} {self.name[:64]!a} in {self.source}"


def normalise_list(body: Mapping[str, object], version: int) -> ControlledList:
    """Reads a list as a person has written it. Raises :class:`MalformedError` for an entry that can never match."""
    fields = Fields(dict(body), "controlled list")
    entries: set[ListEntry] = set()
    for item in fields.list("entries", max_items=MAX_ENTRIES):
        entry = Fields(item, "list entry")
        kind, name = normalise_name(entry.text("kind", max_length=16)), entry.text("name", max_length=128)
        typed = entry.texts("classes", max_items=256, max_length=65)
        entry.done()
        classes = tuple({spelling for text in typed for spelling in _class_spellings(text)})
        spellings = _name_spellings(kind, name)
        require_matchable(Denied("the list", kind, spelling) for spelling in spellings)
        entries.update(ListEntry(kind, spelling, classes) for spelling in spellings)
    fields.done()
    # Further spellings can exceed the limits that custodians apply.
    return ControlledList.read(ControlledList(version, entries).body(), version)


def _name_spellings(kind: str, typed: str) -> tuple[str, ...]:
    if kind == "provider":
        return (without_accents(normalise_text(typed)),)
    name = normalise_name(typed)
    # A job's `--region EU` means `eu` or `EU`, whichever the inventory has, so an entry must cover both.
    return (name, name.upper()) if kind == "region" and re.fullmatch("[a-z]{2}", name) else (name,)


def _class_spellings(typed: str) -> set[str]:
    """Custodians of release 0.4 compare exactly, so the usual form, such as ``5A002.a``, is listed too."""
    text = re.sub(r" \*$", "*", normalise_text(typed))
    number, dot, paragraph = text.partition(".")
    return {text, number.upper() + dot + paragraph} if text[:1].isdigit() else {text}


def denied_by_list(source: str, listed: ControlledList) -> set[Denied]:
    """The names in a list."""
    return {Denied(source, entry.kind, entry.name) for entry in listed.entries}


def denied_by_policies(policies: PolicySet) -> set[Denied]:
    """The names whose presence in a request makes a ``forbid`` match.

    A name that exempts a request, as under ``unless``, is left out, because its misspelling denies more."""
    return {
        Denied(f"policy {policy.id}", kind, name)
        for policy in policies.policies
        if policy.effect == "forbid"
        for condition in policy.conditions
        for kind, name in _compared(condition.expr, denies=not condition.negated)
        if name
    }


def _compared(expr: pst.Expr, *, denies: bool) -> Iterator[tuple[str, str]]:
    """Kinds and names. ``denies`` says whether the policy matches when ``expr`` is true, or when it is false."""
    match expr:
        case pst.UnaryOp(op="not", arg=operand):
            yield from _compared(operand, denies=not denies)
        case pst.BinaryOp(op="and" | "or"):
            for operand in children(expr):
                yield from _compared(operand, denies=denies)
        case pst.BinaryOp(op=operator) if operator in _COMPARISONS:
            if denies == (operator != "not_eq"):
                yield from _literals(expr.left, expr.right)
                yield from _literals(expr.right, expr.left)


def _literals(place: pst.Expr, values: pst.Expr) -> Iterator[tuple[str, str]]:
    path = path_of(place) or ()
    kind = _KIND_AT.get(path, path[-1] if path else None)
    for value in values.elements if isinstance(values, pst.Set) else (values,):
        if isinstance(value, pst.EntityLit) and str(value.value.type) == "Owner":
            yield "owner", value.value.id
        elif isinstance(value, pst.StringLit) and kind is not None:
            yield kind, value.value


def _all_compared(expr: pst.Expr) -> Iterator[tuple[str, str]]:
    """Kinds and names, wherever they are in the expression."""
    if isinstance(expr, pst.BinaryOp) and expr.op in _COMPARISONS:
        yield from _literals(expr.left, expr.right)
        yield from _literals(expr.right, expr.left)
    for operand in children(expr):
        yield from _all_compared(operand)


def require_effective(policies: PolicySet) -> None:
    """For a signer. Raises :class:`MalformedError` if a ``forbid`` names what no request can have, or if any policy
    compares with a pattern as if it were ``like``."""
    compared = (
        Denied(f"policy {policy.id}", kind, name)
        for policy in policies.policies
        for condition in policy.conditions
        for kind, name in _all_compared(condition.expr)
    )
    require_matchable(denied_by_policies(policies) | {name for name in compared if name.is_pattern})


def require_matchable(names: Iterable[Denied]) -> None:
    """For a signer. Raises :class:`MalformedError` if no request can have one of these names."""
    for denied in sorted(names):
        if denied.problem:
            message = f"{denied} can never match: {denied.problem}"
            raise MalformedError(Reason.MALFORMED, message, next_step="Correct or remove it. Nothing was signed.")


def ineffective(names: Collection[Denied], regions: Collection[str] = ()) -> list[str]:
    """A sentence for each of these names that denies nothing. ``regions`` are those of the inventory."""
    sentences = []
    for denied in sorted(names):
        problem = denied.problem
        if not problem and denied.kind == "region" and denied.name not in regions:
            other = Denied(denied.source, "region", denied.name.swapcase())
            if other.name in regions and other not in names:
                problem = f"the inventory spells it {other.name!a}"
        if problem:
            sentences.append(f"{denied} has no effect: {problem}")
    return sentences
