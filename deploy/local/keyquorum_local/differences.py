"""Finds where a local cluster differs from production. It reads the cluster's files, which people may have edited."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace

from keyquorum_coordinator import config as coordinator
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_custodian import config as custodian
from keyquorum_local.layout import Layout
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.memory import JoiningStore


@dataclass(frozen=True, slots=True)
class Difference:
    """One setting. ``production`` is its default, or what the production checklist asks for."""

    setting: str
    local: str
    production: str


def differences(layout: Layout) -> list[Difference]:
    """All differences. Raises the nodes' own errors for a configuration that they would refuse."""
    custodians = {name: custodian.load_config(layout.custodian(name)) for name, _ in layout.custodians}
    return [
        *_protections(layout),
        *_changed_defaults(custodians),
        *_changed_defaults({"coordinator": coordinator.load_config(layout.coordinator)}),
    ]


def _protections(layout: Layout) -> Iterator[Difference]:
    files = (read_bytes(folder / "worker.toml", "the worker's configuration") for folder in layout.workers.values())
    if any("development" in parse_toml(data, "worker.toml") for data in files):
        yield Difference("hardware", "simulated", "confidential")
    # `up` can start a custodian only from this folder, and only with its passphrase file.
    yield Difference("custodians", f"{len(layout.custodians)} on one machine", "independent admins")
    yield Difference("passphrases", "next to the keys", "stored separately")
    roster = layout.roster()
    if roster.operator_threshold in (1, len(roster.operators)):
        yield Difference(
            "operator_threshold", f"{roster.operator_threshold} of {len(roster.operators)}", "such as 2 of 3"
        )
    if not JoiningStore(layout.coordinator).begun:
        yield Difference("changes", "installed by hand", "cluster apply")


def _changed_defaults(
    configs: Mapping[str, custodian.CustodianConfig | coordinator.CoordinatorConfig],
) -> Iterator[Difference]:
    """Compares the limits and approvals of one role. Addresses and paths differ everywhere, and can hold passwords."""
    nodes: dict[Difference, list[str]] = {}
    for name, config in configs.items():
        for member in fields(config):
            value = getattr(config, member.name)
            if (isinstance(member.default, int) or member.name == "auto_approve") and _shown(value) != _shown(
                member.default
            ):
                nodes.setdefault(Difference(member.name, _shown(value), _shown(member.default)), []).append(name)
    for difference, names in nodes.items():
        where = "" if len(names) == len(configs) else f" at {', '.join(names)}"
        yield replace(difference, local=difference.local + where)


def _shown(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(sorted(value)) or "none"
    return f"{value:,}"
