"""Tests policies with a table of scenarios: requests and their expected decisions (docs/reference/controls.md).

For example::

    defaults: {owner: alice, custodian: {id: ch-1, jurisdiction: CH}, quorum: {custodians: 3, jurisdictions: 2}}
    lists: {sanctions: {entries: [{kind: region, name: ru-central, classes: []}]}}
    scenarios:
      - name: research runs anywhere
        action: release
        worker: {region: eu, provider: acme, evidence: [sev-snp]}
        job: {classification: research, regions: [eu]}
        expect: permit
        by: [research.release]

The members of ``worker``, ``job``, ``custodian`` and ``key`` are the attributes in the schema. Unknown members are
refused. Each member of a scenario replaces the same member in the defaults.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final

from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.policy.approvals import with_approvals
from keyquorum_core.policy.engine import CedarDecision, PolicyEngine
from keyquorum_core.policy.facts import (
    NEVER_INSPECTED,
    ApprovalFacts,
    DataFacts,
    DecidingRole,
    Entity,
    JobFacts,
    PolicyRequest,
    QuorumFacts,
    WorkerFacts,
    cluster_entity,
    custodian_entity,
    key_entity,
)
from keyquorum_core.policy.lists import ControlledList
from keyquorum_core.policy.requests import Situation
from keyquorum_core.policy.schema import ACTIONS
from keyquorum_core.policy.spelling import normalise_list

MAX_SCENARIOS: Final = 4096
_NOW: Final = 1_800_000_000


@dataclass(frozen=True, slots=True)
class Scenario:
    """A request, the expected outcome, and the ids of the policies that must decide it.

    If ``by`` is None, any policies may decide.
    """

    name: str
    request: PolicyRequest
    expect: str
    by: tuple[str, ...] | None


@dataclass(frozen=True, slots=True)
class ScenarioOutcome:
    scenario: Scenario
    decision: CedarDecision

    @property
    def passed(self) -> bool:
        by = self.scenario.by
        return self.decision.outcome == self.scenario.expect and (by is None or by == self.decision.policies)

    def as_dict(self) -> dict[str, object]:
        return {
            "name": self.scenario.name,
            "passed": self.passed,
            "expected": {
                "outcome": self.scenario.expect,
                "by": None if self.scenario.by is None else list(self.scenario.by),
            },
            "got": {
                "outcome": self.decision.outcome,
                "by": list(self.decision.policies),
                "failed": list(self.decision.failed),
            },
        }


def run(engine: PolicyEngine, scenarios: tuple[Scenario, ...]) -> tuple[ScenarioOutcome, ...]:
    return tuple(ScenarioOutcome(each, engine.decide(each.request)) for each in scenarios)


@dataclass(frozen=True, slots=True)
class _Defaults:
    members: Mapping[str, Any] = field(default_factory=dict)
    lists: Mapping[str, ControlledList] = field(default_factory=dict)


def read_scenarios(document: object) -> tuple[Scenario, ...]:
    """Read a parsed YAML or JSON document. Raises :class:`MalformedError`, which names the scenario and the member."""
    top = Fields(document, "scenario table")
    members = top.raw("defaults") if "defaults" in top else {}
    if not isinstance(members, Mapping):
        raise _bad("scenario table: bad field 'defaults'", "object", type(members).__name__)
    lists = _lists(top.object("lists")) if "lists" in top else {}
    items = top.list("scenarios", max_items=MAX_SCENARIOS, min_items=1)
    top.done()
    scenarios = tuple(_scenario(item, _Defaults(members, lists), i) for i, item in enumerate(items))
    names = [each.name for each in scenarios]
    twice = sorted({name for name in names if names.count(name) > 1})
    if twice:
        raise _bad("scenario table: two scenarios have the same name", "different names", twice[0])
    return scenarios


def _approvals(given: Fields) -> ApprovalFacts:
    found = ApprovalFacts(tuple(given.texts("by", max_items=64)), given.text("reason", max_length=200))
    given.done()
    return found


def _lists(given: Fields) -> dict[str, ControlledList]:
    out = {}
    for name in ("export", "sanctions"):
        if name in given:
            entry = given.object(name)
            version = entry.integer("version", 1) if "version" in entry else 1
            out[name] = normalise_list({"entries": entry.raw("entries")}, version)
            entry.done()
    given.done()
    return out


def _scenario(item: object, defaults: _Defaults, number: int) -> Scenario:
    what = f"scenario {number + 1}"
    if not isinstance(item, Mapping):
        raise _bad(f"{what} is not an object", "object", type(item).__name__)
    name = item.get("name")
    if isinstance(name, str):
        what = f"scenario {name[:60]!r}"
    top = Fields(_laid_over(defaults.members, item), what)
    title = top.text("name", max_length=200)
    expect = top.text("expect", max_length=8)
    if expect not in ("permit", "deny"):
        raise _bad(f"{what}: bad field 'expect'", "permit or deny", ascii(expect))
    by = tuple(sorted(top.texts("by", max_items=256))) if "by" in top else None
    return Scenario(title, read_request(top, defaults.lists, what), expect, by)


def _laid_over(defaults: Mapping[str, Any], item: Mapping[str, Any]) -> dict[str, Any]:
    out = {**defaults, **item}
    for name in ("worker", "job", "data", "custodian", "key"):
        below, above = defaults.get(name), item.get(name)
        if isinstance(below, Mapping) and isinstance(above, Mapping):
            out[name] = {**below, **above}
    if "worker" in item and item["worker"] is None:
        del out["worker"]
    return out


def read_request(top: Fields, lists: Mapping[str, ControlledList], what: str) -> PolicyRequest:
    """Build a request from all members of a scenario that are left. Raises :class:`MalformedError`."""
    action = top.text("action", max_length=16) if "action" in top else "release"
    if action not in ACTIONS:
        raise _bad(f"{what}: bad field 'action'", ", ".join(ACTIONS), ascii(action))
    owner = top.text("owner", max_length=64) if "owner" in top else ""
    worker = _worker(top.object("worker")) if "worker" in top else None
    custodian = _custodian(top.object("custodian")) if "custodian" in top else ("custodian", "XX")
    quorum = _quorum(top.object("quorum")) if "quorum" in top else QuorumFacts(2, 1)
    seat = top.text("seat", max_length=16) if "seat" in top else ("coordinator" if action == "submit" else "custodian")
    if seat not in ("coordinator", "custodian"):
        raise _bad(f"{what}: bad field 'seat'", "coordinator or custodian", ascii(seat))
    now = top.integer("now") if "now" in top else _NOW
    logged = top.boolean("logged") if "logged" in top else False
    operators = top.texts("operators", max_items=64) if "operators" in top else ()
    scheduled = top.boolean("scheduled") if "scheduled" in top else False
    recipient = top.text("to", max_length=16) if "to" in top else ("worker" if worker is not None else "owner")
    job = _job(top.object("job"), owner, what) if "job" in top else None
    data = _data(top.object("data")) if "data" in top else None
    destination = top.text("destination", max_length=259) if "destination" in top else None
    key = _key(top.object("key")) if "key" in top else None
    cluster = top.text("cluster", max_length=64) if "cluster" in top else "demo"
    approvals = _approvals(top.object("approvals")) if "approvals" in top else ApprovalFacts()
    top.done()
    situation = Situation(
        role=DecidingRole("custodian", *custodian) if seat == "custodian" else DecidingRole("coordinator"),
        quorum=quorum,
        now=now,
        lists=lists,
    )
    if action == "submit":
        return situation.submit(_given(job, "job", what))
    if action == "release":
        to_worker = recipient == "worker"
        request = situation.release(
            _given(job, "job", what), _given(worker, "worker", what) if to_worker else None, logged=logged
        )
        return with_approvals(request, approvals)
    if action == "open":
        return situation.open(_given(data, "data", what), _given(job, "job", what), _given(worker, "worker", what))
    if action == "egress":
        return situation.egress(_given(job, "job", what), _given(destination, "destination", what))
    if action == "enrol":
        enrolled = worker.entity if worker is not None else custodian_entity(*custodian)
        return situation.enrol(enrolled, cluster_entity(cluster), operators)
    return situation.ceremony(
        action, custodian_entity(*custodian), _given(key, "key", what), operators, scheduled=scheduled
    )


def _given(value: Any, name: str, what: str) -> Any:
    if value is None:
        raise _bad(f"{what}: field {name!r} is missing", name, "nothing")
    return value


def _data(given: Fields) -> DataFacts:
    data = DataFacts(
        name=given.text("name", max_length=64),
        owner=given.text("owner", max_length=64),
        classification=given.text("classification", max_length=32),
        export_control=given.text("export_control", allow_empty=True) if "export_control" in given else "",
        regions=given.texts("regions", max_items=64) if "regions" in given else (),
        purposes=given.texts("purposes", max_items=16) if "purposes" in given else (),
    )
    given.done()
    return data


def _worker(given: Fields) -> WorkerFacts:
    tcb = given.object("tcb") if "tcb" in given else None
    worker = WorkerFacts(
        hardware=given.text("hardware") if "hardware" in given else "hardware-1",
        region=given.text("region", max_length=64),
        provider=given.text("provider", max_length=128),
        evidence=given.texts("evidence", max_items=16),
        machine=given.text("machine", max_length=64, allow_empty=True) if "machine" in given else "",
        model=given.text("model", max_length=128, allow_empty=True) if "model" in given else "",
        products=given.texts("products", max_items=16) if "products" in given else (),
        gpu_models=given.texts("gpu_models", max_items=16) if "gpu_models" in given else (),
        tcb={} if tcb is None else {name: tcb.integer(name) for name in tcb.names()},
        development=given.boolean("development") if "development" in given else False,
        images=given.texts("images", max_items=16) if "images" in given else (),
        processors=given.texts("processors", max_items=16) if "processors" in given else (),
        inspected_by=given.text("inspected_by", max_length=128, allow_empty=True) if "inspected_by" in given else "",
        inspection_age_days=given.integer("inspection_age_days") if "inspection_age_days" in given else NEVER_INSPECTED,
    )
    given.done()
    return worker


def _custodian(given: Fields) -> tuple[str, str]:
    out = given.text("id", max_length=32), given.text("jurisdiction", max_length=2)
    given.done()
    return out


def _quorum(given: Fields) -> QuorumFacts:
    out = QuorumFacts(given.integer("custodians"), given.integer("jurisdictions"))
    given.done()
    return out


def _key(given: Fields) -> Entity:
    out = key_entity(
        given.text("name", max_length=64),
        given.integer("epoch") if "epoch" in given else 1,
        given.integer("age_seconds") if "age_seconds" in given else 0,
    )
    given.done()
    return out


def _job(given: Fields, owner: str, what: str) -> JobFacts:
    members: dict[str, Any] = {}
    for each in fields(JobFacts):
        if each.name in ("egress", "nonce") or each.name not in given:
            continue
        if each.type == "int":
            members[each.name] = given.integer(each.name)
        elif each.type == "str":
            members[each.name] = given.text(each.name, max_length=256, allow_empty=True)
        else:
            members[each.name] = given.texts(each.name, max_items=4096, max_length=1024)
    given.done()
    members.setdefault("job_id", "job-1")
    members.setdefault("owner", owner)
    members.setdefault("classification", "")
    try:
        return JobFacts(**members)
    except MalformedError as error:
        error.details["scenario"] = what
        raise


def _bad(message: str, expected: str, actual: object) -> MalformedError:
    return MalformedError(Reason.MALFORMED, message, expected=expected, actual=actual)
