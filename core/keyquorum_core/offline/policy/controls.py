"""The controls matrix: a table of the legal and contractual requirements for each classification.

``controls.yaml`` (docs/reference/controls.md) says where a classification's jobs may run, with which providers, on what
evidence, under how strong a quorum and for how long. A control that is missing is not checked, and the printed table
says ``any``. :mod:`~keyquorum_core.offline.policy.controls_cedar` compiles the matrix to policies.
:mod:`~keyquorum_core.offline.policy.controls_table` prints it for the people who are responsible for it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from typing import Annotated, Any, Final

from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL, is_printable, normalise_name, refuse_patterns
from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    INTEGER,
    TABLE,
    TEXT,
    TEXTS,
    ManualTable,
    Setting,
    SettingsTable,
    choice,
    inline,
    integer,
    read_table,
    section,
    table,
    take_values,
    text,
)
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
_COLUMN_LISTS: Final = ("columns", "unprepared")
CEREMONIES: Final = ("enrol", "rotate", "destroy")
AMD: Final = ("Genoa", "Milan", "Turin")
GENERATIONS: Final = (*AMD, "EmeraldRapids", "GraniteRapids", "SapphireRapids", "SierraForest")
"""The processor generations that appraisals report. A test compares them with those of the package ``attestation``."""
MAX_CLASSIFICATIONS: Final = 256


def _bad(message: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=actual)


def _matching(value: str, pattern: re.Pattern[str], what: str) -> str:
    if not pattern.fullmatch(value):
        raise _bad(what, pattern.pattern, ascii(value[:60]))
    return value


def _set(
    most: int, check: Callable[[tuple[str, ...], str], tuple[str, ...]] | None = None, *, blank: bool = False
) -> Setting:
    """1 … ``most`` different strings, which are sorted. ``check`` gets them and the setting's name for its errors."""

    def read(fields: Fields, name: str) -> tuple[str, ...]:
        what = f"{fields.what}.{name}"
        values = []
        for value in fields.list(name, max_items=most, min_items=1):
            if not isinstance(value, str) or len(value) > 256 or not is_printable(value) or (not value and not blank):
                hint = "strings (in YAML write 'NO' in quotes)" if isinstance(value, bool) else "printable strings"
                raise _bad(what, hint, ascii(value)[:60])
            values.append(value)
        if len(set(values)) != len(values):
            raise _bad(what, "each value once", "a repeated value")
        if check is not None:
            return check(tuple(sorted(values)), what)
        # A column can be named after a question.
        refuse_patterns((value.removesuffix("?") if name in _COLUMN_LISTS else value for value in values), what)
        return tuple(sorted(values))

    return TEXTS.read_by(read)


def _set_matching(most: int, pattern: re.Pattern[str]) -> Setting:
    return _set(most, lambda values, what: tuple(_matching(value, pattern, what) for value in values))


def _destinations(destinations: tuple[str, ...], what: str) -> tuple[str, ...]:
    if wrong := [destination for destination in destinations if not DESTINATION.fits(destination)]:
        raise _bad(what, DESTINATION.words, ascii(wrong[0]))
    return destinations


def _evidence_types(types: tuple[str, ...], what: str) -> tuple[str, ...]:
    if unknown := set(types) - EVIDENCE_TYPES.keys():
        raise _bad(f"{what}: unknown type", ", ".join(sorted(EVIDENCE_TYPES)), ", ".join(sorted(unknown)))
    return types


def _generation(typed: str) -> str:
    """The generation that is meant by a text such as ``sapphire rapids``, or else that text."""
    meant = normalise_name(typed).replace(" ", "")
    return next((generation for generation in GENERATIONS if generation.lower() == meant), typed)


def _generations(typed: tuple[str, ...], what: str) -> tuple[str, ...]:
    generations = set(map(_generation, typed))
    # A misspelt name would exclude nothing.
    if unknown := generations - set(GENERATIONS):
        raise _bad(what, ", ".join(GENERATIONS), ", ".join(sorted(unknown)))
    return tuple(sorted(generations))


def _list_kinds(kinds: tuple[str, ...], what: str) -> tuple[str, ...]:
    if not set(kinds) <= set(LIST_KINDS):
        raise _bad(what, " or ".join(LIST_KINDS), kinds)
    return kinds


def _tcb_levels(fields: Fields, name: str) -> dict[str, int]:
    levels = fields.object(name)
    return {_matching(component, _TCB, levels.what): levels.integer(component) for component in levels.names()}


def _is_logged(fields: Fields, name: str) -> bool:
    logging = fields.text(name, max_length=16)
    if logging not in ("ledger", "none"):
        raise _bad(f"{fields.what}.{name}", "ledger or none", ascii(logging))
    return logging == "ledger"


def _seconds(fields: Fields, name: str) -> int:
    value = fields.raw(name)
    span = _SPAN.fullmatch(value) if isinstance(value, str) else None
    if span is None or not int(span[1]):
        raise _bad(f"{fields.what}.{name}", "a duration such as 90m, 12h or 7d", ascii(value)[:40])
    return int(span[1]) * _UNITS[span[2]]


def _days(fields: Fields, name: str) -> int:
    days, rest = divmod(_seconds(fields, name), _UNITS["d"])
    if rest:
        raise _bad(f"{fields.what}.{name}", "whole days, such as 180d", "a part of a day")
    return days


def _millionths(fields: Fields, name: str) -> int:
    number, what = fields.text(name, max_length=20), f"{fields.what}.{name}"
    try:
        micro = Decimal(number) * 1_000_000
    except InvalidOperation:
        raise _bad(what, 'a decimal number in quotes, such as "1.5"', ascii(number)) from None
    if not micro.is_finite() or micro < 0 or micro != micro.to_integral_value() or micro > 2**53 - 1:
        raise _bad(what, "at most six decimals, not below 0", ascii(number))
    return int(micro)


def _approving(fields: Fields, name: str) -> Approving:
    given = fields.object(name)
    approving = read_table(Approving, given)
    Fields({"count": approving.count}, given.what).integer("count", 1, len(approving.of))
    if not is_printable(approving.reason):
        raise _bad(f"{given.what}.reason", "a printable pattern", ascii(approving.reason[:60]))
    return approving


@dataclass(frozen=True, slots=True)
class Preparation:
    """How the owner must have prepared the data. Empty tuples and None require nothing."""

    required: Annotated[bool, BOOLEAN] = False
    """``true``: a job with files has [prepared](../guides/owner/prepare.md) data. Policy id: ``NAME.prepared``."""
    pipelines: Annotated[tuple[str, ...], _set(64)] = ()
    """Only pipelines with these SHA-256 digests were used. Policy id: ``NAME.pipelines``."""
    columns: Annotated[tuple[str, ...], _set(1024)] = ()
    """The prepared data has only these columns. Policy id: ``NAME.columns``."""
    unprepared: Annotated[tuple[str, ...], _set(1024)] = ()
    """The job has only these other files. Policy id: ``NAME.unprepared``."""
    maximum_epsilon_micro: Annotated[int | None, TEXT.read_by(_millionths).named("maximum_epsilon")] = None
    """Its epsilon is at most this text, such as ``"1.0"``. Policy id: ``NAME.epsilon``."""


@dataclass(frozen=True, slots=True)
class Inspected:
    """The inspection that a machine must have in the inventory. An empty tuple and None accept any."""

    by: Annotated[tuple[str, ...], _set(64)] = ()
    """One of these has inspected it."""
    maximum_age_days: Annotated[int | None, TEXT.read_by(_days).named("maximum_age")] = None
    """Its greatest age in whole days, such as ``180d``."""


@dataclass(frozen=True, slots=True)
class Approving:
    """``count`` of the people in ``of`` must approve each release, also of other classifications under ``keys``."""

    of: Annotated[tuple[str, ...], _set_matching(16, PRINCIPAL)]
    """Up to 16 people."""
    count: Annotated[int, INTEGER.read_by(lambda fields, name: fields.raw(name, "integer"))]
    """So many of them."""
    keys: Annotated[tuple[str, ...], _set_matching(64, KEY_ID)] = ()
    """Every release of these keys needs the approvals too. Policy id: ``NAME.approvals.keys``."""
    reason: Annotated[str, text(200)] = ""
    """A pattern for their reason, in which ``*`` stands for any text."""


@dataclass(frozen=True, slots=True)
class ClassificationControls:
    """The controls of one classification. Empty sets, 0 and None mean that the control is not checked."""

    classification: str
    description: Annotated[str, text(500)]
    """This kind of data, for people."""
    owners: Annotated[tuple[str, ...], _set(256)] = ()
    """The job's owner is one of these. Policy id: ``NAME.owner``."""
    purposes: Annotated[tuple[str, ...], _set(16)] = ()
    """The job names a purpose, and only these. ``tokenize`` and ``data`` are those of [key
    requests](../spec/key-request.md), which need no evidence and no preparation. Policy id: ``NAME.purpose``."""
    export_classes: Annotated[tuple[str, ...] | None, _set(256, blank=True)] = None
    """Its export control class is one of these; ``""`` means no class. Policy id: ``NAME.export-class``."""
    regions: Annotated[tuple[str, ...], _set(256)] = ()
    """The manifest allows only these (``NAME.regions``), and the worker is in one. Policy id: ``NAME.region``."""
    providers: Annotated[tuple[str, ...], _set(256)] = ()
    """One of these runs the worker. Policy id: ``NAME.provider``."""
    evidence: Annotated[tuple[str, ...], _set(16, _evidence_types)] = ()
    """The manifest asks for all of it (``NAME.evidence-asked``), and the worker gave all of it. Policy id:
    ``NAME.evidence``."""
    minimum_tcb: Annotated[Mapping[str, int], TABLE.read_by(_tcb_levels)] = field(default_factory=dict)
    """Each ``TYPE.COMPONENT`` is reported, and at least this new. Policy id: ``NAME.tcb.TYPE.COMPONENT``."""
    gpu_models: Annotated[tuple[str, ...], _set(64)] = ()
    """The worker has GPUs, only with these chips, [named as in their certificates](../spec/evidence-nvidia.md#gpus),
    such as ``GH100`` (H100, H200). Policy id: ``NAME.gpu``."""
    development_hardware: Annotated[bool, BOOLEAN] = False
    """``true`` permits simulated chips. Policy id: ``NAME.development``."""
    data_sets: Annotated[bool, BOOLEAN] = False
    """``true`` lets jobs read [data sets](../guides/owner/data.md#data-sets) of this classification. Policy id:
    ``NAME.data-sets``."""
    quorum_custodians: int = 0
    quorum_jurisdictions: int = 0
    ledger: Annotated[bool, choice("ledger", "none").read_by(_is_logged).named("logging")] = False
    """``ledger``: the ledger shows the release. Policy id: ``NAME.logging``. Default: not checked."""
    maximum_lifetime: Annotated[int | None, TEXT.read_by(_seconds)] = None
    """The manifest is valid for at most this time: ``90m``, ``12h``, ``7d``. Policy id: ``NAME.lifetime``."""
    preparation: Annotated[Preparation, table(Preparation)] = Preparation()
    lists: Annotated[tuple[str, ...], _set(2, _list_kinds)] = ()
    """No entry of these [lists](#lists) applies: ``export``, ``sanctions``. An entry about the worker denies as
    ``NAME.LIST-list-worker``. Policy id: ``NAME.LIST-list``."""
    egress: Annotated[tuple[str, ...], _set(256, _destinations)] = ()
    """The job's ``[egress]`` names only these, such as ``qpu.example.com:443``. Policy id: ``NAME.egress``. Default: no
    destination."""
    services: Annotated[bool, BOOLEAN] = False
    """``true`` permits [services](../guides/owner/services.md). So does ``"*"`` in ``egress``, which permits no
    destination. Policy id: ``NAME.services``."""
    images: Annotated[tuple[str, ...], _set(256)] = ()
    """The evidence measures a named image, and only [these](../spec/evidence.md#roles). Policy id: ``NAME.image``."""
    excluded_processors: Annotated[tuple[str, ...], _set(len(GENERATIONS), _generations)] = ()
    """The evidence proves a [generation](#processors), and none of these. Policy id: ``NAME.processor``."""
    inspection: Annotated[Inspected | None, table(Inspected)] = None
    """The inventory has an inspection of the machine. ``{}`` accepts any. Policy id: ``NAME.inspection``."""
    approvals: Annotated[Approving | None, table(Approving).read_by(_approving)] = None
    """Named people have [approved](../spec/approval.md) the release, also one to the owner. Policy id:
    ``NAME.approvals``."""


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


class _QuorumTable(SettingsTable):
    custodians: Annotated[int, integer(1, 64)] = 0
    """So many custodians would have to collude."""
    jurisdictions: Annotated[int, integer(1, 64)] = 0
    """They would come from so many jurisdictions."""


def _take_controls(fields: Fields, _: str) -> dict[str, Any]:
    return take_values(ClassificationControls, fields)


class _ClassificationTable(SettingsTable):
    controls: Annotated[dict[str, Any], inline(ClassificationControls).read_by(_take_controls)]
    quorum: Annotated[_QuorumTable, table(_QuorumTable)] = _QuorumTable()
    """The key's rule is at least this strong. Policy id: ``NAME.quorum``."""


class _Classifications(SettingsTable):
    NAME: Annotated[Fields, section(_ClassificationTable), ManualTable("controls")]


class _Order(SettingsTable):
    operators: Annotated[int, integer(1, 64)]
    """So many operators must sign the order."""


class _SchedulableOrder(_Order):
    scheduled: Annotated[bool, BOOLEAN] = False
    """``true`` also permits what the key's own policy orders without a signature."""


class _Ceremonies(SettingsTable):
    enrol: Annotated[_Order | None, table(_Order)] = None
    rotate: Annotated[_SchedulableOrder | None, table(_SchedulableOrder)] = None
    destroy: Annotated[_SchedulableOrder | None, table(_SchedulableOrder)] = None


class ControlsFile(SettingsTable):
    """The top level of controls.yaml."""

    name: Annotated[str, text(48).then(lambda name: _matching(name, _NAME, "controls: name"))]
    """A short name."""
    title: Annotated[str, text(200)]
    """A title for people."""
    classifications: Annotated[Fields, section(_Classifications)]
    """1 to 256 kinds of data, each with its controls."""
    ceremonies: Annotated[_Ceremonies, table(_Ceremonies)] = _Ceremonies()


def read_controls(document: object) -> Controls:
    """Read a parsed ``controls.yaml``. Raises :class:`MalformedError`, which names the wrong member."""
    file = read_table(ControlsFile, Fields(document, "controls"))
    names = file.classifications.names()
    if not 1 <= len(names) <= MAX_CLASSIFICATIONS:
        raise _bad("controls: bad number of classifications", f"1…{MAX_CLASSIFICATIONS}", len(names))
    rows = tuple(_row(name, file.classifications.object(name)) for name in sorted(names, key=str))
    orders = {ceremony: order for ceremony, order in vars(file.ceremonies).items() if order is not None}
    operators = {ceremony: order.operators for ceremony, order in orders.items()}
    scheduled = frozenset(ceremony for ceremony, order in orders.items() if getattr(order, "scheduled", False))
    return Controls(file.name, file.title, rows, operators, scheduled)


def _row(name: str, given: Fields) -> ClassificationControls:
    _matching(name, _CLASSIFICATION, f"controls.classifications.{name[:40]}: classification")
    names_services = "services" in given
    written = read_table(_ClassificationTable, given)
    row = ClassificationControls(
        name,
        **written.controls,
        quorum_custodians=written.quorum.custodians,
        quorum_jurisdictions=written.quorum.jurisdictions,
    )
    if names_services and not row.services and ANYWHERE in row.egress:
        raise _bad(f"{given.what}.services", f'true, because "{ANYWHERE}" in egress permits services', "false")
    return row
