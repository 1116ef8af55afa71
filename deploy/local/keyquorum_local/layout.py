"""Creates the files of the local cluster, and knows their paths.

It does the steps that operators do by hand (docs/guides/setup/install.md): it initialises each node, makes a
signed roster from the enrolment cards, and copies the roster, the owners' keys and the reference values to where they
are needed.
"""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import rsa

from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.policies.sources import load_controls
from keyquorum.cluster.files.documents import MAX_DOCUMENT, load_document
from keyquorum.cluster.files.keyfiles import create_keys
from keyquorum_core.attestation.development import (
    MEASUREMENT,
    DevelopmentChip,
    DevelopmentVendor,
    development_reference,
)
from keyquorum_core.crypto.keywrap import MIN_MEMLIMIT, load_keys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import MalformedError, Reason, StateError
from keyquorum_core.job.shared_fields import CHANNEL
from keyquorum_core.ledger.log_keys import LogKeys
from keyquorum_core.offline.policy.controls_cedar import compile_controls
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster import NEWEST_RELEASE, Roster, peek_roster, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_core.policy.bundle import POLICY_KIND, PolicyBundle
from keyquorum_core.quorum import Quorum, load_quorum_document
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.tls.certificates import CertificateAuthority
from keyquorum_runtime.tls.connections import TlsIdentity

CUSTODIANS: tuple[tuple[str, str], ...] = (
    ("ch-1", "CH"),
    ("ch-2", "CH"),
    ("de-1", "DE"),
    ("is-1", "IS"),
    ("jp-1", "JP"),
)
QUORUM: Mapping[str, object] = {"at_least": 3, "jurisdictions": 2}
REGION = "eu"
CONTROLS = "research-open"
WORKER = "gpu-1"
CLUSTER = "local"
SERVICES = (
    '@id("services") permit (principal, action == Action::"egress", resource) when { context.destination == "*" };'
)
EXECUTORS = (
    '@id("executors") permit (principal, action == Action::"egress", resource)'
    f' when {{ context.destination == "{CHANNEL}" }};'
)
_MARKER = "cluster.json"
_OTHER_PROCESSES = re.compile(r"coordinator|up|gpu-\d+")

Spawn = Callable[..., "subprocess.Popen[str]"]
"""Starts a process, like :class:`subprocess.Popen`."""


@dataclass(frozen=True, slots=True)
class Layout:
    """Paths and names of one local cluster."""

    root: Path
    custodians: tuple[tuple[str, str], ...] = field(default=CUSTODIANS)
    worker_count: int = 1

    @property
    def profile(self) -> Path:
        return self.root / "profile.toml"

    @property
    def coordinator(self) -> Path:
        return self.root / "coordinator"

    @property
    def worker(self) -> Path:
        return self.root / "worker"

    @property
    def workers(self) -> dict[str, Path]:
        """The folder of each worker that runs, by name. The first is :attr:`worker`."""
        others = {f"gpu-{number}": self.root / f"worker-{number}" for number in range(2, self.worker_count + 1)}
        return {WORKER: self.worker, **others}

    @property
    def logs(self) -> Path:
        return self.root / "logs"

    @property
    def owner_passphrase(self) -> Path:
        return self.root / "owner.passphrase"

    def custodian(self, name: str) -> Path:
        return self.root / "custodians" / name

    def passphrase(self, name: str) -> Path:
        return self.custodian(name) / "passphrase"

    def roster(self) -> Roster:
        """The coordinator's roster, which is not verified here."""
        return peek_roster(read_bytes(self.coordinator / "roster.json", "the roster"))

    @property
    def exists(self) -> bool:
        return (self.root / _MARKER).is_file()


def _new_vendor(*, now: int) -> DevelopmentVendor:
    # The format demands RSA-4096, which takes a second for each key. So root and intermediate share one.
    key = rsa.generate_private_key(public_exponent=65537, key_size=4096)
    return DevelopmentVendor.create(now=now, ark_key=key, ask_key=key)


def create(
    root: Path,
    *,
    custodians: Sequence[tuple[str, str]] = CUSTODIANS,
    quorum: Mapping[str, object] = QUORUM,
    without_port: Collection[str] = (),
    hosts: Mapping[str, str] | None = None,
    step: Callable[[str], None] = lambda text: None,
    workers: int = 1,
    temporary: bool = False,
    make_vendor: Callable[..., DevelopmentVendor] = _new_vendor,
) -> Layout:
    """Creates a cluster in ``root`` and calls ``step`` with a text for each step.

    The custodians in ``without_port`` connect to the coordinator themselves. Those in ``hosts`` listen at that address
    instead of loopback. In a ``temporary`` cluster, Argon2id has its lowest cost. All passphrases have 192 random bits.

    Raises :class:`StateError` (``EXISTS``) if ``root`` is not empty.
    """
    layout = Layout(root.absolute(), tuple(custodians), workers)
    if root.exists() and any(root.iterdir()):
        raise StateError(
            Reason.EXISTS,
            f"the folder {root} is not empty",
            next_step="Use an empty folder, or one that `keyquorum up` created",
        )
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    layout.logs.mkdir(mode=0o700)
    now = int(time.time())
    ports = _choose_ports(3 * len(layout.custodians) + 3)
    coordinator = ports[-3:]
    step(f"{len(layout.custodians)} custodians create their identities and keystores")
    with ThreadPoolExecutor(max_workers=1) as pool:
        vendor = pool.submit(make_vendor, now=now)
        for index, (name, jurisdiction) in enumerate(layout.custodians):
            own_ports = ports[3 * index : 3 * index + 3]
            connect_to = coordinator[0] if name in without_port else 0
            host = (hosts or {}).get(name, "127.0.0.1")
            _init_custodian(
                layout, name, jurisdiction, own_ports, host=host, connect_to=connect_to, temporary=temporary
            )
        _init_coordinator(layout, coordinator, now)
        step("an operator signs the roster of custodians, with their quorum rule")
        operator = _create_people(layout, temporary=temporary)
        roster = _sign_roster(layout, operator, quorum, f"http://127.0.0.1:{coordinator[2]}", now)
    step("the operator registers a simulated chip for each worker")
    chips = {name: vendor.result().chip(now=now) for name in layout.workers}
    _hand_out(layout, vendor.result().root, chips, operator, Lineage(roster.cluster_id), now)
    _write_profile(layout, roster.digest, coordinator[0])
    for name, chip in chips.items():
        _init_worker(layout, name, chip, now)
    _write_marker(layout)
    return layout


def _write_marker(layout: Layout) -> None:
    marker = {"custodians": layout.custodians, "workers": layout.worker_count, "version": 1}
    replace_file(layout.root / _MARKER, json.dumps(marker).encode(), mode=0o600)


def set_workers(layout: Layout, count: int, *, step: Callable[[str], None] = lambda text: None) -> Layout:
    """Gives a stopped cluster ``count`` workers. Those that no longer run keep their folders and chips.

    Raises a custodian's refusal if the operator ``ops`` can no longer sign the inventory alone.
    """
    layout = replace(layout, worker_count=count)
    missing = [name for name, folder in layout.workers.items() if not (folder / "worker.toml").exists()]
    if missing:
        step(f"the operator adds a simulated chip to the inventory for {', '.join(missing)}")
        now = int(time.time())
        vendor = _new_vendor(now=now)  # no vendor's key is kept
        chips = {name: vendor.chip(now=now) for name in missing}
        _accept_chips(layout, vendor.root, chips, now)
        for name, chip in chips.items():
            _init_worker(layout, name, chip, now)
    _write_marker(layout)
    return layout


def _accept_chips(layout: Layout, vendor_root: str, chips: Mapping[str, DevelopmentChip], now: int) -> None:
    """Leaves the next reference values and inventory at each custodian. Everything else stays, even the expiry."""
    from keyquorum_custodian.operator.policy_files import leave_document

    key_file = read_bytes(layout.root / "ops.key.json", "the operator's key file")
    operator = load_keys(key_file, layout.owner_passphrase.read_text()).identity
    cluster_id = layout.roster().cluster_id

    def install_after(last: Bulletin, changed: Mapping[str, object]) -> None:
        following = Bulletin(CLUSTER, last.kind, last.version + 1, now, last.expires_at, {**last.body, **changed})
        envelope = sign_bulletin(Lineage(cluster_id, last).place(following), [operator])
        for name, _ in layout.custodians:
            leave_document(layout.custodian(name), envelope)

    reference = _newest_bulletin(layout, "reference-values", now)
    inventory = _newest_bulletin(layout, "inventory", now)
    section: Any = reference.body.get("sev-snp", development_reference([])["sev-snp"])
    roots = [*section["development_roots"], vendor_root]
    install_after(reference, {"sev-snp": {**section, "development_roots": roots}})
    machines: Any = inventory.body["machines"]
    kept = [machine for machine in machines if machine["name"] not in chips]
    install_after(inventory, {"machines": [*kept, *_machines(chips)]})


def _newest_bulletin(layout: Layout, kind: str, now: int) -> Bulletin:
    """The highest version that a custodian has as a file. Raises ``NOT_FOUND``, and ``EXPIRED`` if it has expired."""
    files = [file for name, _ in layout.custodians for file in layout.custodian(name).glob(f"bulletins/**/{kind}.json")]
    if not files:
        raise StateError(Reason.NOT_FOUND, f"no custodian in {layout.root} has the file bulletins/{kind}.json")
    newest = max((peek_bulletin(file.read_bytes()) for file in files), key=lambda bulletin: bulletin.version)
    newest.check_time(now)
    return newest


def _choose_ports(count: int) -> list[int]:
    chosen: dict[int, None] = {}
    while len(chosen) < count:
        chosen[choose_port()] = None
    return list(chosen)


def open_layout(root: Path) -> Layout:
    """Opens a cluster that :func:`create` made. Raises :class:`StateError` (``NOT_FOUND``)."""
    marker = root / _MARKER
    if not marker.is_file():
        raise StateError(Reason.NOT_FOUND, f"there is no local cluster in {root}", expected=f"a file {marker}")
    parsed = json.loads(marker.read_text())
    custodians = tuple((str(name), str(where)) for name, where in parsed["custodians"])
    return Layout(root.absolute(), custodians, int(parsed.get("workers", 1)))


def open_or_create(
    root: Path, quorum_file: Path | None, *, workers: int = 1, step: Callable[[str], None] = lambda text: None
) -> Layout:
    """Opens the cluster in ``root``, or creates one with the custodians and the rule in ``quorum_file``.

    Raises :class:`StateError` (``EXISTS``) if the file describes a different cluster from the one in ``root``.
    """
    custodians, rule = CUSTODIANS, QUORUM
    if quorum_file is not None:
        quorum = _read_quorum(quorum_file)
        custodians = tuple((custodian.id, custodian.jurisdiction) for custodian in quorum.committee)
        rule = quorum.rule
    if not Layout(root).exists:
        return create(root, custodians=custodians, quorum=rule, workers=workers, step=step)
    layout = open_layout(root)
    if quorum_file is not None and (set(layout.custodians), layout.roster().quorum) != (set(custodians), rule):
        raise StateError(
            Reason.EXISTS,
            f"the cluster in {root} has other custodians or another quorum rule than {quorum_file}",
            next_step="Choose another --dir for a new cluster, or leave out --quorum to start the existing one.",
        )
    return layout


def _read_quorum(file: Path) -> Quorum:
    data = read_bytes(file, "quorum file", max_bytes=MAX_DOCUMENT + 1)
    quorum = load_quorum_document(load_document(data, "quorum document"))
    for custodian in quorum.committee:
        if _OTHER_PROCESSES.fullmatch(custodian.id):
            raise MalformedError(
                Reason.MALFORMED,
                f"a local cluster uses the name {custodian.id} for another process",
                next_step=f"Give that custodian another id in {file}.",
            )
    return quorum


def program(name: str) -> list[str]:
    """Returns the command line of a console script in this environment."""
    script = Path(sys.executable).parent / name
    found = str(script) if script.is_file() else shutil.which(name)
    if found is None:
        raise StateError(
            Reason.NOT_FOUND,
            f"the program {name} is not installed",
            next_step=f"Install {name} in the same environment as keyquorum-local",
        )
    return [found]


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)


def _init_custodian(
    layout: Layout,
    name: str,
    jurisdiction: str,
    ports: Sequence[int],
    *,
    temporary: bool,
    host: str = "127.0.0.1",
    connect_to: int = 0,
) -> None:
    from keyquorum_custodian.config import CustodianConfig
    from keyquorum_custodian.enrolment import initialise

    admin, metrics = (f"127.0.0.1:{port}" for port in ports[1:])
    config = CustodianConfig(
        directory=layout.custodian(name),
        id=name,
        jurisdiction=jurisdiction,
        cluster=CLUSTER,
        listen="" if connect_to else f"{host}:{ports[0]}",
        admin_listen=admin,
        metrics_listen=metrics,
        connect_to=(f"127.0.0.1:{connect_to}",) if connect_to else (),
    )
    passphrase = secrets.token_urlsafe(24)
    cost: dict[str, Any] = {"opslimit": 1, "memlimit": MIN_MEMLIMIT} if temporary else {}
    initialise(config, passphrase, now=int(time.time()), **cost)
    _write(layout.passphrase(name), passphrase.encode())


def _init_coordinator(layout: Layout, ports: Sequence[int], now: int) -> None:
    from keyquorum_coordinator.cli.init import initialise
    from keyquorum_coordinator.config import CoordinatorConfig

    listen, metrics, ledger = (f"127.0.0.1:{port}" for port in ports)
    config = CoordinatorConfig(
        layout.coordinator,
        "main",
        CLUSTER,
        listen,
        metrics,
        ledger_listen=ledger,
        blocks_listen="127.0.0.1:0",
        channels_listen="127.0.0.1:0",
    )
    initialise(config, now=now)


def _create_people(layout: Layout, *, temporary: bool) -> Identity:
    """Creates the keys of owner and operator. Returns the operator's identity."""
    passphrase = secrets.token_urlsafe(24)
    _write(layout.owner_passphrase, passphrase.encode())
    for role, name in (("owner", "alice"), ("operator", "ops")):
        create_keys(layout.root, name, role, passphrase, stretch=not temporary)
    return load_keys((layout.root / "ops.key.json").read_bytes(), passphrase).identity


def _sign_roster(layout: Layout, operator: Identity, quorum: Mapping[str, object], log_url: str, now: int) -> Roster:
    """Signs the roster, and copies it to the profile, the coordinator and the custodians."""
    cards = [
        open_card((layout.custodian(name) / "card.json").read_bytes(), cluster=CLUSTER) for name, _ in layout.custodians
    ]
    roster = Roster(
        cluster=CLUSTER,
        version=1,
        issued_at=now,
        expires_at=now + 365 * 86400,
        committee="local",
        custodians=tuple(card.custodian for card in cards),
        quorum=dict(quorum),
        operators=(Operator("ops", operator.public),),
        operator_threshold=1,
        coordinator_tls=((layout.coordinator / "tls-cert.pem").read_text(),),
        log_key=LogKeys.parse((layout.coordinator / "log.vkey").read_text().strip()),
        log_url=log_url,
        oldest_release=NEWEST_RELEASE,
    )
    pinned = {"ops": base64.b64encode(operator.public.to_bytes()).decode()}
    operators = json.dumps({"threshold": 1, "operators": pinned}).encode()
    envelope = sign_roster(roster, [operator])
    _install_policies(layout, operator, Lineage(roster.cluster_id), now)
    for place in (layout.root, layout.coordinator, *(layout.custodian(n) for n, _ in layout.custodians)):
        _write(place / "roster.json", envelope)
        _write(place / "operators.json", operators)
    return roster


def policy_files() -> dict[str, str]:
    """The cluster's policy: :data:`CONTROLS`, with simulated hardware, services and executors in each class."""
    controls = load_controls(CONTROLS)
    rows = tuple(replace(row, development_hardware=True) for row in controls.rows)
    return {**compile_controls(replace(controls, rows=rows)), "services.cedar": SERVICES, "executors.cedar": EXECUTORS}


def _install_policies(layout: Layout, operator: Identity, lineage: Lineage, now: int) -> None:
    """Gives each custodian and the coordinator a signed policy bundle."""
    files = policy_files()
    for custodian in (*(name for name, _ in layout.custodians), None):
        made = PolicyBundle.make("custodian" if custodian else "coordinator", (custodian,) if custodian else (), files)
        bundle = _sign_first(POLICY_KIND, made.body(), operator, lineage, now)
        place = layout.custodian(custodian) if custodian else layout.coordinator
        _write(place / "bulletins" / "policy.json", bundle)


def _sign_first(kind: str, body: Mapping[str, object], operator: Identity, lineage: Lineage, now: int) -> bytes:
    return sign_bulletin(lineage.place(Bulletin(CLUSTER, kind, 1, now, now + 365 * 86400, body)), [operator])


def _machines(chips: Mapping[str, DevelopmentChip]) -> list[dict[str, object]]:
    shared = {"region": REGION, "provider": "this-machine", "model": "development", "owner": "you"}
    return [{"name": name, **shared, "hardware": {"sev-snp": [chip.chip_id.hex()]}} for name, chip in chips.items()]


def _hand_out(
    layout: Layout,
    vendor_root: str,
    chips: Mapping[str, DevelopmentChip],
    operator: Identity,
    lineage: Lineage,
    now: int,
) -> None:
    """Copies the remaining files to where they are needed.

    Custodians get the signed reference values and inventory, the owner's public keys, and those of drills (for canary
    keys only). Owner and operator get TLS certificates for the coordinator.
    """
    bodies: dict[str, Mapping[str, object]] = {
        "reference-values": development_reference([vendor_root]),
        "inventory": {"machines": _machines(chips)},
    }
    documents = {kind: _sign_first(kind, body, operator, lineage, now) for kind, body in bodies.items()}
    public = (layout.root / "alice.pub.json").read_bytes()
    drill = (layout.coordinator / "drill.pub.json").read_bytes()
    _write(layout.root / "drill.pub.json", drill)
    for name, _ in layout.custodians:
        where = layout.custodian(name)
        for kind, document in documents.items():
            _write(where / "bulletins" / f"{kind}.json", document)
        (where / "owners").mkdir(mode=0o700, exist_ok=True)
        add_owner(where / "owners", public)
        add_owner(where / "owners", drill, canary=True)
    _issue_certificate(layout, "owner", "alice", layout.root, now)
    _issue_certificate(layout, "operator", "ops", layout.root, now)


def _issue_certificate(layout: Layout, role: str, name: str, place: Path, now: int) -> None:
    authority = CertificateAuthority(
        TlsIdentity(
            (layout.coordinator / "clients-ca.pem").read_bytes(),
            (layout.coordinator / "clients-ca-key.pem").read_bytes(),
        )
    )
    identity = authority.issue(CLUSTER, role, name, now=now)
    _write(place / f"{name}-cert.pem", identity.certificate)
    _write(place / f"{name}-key.pem", identity.key)


def admit_owner(layout: Layout, name: str) -> Path:
    """Creates another owner with Alice's passphrase, and makes all custodians accept it. Returns its profile.

    Raises :class:`StateError` (``EXISTS``) if the name is taken.
    """
    profile = layout.root / f"{name}.toml"
    if profile.exists() or (layout.root / f"{name}.key.json").exists():
        raise StateError(Reason.EXISTS, f"the name {name} is taken in this cluster", next_step="Choose another name")
    create_keys(layout.root, name, "owner", layout.owner_passphrase.read_text())
    _issue_certificate(layout, "owner", name, layout.root, int(time.time()))
    for custodian, _ in layout.custodians:
        add_owner(layout.custodian(custodian) / "owners", (layout.root / f"{name}.pub.json").read_bytes())
    alice = tomllib.loads(layout.profile.read_text())
    shared = ("cluster", "coordinator", "coordinator_name", "roster", "roster_sha256", "operators")
    text = "".join(f"{member} = {json.dumps(alice[member])}\n" for member in shared)
    _write(profile, f'{text}state_dir = "state-{name}"\n{_person("owner", name)}'.encode())
    return profile


def _init_worker(layout: Layout, worker: str, chip: DevelopmentChip, now: int) -> None:
    """Fills a worker's folder. ``worker.toml`` comes last, and shows that the folder is complete."""
    folder = layout.workers[worker]
    for name in ("roster.json", "operators.json"):
        _write(folder / name, (layout.coordinator / name).read_bytes())
    for name, data in {**chip.to_files(), "measurement": MEASUREMENT.encode()}.items():
        _write(folder / "platform" / name, data)
    _issue_certificate(layout, "worker", worker, folder, now)
    address = tomllib.loads(layout.profile.read_text())["coordinator"]
    text = (
        f'name = "{worker}"\ncluster = "{CLUSTER}"\ncoordinator = "{address}"\ncoordinator_name = "main"\n'
        'roster = "roster.json"\noperators = "operators.json"\n'
        f'tls_certificate = "{worker}-cert.pem"\ntls_key = "{worker}-key.pem"\n\n[development]\ndir = "platform"\n'
    )
    _write(folder / "worker.toml", text.encode())


def _person(role: str, name: str) -> str:
    return (
        f'\n[{role}]\nname = "{name}"\nkey = "{name}.key.json"\n'
        f'tls_certificate = "{name}-cert.pem"\ntls_key = "{name}-key.pem"\n'
    )


def _write_profile(layout: Layout, roster_digest: str, port: int) -> None:
    profile = (
        "# Profile of the local cluster. It is for both owner and operator: use separate profiles in a real cluster.\n"
        f'cluster = "{CLUSTER}"\ncoordinator = "127.0.0.1:{port}"\ncoordinator_name = "main"\n'
        f'roster = "roster.json"\nroster_sha256 = "{roster_digest}"\noperators = "operators.json"\n'
        'state_dir = "state"\ndrill = "drill.pub.json"\n'
    )
    _write(layout.profile, (profile + _person("owner", "alice") + _person("operator", "ops")).encode())
