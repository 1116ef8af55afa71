"""Reads worker.toml: the worker's name, the coordinator and operators it trusts, and its sources of evidence.

Unknown settings are refused. Paths are relative to the file's folder.

Each kind of evidence has a section. At least one other than ``[nvidia-gpu]`` and ``[service-tokens]`` is required.
The class of each source of evidence declares its settings in ``section``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import import_module
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path
from typing import Annotated, Any

from keyquorum_core.attestation.evidence import SERVICE_TOKENS
from keyquorum_core.encoding import names
from keyquorum_core.encoding.setting_fields import (
    INTEGER,
    TEXT,
    TEXTS,
    matching,
    path,
    section,
    take_values,
    text,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.job.setting_kinds import PUBLIC_SOURCES
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, open_roster, parse_operators, peek_roster
from keyquorum_gpu_worker.evidence import Collection, EvidenceSource
from keyquorum_gpu_worker.evidence.development import DevelopmentPlatform
from keyquorum_gpu_worker.evidence.service_tokens import ServiceTokens
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings
from keyquorum_runtime.caller.other_coordinators import OTHER_COORDINATORS
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.tls_files import TlsFiles

CONFIG_NAME = "worker.toml"
SECTIONS = ("development", *EVIDENCE_TYPES, SERVICE_TOKENS)


def _networks(fields: Fields, name: str) -> tuple[IPv4Network | IPv6Network, ...]:
    given = fields.texts(name, max_items=64)
    try:
        return tuple(map(ip_network, given))
    except ValueError as error:
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: bad field {name!r}",
            expected="networks such as 10.1.0.0/16",
            actual=str(error),
        ) from None


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """The settings in worker.toml, with absolute paths."""

    name: Annotated[str, matching(names.PRINCIPAL, "worker name")]
    """As in its certificate."""
    cluster: Annotated[str, matching(names.CLUSTER, "cluster name")]
    """As in its certificate."""
    coordinator: Annotated[str, TEXT]
    """The coordinator's host:port."""
    coordinator_name: Annotated[str, matching(names.PRINCIPAL, "coordinator name")]
    """The coordinator's name."""
    roster: Annotated[Path, path()]
    """As for a [custodian](#custodiantoml)."""
    operators: Annotated[Path, path()]
    """As for a [custodian](#custodiantoml)."""
    tls_certificate: Annotated[Path, path()]
    """The worker's identity at the coordinator."""
    tls_key: Annotated[Path, path()]
    """The worker's identity at the coordinator."""
    scratch: Annotated[Path | None, path().if_absent(None)]
    """The folder for jobs' plaintext. It must be in memory or encrypted. Default: shared memory."""
    sources: tuple[Callable[[], EvidenceSource], ...]
    """Functions that each create one source of evidence. They raise its error if it cannot work on this machine."""
    cache: Annotated[Path, path()] = Path("cache")
    """A folder for the ciphertext of data sets and software, for this worker alone; it need not be trusted."""
    cache_mib: Annotated[int, INTEGER] = 10240
    """The limit of that folder; 1 GiB of the disk stays free."""
    region: Annotated[str, text(32)] = ""
    """The worker's region, for the [queue](../guides/owner/queue.md). Custodians use their own inventory. Default:
    learned from the custodians."""
    egress_networks: Annotated[tuple[IPv4Network | IPv6Network, ...], TEXTS.read_by(_networks)] = ()
    """Private addresses that jobs' destinations may have, such as ``10.1.0.0/16``; never those of a cloud's own
    services."""
    public_sources: Annotated[tuple[str, ...], PUBLIC_SOURCES] = ()
    """The package indexes and image registries from which jobs and services may get [public
    software](../guides/owner/software.md#use-public-sources), such as ``https://pypi.org/simple`` and
    ``https://docker.io``."""
    nodes: Annotated[NetworkSettings, section(NetworkSettings)] = field(default_factory=NetworkSettings)
    other_coordinators: Annotated[tuple[tuple[str, str], ...], OTHER_COORDINATORS] = ()
    """``NAME=HOST:PORT`` of coordinators with another address. Calls [go
    there](../guides/coordinator/coordinator.md#several-coordinators) if the first is unreachable or not ready, and
    executors and users of services reach this machine there too."""


def load_config(directory: Path) -> WorkerConfig:
    """Read ``directory``/worker.toml. Raises :class:`MalformedError` or :class:`UnavailableError`."""
    base = directory.absolute()
    data = read_bytes(base / CONFIG_NAME, "the worker's configuration")
    fields = parse_toml(data, CONFIG_NAME)
    sections = [name for name in SECTIONS if name in fields]
    if not sections or {"development", "sev-snp"} <= set(sections):
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME} has no valid set of evidence sections",
            expected=f"one or more of [{'], ['.join(SECTIONS)}], but not [development] together with [sev-snp]",
            actual=", ".join(sections) or "none",
        )
    values = take_values(WorkerConfig, fields, base)
    values["nodes"] = NetworkSettings.read(values.get("nodes"), values["coordinator"])
    return WorkerConfig(**values, sources=_sources(fields, base))


def source_class(name: str) -> Any:
    """The class of the source with this section. Each vendor's module lists its classes in ``SOURCES``."""
    if name == "development":
        return DevelopmentPlatform
    if name == SERVICE_TOKENS:
        return ServiceTokens
    module = import_module(f"keyquorum_gpu_worker.evidence.{EVIDENCE_TYPES[name].package}")
    (source,) = (source for source in module.SOURCES if source.type == name)
    return source


def _sources(fields: Fields, base: Path) -> tuple[Callable[[], EvidenceSource], ...]:
    """Reads the sections of evidence, and refuses all fields that are left."""
    makers = tuple(source_class(name).from_section(fields.object(name), base) for name in SECTIONS if name in fields)
    fields.done()
    return makers


def load_tls(config: WorkerConfig) -> TlsFiles:
    """The worker's TLS identity. It follows its files. Raises ``NOT_FOUND``, ``STORAGE`` or :class:`MalformedError`."""
    files = TlsFiles([(config.tls_certificate, config.tls_key)], f"worker {config.name}", report=logger().error)
    files.look()
    return files


def load_roster(config: WorkerConfig, clock: Callable[[], float] = time.time, *, ended: bool = False) -> Roster:
    """Read the roster and verify the signatures of the operators that this worker trusts. Raises the errors of
    :func:`open_roster`, also for an expired roster unless it may have ``ended``."""
    operators, threshold = parse_operators(read_bytes(config.operators, "operators file"))
    envelope = read_bytes(config.roster, "the roster", 2 * MAX_ROSTER)
    now = min(int(clock()), peek_roster(envelope).expires_at - 1) if ended else int(clock())
    roster = open_roster(envelope, operators, threshold, now, cluster=config.cluster)
    roster.require_migrated()
    return roster


def sources_in(sections: bytes, directory: Path) -> Collection:
    """Like :func:`load_sources`, for TOML that has only evidence sections."""
    makers = _sources(parse_toml(sections, "the evidence sections"), directory)
    return Collection([make() for make in makers])


def load_sources(config: WorkerConfig) -> Collection:
    """Create this worker's sources of evidence. Raises their errors if they cannot work on this machine, and
    :class:`MalformedError` if they cannot be combined."""
    return Collection([make() for make in config.sources])
