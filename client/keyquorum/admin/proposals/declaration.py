"""Reads ``cluster.yaml``, in which operators describe the cluster that they want (docs/reference/cluster-yaml.md)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from keyquorum.admin.proposals.cluster_file import ClusterFile, WorkerEntry
from keyquorum.cluster.files.documents import load_document
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.setting_fields import declared, read_table, take_given
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.joining.fingerprint_phrase import parse_phrase
from keyquorum_core.joining.pools import replica_names
from keyquorum_core.offline.policy.controls import read_controls
from keyquorum_core.offline.policy.controls_cedar import compile_controls

DEVELOPMENT: Final = "development"
_WHAT: Final = "cluster.yaml"


@dataclass(frozen=True, slots=True)
class Declaration:
    """The cluster as its operators want it. Settings that the file leaves out do not change."""

    cluster: str
    coordinator: str
    """The words of the coordinator's request to join."""
    members: Mapping[str, Mapping[str, str]]
    """Words by role and name. They are empty for a member that keeps its keys."""
    threshold: int
    quorum: Mapping[str, object]
    policies: Mapping[str, str] | str
    """Cedar files, or the name or path of policies."""
    evidence: Mapping[str, object] | str
    """Reference values, their path, or ``development``."""
    machines: Mapping[str, Mapping[str, object]]
    """The inventory's entry for each worker, perhaps without its hardware."""
    pools: Mapping[str, list[str]] = field(default_factory=dict)
    """The names of each pool's replicas."""
    oldest_release: str | None = None
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The addresses of the custodians that have moved."""
    log_url: str | None = None
    issuers: Mapping[str, object] | None = None
    """For each issuer of workloads' tokens: its ``url``, and its ``keys`` or ``fetcher``. Both can be paths."""


def read_declaration(data: bytes) -> Declaration:
    """Raises :class:`MalformedError`, which names the wrong member."""
    top = Fields(load_document(data, _WHAT), _WHAT)
    has_threshold = "operator_threshold" in top
    file = read_table(ClusterFile, top)
    regions = list(file.regions)
    members: dict[str, dict[str, str]] = {}
    machines, pools = {}, {}
    roles = {"operator": file.operators, "custodian": file.custodians, "owner": file.owners, "worker": file.workers}
    for role, listed in roles.items():
        if listed is None:
            continue
        members[role] = {}
        for name, value in listed.rest().items():
            check(PRINCIPAL, name, f"name of a {role} in {_WHAT}")
            if role == "worker":
                entry = dict(value) if isinstance(value, dict) else {"words": value}
                value = entry.pop("words", None)
                if "replicas" in entry:
                    pool = take_given(WorkerEntry, Fields(entry, f"{_WHAT}.workers.{name}"), only=["replicas"])
                    pools[name] = replica_names(name, pool["replicas"])
                    del entry["replicas"]
                    if len(regions) != 1:  # most pools are no machine, and need no region
                        entry.setdefault("region", "")
                machines[name] = _machine(name, entry, regions)
            members[role][name] = "" if value is None else parse_phrase(str(value), f"{role} {name}")
    count = len(members["operator"])
    threshold = count // 2 + 1
    if has_threshold:
        threshold = Fields(vars(file), _WHAT).integer("operator_threshold", 1, count)
    evidence, given = file.evidence, file.classifications
    if not isinstance(evidence, str | dict):
        raise _bad("bad evidence", "development, reference values, or the path of a file with them")
    if isinstance(given, str) and regions:
        raise _bad("regions would limit nothing", "classifications that are listed in this file, or no regions")
    return Declaration(
        file.cluster,
        parse_phrase(file.coordinator, "the coordinator"),
        members,
        threshold,
        file.quorum if isinstance(file.quorum, dict) else {"at_least": file.quorum},
        given if isinstance(given, str) else _policies(given, regions, evidence == DEVELOPMENT, threshold),
        evidence,
        machines,
        pools,
        file.oldest_release,
        addresses={} if file.addresses is None else _addresses(file.addresses, members["custodian"]),
        log_url=file.log_url,
        issuers=file.issuers,
    )


def _addresses(given: Fields, custodians: Mapping[str, str]) -> dict[str, str]:
    for name in sorted(set(given.names()) - set(custodians)):
        raise _bad(f"addresses names {name[:64]!a}, which is not in custodians", ", ".join(custodians))
    return {name: given.text(name, max_length=320) for name in given.names()}


def _machine(name: str, given: Mapping[str, object], regions: list[str]) -> dict[str, object]:
    if "region" not in given and len(regions) != 1:
        raise _bad(f"the region of worker {name} is missing", f"{name}: {{words: …, region: …}}")
    defaults = {setting.key: setting.default for setting in declared(WorkerEntry) if setting.default}
    return {**defaults, "region": "".join(regions), **given, "name": name}


def _policies(given: object, regions: list[str], development: bool, threshold: int) -> dict[str, str]:
    rows = Fields({str(name): {} for name in given} if isinstance(given, list) else given, f"{_WHAT}.classifications")
    common = {"logging": "ledger", "development_hardware": development, **({"regions": regions} if regions else {})}
    controls = {
        "name": "cluster",
        "title": f"The classifications in {_WHAT}",
        "classifications": {name: {"description": name, **common, **rows.object(name).rest()} for name in rows.names()},
        "ceremonies": {
            "enrol": {"operators": 1},
            "rotate": {"operators": 1, "scheduled": True},
            "destroy": {"operators": threshold, "scheduled": True},
        },
    }
    return compile_controls(read_controls(controls))


def _bad(what: str, expected: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"{_WHAT}: {what}", expected=expected)
