"""Reads coordinator.toml and the files that it names, and checks them before the coordinator listens.

Unknown settings are refused. Otherwise a spelling mistake could silently disable a limit. Paths are relative to the
file's folder.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from keyquorum_core.drill_report import NAMES as DRILLS
from keyquorum_core.encoding import names
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.operators.roster import Roster, open_roster, parse_operators
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.listeners.ports import parse_address
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.tls_files import TlsFiles

CONFIG_NAME = "coordinator.toml"
NEXT = "next"
"""A folder next to the TLS files, for the ones that a later roster will name."""
_CLASSIFICATION = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)
_SPAN = re.compile(r"([1-9][0-9]{0,5})([mhd])", re.ASCII)
_SHORTEST_SCHEDULE = 600
_LONGEST_SCHEDULE = 366 * 86400


@dataclass(frozen=True, slots=True)
class DrillSettings:
    """The table ``[drills]``. ``key`` is the canary key of scheduled drills, and the default for others.

    ``classification`` is that of the drills' requests, for policies. If it is empty, each drill finds one. ``schedule``
    has the seconds between two drills of each kind."""

    key: str = ""
    classification: str = ""
    schedule: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """The settings in coordinator.toml. Durations are in seconds.

    - ``metrics_listen``, ``ledger_listen``, ``workloads_listen`` and ``channels_listen``: empty to disable them
    - ``blocks_listen``: serves the blocks of a ``store`` on local disk; ``blocks_url`` is how callers reach it
    - ``database``, ``ledger_database`` and ``ledger_checkpoint``: SQLAlchemy URLs, or paths of SQLite files
    - ``store`` and ``ledger_tiles``: URLs of object stores, or paths of folders
    - ``ledger_batch_ms``: milliseconds that the ledger waits for more leaves before a commit. With 0, a batch has the
    leaves that
      came during the previous commit.
    - ``policy_signers``: a file like ``operators``. It says who must sign the coordinator's policies and lists.
    - ``cosign_interval``: time between cosignings by custodians if the ledger has no new leaves
    - ``witness_interval``: time between requests to each independent witness in the roster
    """

    directory: Path
    name: str
    cluster: str
    listen: str
    metrics_listen: str
    database: str = "coordinator.db"
    store: str = "artifacts"
    roster: str = "roster.json"
    operators: str = "operators.json"
    bulletins: str = "bulletins"
    policy_signers: str = "operators.json"
    tls_certificate: str = "tls-cert.pem"
    tls_key: str = "tls-key.pem"
    clients_ca: str = "clients-ca.pem"
    clients_ca_key: str = "clients-ca-key.pem"
    log_key: str = "log-key.json"
    ledger_database: str = "ledger.db"
    ledger_checkpoint: str = "ledger-checkpoint.db"
    ledger_tiles: str = "ledger"
    ledger_listen: str = ""
    ledger_tls_certificate: str = ""
    ledger_tls_key: str = ""
    ledger_batch_ms: int = 0
    cosign_interval: int = 60
    witness_interval: int = 300
    worker_timeout: int = 30
    release_deadline: int = 10
    max_releases: int = 256
    max_open_jobs_per_owner: int = 256
    job_retention_days: int = 0
    max_artifact_mib: int = 262144
    max_data_gib_per_owner: int = 4096
    shutdown_grace: int = 10
    workloads_listen: str = ""
    blocks_listen: str = ""
    blocks_url: str = ""
    drills: DrillSettings = field(default_factory=DrillSettings)
    channels_listen: str = ""

    def path(self, name: str) -> Path:
        return self.directory / name

    @property
    def database_url(self) -> str:
        return self._url(self.database)

    @property
    def ledger_database_url(self) -> str:
        return self._url(self.ledger_database)

    @property
    def ledger_checkpoint_url(self) -> str:
        return self._url(self.ledger_checkpoint)

    @property
    def ledger_tls(self) -> tuple[Path, Path] | tuple[()]:
        """Certificate and key for the ledger's readers. Empty if it is served without TLS."""
        if not self.ledger_tls_certificate:
            return ()
        return self.path(self.ledger_tls_certificate), self.path(self.ledger_tls_key)

    @property
    def tls_files(self) -> tuple[Path, Path]:
        """The coordinator's own certificate and key."""
        return self.path(self.tls_certificate), self.path(self.tls_key)

    @property
    def next_tls_files(self) -> tuple[Path, Path]:
        """The certificate that a later roster will name, and its key."""
        certificate, key = self.tls_files
        return certificate.parent / NEXT / certificate.name, key.parent / NEXT / key.name

    @property
    def store_place(self) -> str:
        return self._place(self.store)

    @property
    def ledger_tiles_place(self) -> str:
        return self._place(self.ledger_tiles)

    def _url(self, database: str) -> str:
        return database if "://" in database else f"sqlite:///{self.path(database)}"

    def _place(self, store: str) -> str:
        return store if "://" in store else str(self.path(store))


@dataclass(frozen=True, slots=True)
class Trust:
    """The verified roster and the TLS identity. Callers compare the exact bytes of ``roster_envelope`` with their own
    copy."""

    roster: Roster
    roster_envelope: bytes
    tls: TlsFiles


_TEXTS = (
    "database",
    "store",
    "roster",
    "operators",
    "bulletins",
    "policy_signers",
    "tls_certificate",
    "tls_key",
    "clients_ca",
    "clients_ca_key",
    "log_key",
    "ledger_database",
    "ledger_checkpoint",
    "ledger_tiles",
)
_OPTIONAL_LISTENERS = ("workloads_listen", "channels_listen", "blocks_listen")
_LEDGER_TLS = ("ledger_tls_certificate", "ledger_tls_key")
_LIMITS = (
    ("worker_timeout", 2, 3600),
    ("release_deadline", 1, 120),
    ("max_releases", 1, 65536),
    ("max_open_jobs_per_owner", 1, 10**6),
    ("job_retention_days", 0, 36500),
    ("max_artifact_mib", 1, 1 << 24),
    ("max_data_gib_per_owner", 0, 1 << 30),
    ("shutdown_grace", 0, 600),
    ("ledger_batch_ms", 0, 10_000),
    ("cosign_interval", 1, 3600),
    ("witness_interval", 1, 3600),
)


def load_config(directory: Path) -> CoordinatorConfig:
    """Read ``directory``/coordinator.toml. Raises ``NOT_FOUND`` or :class:`MalformedError`."""
    return parse_config(read_bytes(directory / CONFIG_NAME, "the coordinator's configuration", 64 << 10), directory)


def parse_config(data: bytes, directory: Path) -> CoordinatorConfig:
    """Raises :class:`MalformedError`."""
    fields = parse_toml(data, CONFIG_NAME)
    name, cluster = fields.text("name", max_length=64), fields.text("cluster", max_length=64)
    check_names(name, cluster)
    listen = fields.text("listen", max_length=300)
    parse_address(listen, f"{CONFIG_NAME}: listen")
    metrics, ledger = _optional_address(fields, "metrics_listen"), _optional_address(fields, "ledger_listen")
    workloads = _optional_address(fields, "workloads_listen")
    channels = _optional_address(fields, "channels_listen")
    blocks = _blocks(fields)
    pair = {
        name: fields.text(name, max_length=4096, allow_empty=True) if name in fields else "" for name in _LEDGER_TLS
    }
    if len({bool(text) for text in pair.values()}) != 1:
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: set both the ledger's TLS certificate and its key, or neither",
            expected=f"both of {' and '.join(_LEDGER_TLS)}",
        )
    texts = {name: fields.text(name, max_length=4096) for name in _TEXTS if name in fields}
    limits = {name: fields.integer(name, low, high) for name, low, high in _LIMITS if name in fields}
    drills = _drills(fields.object("drills")) if "drills" in fields else DrillSettings()
    fields.done()
    texts |= {"ledger_listen": ledger, "workloads_listen": workloads, "channels_listen": channels, **pair, **blocks}
    return CoordinatorConfig(directory.absolute(), name, cluster, listen, metrics, drills=drills, **texts, **limits)  # type: ignore[arg-type]


def _drills(fields: Fields) -> DrillSettings:
    key = fields.text("key", max_length=64) if "key" in fields else ""
    if key:
        names.check(names.KEY_ID, key, "key id")
    classification = fields.text("classification", max_length=32) if "classification" in fields else ""
    if "classification" in fields:
        names.check(_CLASSIFICATION, classification, "classification")
    schedule: dict[str, int] = {}
    if "schedule" in fields:
        table = fields.object("schedule")
        for kind in table.names():
            if kind not in DRILLS:
                raise MalformedError(
                    Reason.MALFORMED,
                    f"{CONFIG_NAME}: unknown kind of drill",
                    expected=", ".join(DRILLS),
                    actual=ascii(kind[:40]),
                )
            schedule[kind] = _every(table.text(kind, max_length=16), kind)
        table.done()
    fields.done()
    if "revocation" in schedule:
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: revocation drills can't be scheduled: operators sign documents for each one",
            expected="rotation, full or any other kind",
            actual="revocation",
            next_step="Remove it from [drills.schedule]. Run it by hand: keyquorum drill run revocation",
        )
    if schedule and not key:
        raise MalformedError(
            Reason.MALFORMED, f"{CONFIG_NAME}: scheduled drills need a canary key", expected="drills.key"
        )
    return DrillSettings(key, classification, schedule)


def _every(text: str, kind: str) -> int:
    found = _SPAN.fullmatch(text)
    seconds = int(found[1]) * {"m": 60, "h": 3600, "d": 86400}[found[2]] if found else 0
    if not _SHORTEST_SCHEDULE <= seconds <= _LONGEST_SCHEDULE:
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: invalid interval for drills of kind {kind}",
            expected="10m … 366d, for example 12h or 7d",
            actual=ascii(text),
        )
    return seconds


def _blocks(fields: Fields) -> dict[str, str]:
    listen = _optional_address(fields, "blocks_listen")
    url = fields.text("blocks_url", max_length=300, allow_empty=True) if "blocks_url" in fields else ""
    if url and not (listen and re.fullmatch(r"https?://[A-Za-z0-9.:\[\]-]+/?", url)):
        raise MalformedError(
            Reason.MALFORMED,
            f"{CONFIG_NAME}: blocks_url must say how callers reach blocks_listen",
            expected="both settings, such as http://coordinator.example.org:7410 and 0.0.0.0:7410",
            actual=url[:80],
        )
    return {"blocks_listen": listen, "blocks_url": url}


def _optional_address(fields: Fields, name: str) -> str:
    text = fields.text(name, max_length=300, allow_empty=True) if name in fields else ""
    if text:
        parse_address(text, f"{CONFIG_NAME}: {name}")
    return text


def check_names(name: str, cluster: str) -> None:
    """Raises :class:`MalformedError` unless certificates can contain both names."""
    names.check(names.PRINCIPAL, name, "coordinator name")
    names.check(names.CLUSTER, cluster, "cluster name")


def render_config(config: CoordinatorConfig) -> str:
    """The text of coordinator.toml. All values were checked, so none needs escaping."""
    return (
        "# A keyquorum coordinator. It holds no key of any job. Back it up with `keyquorum-coordinator backup`.\n"
        f'name = "{config.name}"\n'
        f'cluster = "{config.cluster}"\n'
        f'listen = "{config.listen}"\n'
        f'metrics_listen = "{config.metrics_listen}"\n'
        f'database = "{config.database}"\n'
        f'store = "{config.store}"\n'
        f'roster = "{config.roster}"\n'
        f'operators = "{config.operators}"\n'
        f'bulletins = "{config.bulletins}"\n'
        f'policy_signers = "{config.policy_signers}"\n'
        f'tls_certificate = "{config.tls_certificate}"\n'
        f'tls_key = "{config.tls_key}"\n'
        f'clients_ca = "{config.clients_ca}"\n'
        f'clients_ca_key = "{config.clients_ca_key}"\n'
        f'log_key = "{config.log_key}"\n'
        f'ledger_listen = "{config.ledger_listen}"\n'
        f'ledger_database = "{config.ledger_database}"\n'
        f'ledger_checkpoint = "{config.ledger_checkpoint}"\n'
        f'ledger_tiles = "{config.ledger_tiles}"\n'
        f"worker_timeout = {config.worker_timeout}\n"
        f"max_open_jobs_per_owner = {config.max_open_jobs_per_owner}\n"
    ) + "".join(f'{name} = "{at}"\n' for name in _OPTIONAL_LISTENERS if (at := getattr(config, name)))


def load_trust(config: CoordinatorConfig, now: int, clock: Callable[[], float] = time.time) -> Trust:
    """Read the roster, verify it with the pinned operators, and check that it names this coordinator's TLS identity.

    Raises ``NOT_FOUND``, :class:`MalformedError`, and as :func:`open_roster`.
    """
    operators, threshold = parse_operators(read_bytes(config.path(config.operators), "operators file"))
    envelope = read_bytes(config.path(config.roster), "the roster")
    roster = open_roster(envelope, operators, threshold, now, cluster=config.cluster)
    tls = load_tls(config, roster, clock)
    tls.look()
    return Trust(roster, envelope, tls)


def load_tls(config: CoordinatorConfig, roster: Roster, clock: Callable[[], float] = time.time) -> TlsFiles:
    """The coordinator's TLS identity, with a certificate that ``roster`` names.

    It follows the files in the folder, and those in ``next``, which a later roster will name.
    """
    pairs = [config.tls_files, config.next_tls_files]
    return TlsFiles(pairs, f"coordinator {config.name}", roster.coordinator_tls, clock, logger().error)
