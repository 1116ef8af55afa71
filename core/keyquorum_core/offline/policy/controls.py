"""The controls matrix: a table of the legal and contractual requirements for each classification.

``controls.yaml`` (docs/reference/controls.md) says where a classification's jobs may run, with which providers, on what
evidence, under how strong a quorum and for how long. A control that is missing is not checked, and the printed table
says ``any``. :mod:`~keyquorum_core.offline.policy.controls_cedar` compiles the matrix to policies.
:mod:`~keyquorum_core.offline.policy.controls_table` prints it for the people who are responsible for it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from typing import Final

from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL, is_printable, normalise_name
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.job.shared_fields import ANYWHERE, DESTINATION
from keyquorum_core.policy.lists import LIST_KINDS

_CLASSIFICATION: Final = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)
_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,46}[a-z0-9])?", re.ASCII)
_TCB: Final = re.compile(r"[a-z0-9-]{1,32}\.[a-z0-9_]{1,32}", re.ASCII)
_SPAN: Final = re.compile(r"([0-9]{1,6})([smhd])", re.ASCII)
_UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}
CEREMONIES: Final = ("enrol", "rotate", "destroy")
_SCHEDULED: Final = ("rotate", "destroy")
AMD: Final = ("Genoa", "Milan", "Turin")
GENERATIONS: Final = (*AMD, "EmeraldRapids", "GraniteRapids", "SapphireRapids", "SierraForest")
"""The processor generations that appraisals report. A test compares them with those of the package ``attestation``."""
MAX_CLASSIFICATIONS: Final = 256


@dataclass(frozen=True, slots=True)
class Preparation:
    """How the owner must have prepared the data. Empty tuples and None require nothing."""

    required: bool = False
    pipelines: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    unprepared: tuple[str, ...] = ()
    maximum_epsilon_micro: int | None = None


@dataclass(frozen=True, slots=True)
class Inspected:
    """The inspection that a machine must have in the inventory. An empty tuple and None accept any."""

    by: tuple[str, ...] = ()
    maximum_age_days: int | None = None


@dataclass(frozen=True, slots=True)
class Approving:
    """``count`` of the people in ``of`` must approve each release, also of other classifications under ``keys``.

    ``reason`` is a pattern for their reason, in which ``*`` stands for any text."""

    of: tuple[str, ...]
    count: int
    keys: tuple[str, ...] = ()
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ClassificationControls:
    """The controls of one classification. Empty sets, 0 and None mean that the control is not checked."""

    classification: str
    description: str
    owners: tuple[str, ...] = ()
    purposes: tuple[str, ...] = ()
    export_classes: tuple[str, ...] | None = None
    regions: tuple[str, ...] = ()
    providers: tuple[str, ...] = ()
    evidence: tuple[str, ...] = ()
    minimum_tcb: Mapping[str, int] = field(default_factory=dict)
    gpu_models: tuple[str, ...] = ()
    development_hardware: bool = False
    data_sets: bool = False
    quorum_custodians: int = 0
    quorum_jurisdictions: int = 0
    ledger: bool = False
    maximum_lifetime: int | None = None
    preparation: Preparation = Preparation()
    lists: tuple[str, ...] = ()
    egress: tuple[str, ...] = ()
    """The only destinations that jobs may ask for. ``*`` means :attr:`services`."""
    services: bool = False
    images: tuple[str, ...] = ()
    excluded_processors: tuple[str, ...] = ()
    inspection: Inspected | None = None
    approvals: Approving | None = None


@dataclass(frozen=True, slots=True)
class Controls:
    """A parsed controls matrix."""

    name: str
    title: str
    rows: tuple[ClassificationControls, ...]
    ceremonies: Mapping[str, int]
    """How many operators must sign each kind of ceremony. Other ceremonies are denied."""
    scheduled: frozenset[str] = frozenset()
    """The ceremonies that a key's own certified policy can schedule, without signatures of operators."""


def read_controls(document: object) -> Controls:
    """Read a parsed ``controls.yaml``. Raises :class:`MalformedError`, which names the wrong member."""
    top = Fields(document, "controls")
    name = _matching(top.text("name", max_length=48), _NAME, "controls: name")
    title = top.text("title", max_length=200)
    given = top.object("classifications")
    names = given.names()
    if not 1 <= len(names) <= MAX_CLASSIFICATIONS:
        raise _bad("controls: bad number of classifications", f"1…{MAX_CLASSIFICATIONS}", len(names))
    rows = tuple(_row(each, given.object(each)) for each in names)
    ceremonies: dict[str, int] = {}
    scheduled: set[str] = set()
    if "ceremonies" in top:
        orders = top.object("ceremonies")
        for each in CEREMONIES:
            if each in orders:
                order = orders.object(each)
                ceremonies[each] = order.integer("operators", 1, 64)
                if each in _SCHEDULED and "scheduled" in order and order.boolean("scheduled"):
                    scheduled.add(each)
                order.done()
        orders.done()
    top.done()
    return Controls(
        name, title, tuple(sorted(rows, key=lambda row: row.classification)), ceremonies, frozenset(scheduled)
    )


def _row(name: str, given: Fields) -> ClassificationControls:
    what = f"controls.classifications.{name[:40]}"
    _matching(name, _CLASSIFICATION, f"{what}: classification")
    out: dict[str, object] = {"description": given.text("description", max_length=500)}
    for each, most in (("owners", 256), ("purposes", 16), ("regions", 256), ("providers", 256), ("gpu_models", 64)):
        if each in given:
            out[each] = _set(given, each, most, what)
    if "egress" in given:
        out["egress"] = _set(given, "egress", 256, what)
        if wrong := [each for each in _texts(out["egress"]) if not DESTINATION.fits(each)]:
            raise _bad(f"{what}.egress", DESTINATION.words, ascii(wrong[0]))
    if "export_classes" in given:
        out["export_classes"] = _set(given, "export_classes", 256, what, blank=True)
    if "evidence" in given:
        out["evidence"] = _set(given, "evidence", 16, what)
        unknown = set(_texts(out["evidence"])) - EVIDENCE_TYPES.keys()
        if unknown:
            raise _bad(f"{what}.evidence: unknown type", ", ".join(sorted(EVIDENCE_TYPES)), ", ".join(sorted(unknown)))
    if "minimum_tcb" in given:
        levels = given.object("minimum_tcb")
        out["minimum_tcb"] = {_matching(n, _TCB, f"{what}.minimum_tcb"): levels.integer(n) for n in levels.names()}
    out |= {each: given.boolean(each) for each in ("development_hardware", "data_sets", "services") if each in given}
    if out.get("services") is False and ANYWHERE in _texts(out.get("egress")):
        raise _bad(f"{what}.services", f'true, because "{ANYWHERE}" in egress permits services', "false")
    if "images" in given:
        out["images"] = _set(given, "images", 256, what)
    if "excluded_processors" in given:
        typed = _set(given, "excluded_processors", len(GENERATIONS), what)
        out["excluded_processors"] = tuple(sorted(set(map(_generation, typed))))
        # A misspelt name would exclude nothing.
        if unknown := set(_texts(out["excluded_processors"])) - set(GENERATIONS):
            raise _bad(f"{what}.excluded_processors", ", ".join(GENERATIONS), ", ".join(sorted(unknown)))
    if "inspection" in given:
        out["inspection"] = _inspection(given.object("inspection"), f"{what}.inspection")
    if "approvals" in given:
        out["approvals"] = _approving(given.object("approvals"), f"{what}.approvals")
    if "quorum" in given:
        quorum = given.object("quorum")
        for each in ("custodians", "jurisdictions"):
            if each in quorum:
                out[f"quorum_{each}"] = quorum.integer(each, 1, 64)
        quorum.done()
    if "logging" in given:
        logging = given.text("logging", max_length=16)
        if logging not in ("ledger", "none"):
            raise _bad(f"{what}.logging", "ledger or none", ascii(logging))
        out["ledger"] = logging == "ledger"
    if "maximum_lifetime" in given:
        out["maximum_lifetime"] = _seconds(given.raw("maximum_lifetime"), f"{what}.maximum_lifetime")
    if "preparation" in given:
        out["preparation"] = _preparation(given.object("preparation"), f"{what}.preparation")
    if "lists" in given:
        out["lists"] = _set(given, "lists", 2, what)
        if not set(_texts(out["lists"])) <= set(LIST_KINDS):
            raise _bad(f"{what}.lists", " or ".join(LIST_KINDS), out["lists"])
    given.done()
    return ClassificationControls(name, **out)  # type: ignore[arg-type]


def _generation(typed: str) -> str:
    """The generation that is meant by a text such as ``sapphire rapids``, or else that text."""
    meant = normalise_name(typed).replace(" ", "")
    return next((generation for generation in GENERATIONS if generation.lower() == meant), typed)


def _approving(given: Fields, what: str) -> Approving:
    people = tuple(_matching(each, PRINCIPAL, f"{what}.of") for each in _set(given, "of", 16, what))
    count = given.integer("count", 1, len(people))
    keys = _set(given, "keys", 64, what) if "keys" in given else ()
    reason = given.text("reason", max_length=200) if "reason" in given else ""
    if not is_printable(reason):
        raise _bad(f"{what}.reason", "a printable pattern", ascii(reason[:60]))
    given.done()
    return Approving(people, count, tuple(_matching(each, KEY_ID, f"{what}.keys") for each in keys), reason)


def _inspection(given: Fields, what: str) -> Inspected:
    by = _set(given, "by", 64, what) if "by" in given else ()
    days = None
    if "maximum_age" in given:
        days, rest = divmod(_seconds(given.raw("maximum_age"), f"{what}.maximum_age"), _UNITS["d"])
        if rest:
            raise _bad(f"{what}.maximum_age", "whole days, such as 180d", "a part of a day")
    given.done()
    return Inspected(by, days)


def _preparation(given: Fields, what: str) -> Preparation:
    out: dict[str, object] = {}
    if "required" in given:
        out["required"] = given.boolean("required")
    for each, most in (("pipelines", 64), ("columns", 1024), ("unprepared", 1024)):
        if each in given:
            out[each] = _set(given, each, most, what)
    if "maximum_epsilon" in given:
        text = given.text("maximum_epsilon", max_length=20)
        try:
            micro = Decimal(text) * 1_000_000
        except InvalidOperation:
            raise _bad(f"{what}.maximum_epsilon", 'a decimal number in quotes, such as "1.5"', ascii(text)) from None
        if not micro.is_finite() or micro < 0 or micro != micro.to_integral_value() or micro > 2**53 - 1:
            raise _bad(f"{what}.maximum_epsilon", "at most six decimals, not below 0", ascii(text))
        out["maximum_epsilon_micro"] = int(micro)
    given.done()
    return Preparation(**out)  # type: ignore[arg-type]


def _set(given: Fields, name: str, most: int, what: str, *, blank: bool = False) -> tuple[str, ...]:
    raw = given.list(name, max_items=most, min_items=1)
    out = []
    for each in raw:
        if not isinstance(each, str) or len(each) > 256 or not is_printable(each) or (not each and not blank):
            hint = "strings (in YAML write 'NO' in quotes)" if isinstance(each, bool) else "printable strings"
            raise _bad(f"{what}.{name}", hint, ascii(each)[:60])
        out.append(each)
    if len(set(out)) != len(out):
        raise _bad(f"{what}.{name}", "each value once", "a repeated value")
    return tuple(sorted(out))


def _texts(value: object) -> tuple[str, ...]:
    return value if isinstance(value, tuple) else ()


def _seconds(value: object, what: str) -> int:
    found = _SPAN.fullmatch(value) if isinstance(value, str) else None
    if found is None or not int(found[1]):
        raise _bad(what, "a duration such as 90m, 12h or 7d", ascii(value)[:40])
    return int(found[1]) * _UNITS[found[2]]


def _matching(text: str, pattern: re.Pattern[str], what: str) -> str:
    if not pattern.fullmatch(text):
        raise _bad(what, pattern.pattern, ascii(text[:60]))
    return text


def _bad(message: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=actual)
