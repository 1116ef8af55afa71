"""Reads worker.toml: the worker's name, the coordinator and operators it trusts, and its sources of evidence.

Unknown members are refused. Paths are relative to the file's folder::

    name = "gpu-1"
    cluster = "demo"
    coordinator = "127.0.0.1:7400"
    coordinator_name = "main"
    roster = "roster.json"
    operators = "operators.json"
    tls_certificate = "gpu-1-cert.pem"
    tls_key = "gpu-1-key.pem"
    # scratch = "/mnt/job-memory"      folder for the jobs' private folders; default: shared memory

    [sev-snp]
    # endorsements = "endorsements"    DER or PEM files, if the host gives the guest none
    # vmpl = 2                         if the guest does not run at VMPL 0

    [nvidia-gpu]
    endorsements = "gpu"               RIMs (.xml, .swidtag) and OCSP responses (.der, .ocsp)

Each kind of evidence has a section. At least one other than ``[nvidia-gpu]`` and ``[service-tokens]`` is required.
docs/reference/configuration.md lists all members.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import import_module
from ipaddress import IPv4Network, IPv6Network, ip_network
from pathlib import Path

from keyquorum_core.attestation.evidence import SERVICE_TOKENS
from keyquorum_core.encoding import names
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.evidence_types import EVIDENCE_TYPES
from keyquorum_core.operators.roster import MAX_ROSTER, Roster, open_roster, parse_operators, peek_roster
from keyquorum_gpu_worker.evidence import Collection, EvidenceSource
from keyquorum_gpu_worker.evidence.development import DevelopmentPlatform
from keyquorum_gpu_worker.evidence.service_tokens import ServiceTokens
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.tls_files import TlsFiles

CONFIG_NAME = "worker.toml"
_SECTIONS = ("development", *EVIDENCE_TYPES, SERVICE_TOKENS)


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """The contents of worker.toml, with absolute paths."""

    name: str
    cluster: str
    coordinator: str
    coordinator_name: str
    roster: Path
    operators: Path
    tls_certificate: Path
    tls_key: Path
    scratch: Path | None
    sources: tuple[Callable[[], EvidenceSource], ...]
    """Functions that each create one source of evidence. They raise its error if it cannot work on this machine."""
    cache: Path = Path("cache")
    cache_mib: int = 10240
    """The limit for the ciphertext of data sets in the folder ``cache``."""
    region: str = ""
    """Where this machine is. The coordinator uses it to choose jobs; custodians use their own inventory."""
    egress_networks: tuple[IPv4Network | IPv6Network, ...] = ()
    """Private networks in which the destinations of jobs may be."""
    nodes: NetworkSettings = field(default_factory=NetworkSettings)
    """How the ranks of a job on several machines reach this one."""
    other_coordinators: tuple[tuple[str, str], ...] = ()
    """The names and addresses of coordinators at which channels also wait for callers."""


def load_config(directory: Path) -> WorkerConfig:
    """Read ``directory``/worker.toml. Raises :class:`MalformedError` or :class:`UnavailableError`."""
    base = directory.absolute()
    data = read_bytes(base / CONFIG_NAME, "the worker's configuration")
    fields = parse_toml(data, CONFIG_NAME)

    def path(members: Fields, name: str) -> Path:
        return base / members.text(name, max_length=4096)

    sections = [name for name in _SECTIONS if name in fields]
    if not sections or {"development", "sev-snp"} <= set(sections):
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME} has no valid set of evidence sections",
            expected=f"one or more of [{'], ['.join(_SECTIONS)}], but not [development] together with [sev-snp]",
            actual=", ".join(sections) or "none",
        )
    config = WorkerConfig(
        name=fields.text("name", max_length=64),
        cluster=fields.text("cluster", max_length=64),
        coordinator=(coordinator := fields.text("coordinator")),
        coordinator_name=fields.text("coordinator_name", max_length=64),
        roster=path(fields, "roster"),
        operators=path(fields, "operators"),
        tls_certificate=path(fields, "tls_certificate"),
        tls_key=path(fields, "tls_key"),
        cache=path(fields, "cache") if "cache" in fields else base / "cache",
        cache_mib=fields.integer("cache_mib") if "cache_mib" in fields else 10240,
        scratch=path(fields, "scratch") if "scratch" in fields else None,
        sources=tuple(_source(name, fields.object(name), base) for name in sections),
        region=fields.text("region", max_length=32) if "region" in fields else "",
        egress_networks=_networks(fields, "egress_networks"),
        nodes=NetworkSettings.read(fields.object("nodes") if "nodes" in fields else None, coordinator),
        other_coordinators=_coordinators(fields, "other_coordinators"),
    )
    fields.done()
    names.check(names.PRINCIPAL, config.name, "worker name")
    names.check(names.PRINCIPAL, config.coordinator_name, "coordinator name")
    names.check(names.CLUSTER, config.cluster, "cluster name")
    return config


def _source(name: str, section: Fields, base: Path) -> Callable[[], EvidenceSource]:
    """Reads one section of evidence. Each vendor's module lists its classes in ``SOURCES``."""
    if name == "development":
        return DevelopmentPlatform.from_section(section, base)
    if name == SERVICE_TOKENS:
        return ServiceTokens.from_section(section, base)
    module = import_module(f"keyquorum_gpu_worker.evidence.{EVIDENCE_TYPES[name].package}")
    source: Callable[[], EvidenceSource]
    (source,) = (each.from_section(section, base) for each in module.SOURCES if each.type == name)
    return source


def _coordinators(fields: Fields, name: str) -> tuple[tuple[str, str], ...]:
    found = []
    for entry in fields.texts(name, max_items=16) if name in fields else ():
        coordinator, _, address = entry.partition("=")
        if not (names.PRINCIPAL.fullmatch(coordinator) and address.rpartition(":")[2].isdigit()):
            message = f"{CONFIG_NAME}: bad field {name!r}"
            raise MalformedError(Reason.MALFORMED, message, expected="NAME=HOST:PORT", actual=entry[:100])
        found.append((coordinator, address))
    return tuple(found)


def _networks(fields: Fields, name: str) -> tuple[IPv4Network | IPv6Network, ...]:
    given = fields.texts(name, max_items=64) if name in fields else ()
    try:
        return tuple(map(ip_network, given))
    except ValueError as error:
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: bad field {name!r}",
            expected="networks such as 10.1.0.0/16",
            actual=str(error),
        ) from None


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
    return open_roster(envelope, operators, threshold, now, cluster=config.cluster)


def sources_in(sections: bytes, directory: Path) -> Collection:
    """Like :func:`load_sources`, for TOML that has only evidence sections."""
    fields = parse_toml(sections, "the evidence sections")
    makers = [_source(name, fields.object(name), directory) for name in _SECTIONS if name in fields]
    fields.done()
    return Collection([make() for make in makers])


def load_sources(config: WorkerConfig) -> Collection:
    """Create this worker's sources of evidence. Raises their errors if they cannot work on this machine, and
    :class:`MalformedError` if they cannot be combined."""
    return Collection([make() for make in config.sources])
