"""Creates the files of the local cluster, and knows their paths.

It does the steps that operators do by hand (docs/guides/setup/install.md): it runs ``init`` for each role, makes a
signed roster from the enrolment cards, and copies the roster, the owners' keys and the reference values to where they
are needed.
"""

from __future__ import annotations

import base64
import json
import os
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

from keyquorum.admin.operators.lineage import Lineage
from keyquorum.admin.operators.policies import load_source, sign_policy
from keyquorum.cluster.files.keyfiles import create_keys
from keyquorum_core.attestation.development import (
    MEASUREMENT,
    DevelopmentChip,
    DevelopmentVendor,
    development_reference,
)
from keyquorum_core.crypto.keywrap import load_keys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, StateError
from keyquorum_core.ledger.log_keys import LogKeys
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import RELEASE, Operator, Roster, open_card, sign_roster
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_runtime.listeners.ports import choose_port
from keyquorum_runtime.system.children import child_environment
from keyquorum_runtime.tls.certificates import CertificateAuthority
from keyquorum_runtime.tls.connections import TlsIdentity

__all__ = ["CUSTODIANS", "QUORUM", "Layout", "Spawn", "admit_owner", "create", "open_layout", "program"]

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
_MARKER = "cluster.json"

Spawn = Callable[..., "subprocess.Popen[str]"]
"""Starts a process, like :class:`subprocess.Popen`."""


@dataclass(frozen=True, slots=True)
class Layout:
    """Paths and names of one local cluster."""

    root: Path
    custodians: tuple[tuple[str, str], ...] = field(default=CUSTODIANS)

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
    def logs(self) -> Path:
        return self.root / "logs"

    @property
    def owner_passphrase(self) -> Path:
        return self.root / "owner.passphrase"

    def custodian(self, name: str) -> Path:
        return self.root / "custodians" / name

    def passphrase(self, name: str) -> Path:
        return self.custodian(name) / "passphrase"

    @property
    def exists(self) -> bool:
        return (self.root / _MARKER).is_file()


def create(
    root: Path,
    *,
    custodians: Sequence[tuple[str, str]] = CUSTODIANS,
    quorum: Mapping[str, object] = QUORUM,
    without_port: Collection[str] = (),
    step: Callable[[str], None] = lambda text: None,
    spawn: Spawn = subprocess.Popen,
    make_vendor: Callable[..., DevelopmentVendor] = DevelopmentVendor.create,
) -> Layout:
    """Creates a cluster in ``root`` and calls ``step`` with a text for each step.

    The custodians in ``without_port`` connect to the coordinator themselves.

    Raises :class:`StateError` (``EXISTS``) if ``root`` is not empty.
    """
    layout = Layout(root.absolute(), tuple(custodians))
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
    with ThreadPoolExecutor(max_workers=os.cpu_count() or 1) as pool:
        jobs = [
            pool.submit(
                _init_custodian,
                layout,
                name,
                jurisdiction,
                ports[3 * i : 3 * i + 3],
                spawn,
                coordinator[0] if name in without_port else 0,
            )
            for i, (name, jurisdiction) in enumerate(layout.custodians)
        ]
        vendor = pool.submit(make_vendor, now=now)
        jobs.append(pool.submit(_init_coordinator, layout, coordinator, spawn))
        for job in jobs:
            job.result()
    step("an operator signs the roster, the list of these custodians")
    roster, operator = _sign_roster(layout, quorum, f"http://127.0.0.1:{coordinator[2]}", now)
    step("the worker gets a simulated chip, and the operator signs which hardware the custodians accept")
    _hand_out(layout, vendor.result(), operator, Lineage(roster.cluster_id), now)
    _write_profile(layout, roster.digest, coordinator[0])
    _configure_worker(layout, WORKER, coordinator[0])
    marker = {"custodians": [list(each) for each in layout.custodians], "version": 1}
    _write(root / _MARKER, json.dumps(marker).encode())
    return layout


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
    return Layout(root.absolute(), tuple((str(name), str(where)) for name, where in parsed["custodians"]))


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


def _run(spawn: Spawn, arguments: list[str], passphrase: str | None = None) -> None:
    environment = child_environment()
    if passphrase is not None:
        environment["KEYQUORUM_PASSPHRASE"] = passphrase
    with spawn(arguments, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        _, errors = process.communicate()
    if process.returncode != 0:
        raise KeyquorumError(
            Reason.INTERNAL, f"{Path(arguments[0]).name} {arguments[1]} failed", actual=errors.strip()[-2000:]
        )


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)


def _init_custodian(
    layout: Layout, name: str, jurisdiction: str, ports: Sequence[int], spawn: Spawn, connect_to: int = 0
) -> None:
    passphrase = secrets.token_urlsafe(24)
    where = layout.custodian(name)
    addresses = [f"127.0.0.1:{port}" for port in ports]
    reach = ["--connect-to", f"127.0.0.1:{connect_to}"] if connect_to else ["--listen", addresses[0]]
    _run(
        spawn,
        [
            *program("keyquorum-custodian"), "init", "--dir", str(where), "--id", name, "--jurisdiction", jurisdiction,
            "--cluster", CLUSTER, *reach, "--admin-listen", addresses[1],
            "--metrics-listen", addresses[2],
        ],
        passphrase,
    )  # fmt: skip
    _write(layout.passphrase(name), passphrase.encode())
    # Each slot of a batch counts as a release.
    config = where / "custodian.toml"
    config.write_text(config.read_text().replace("_per_hour = 1000\n", "_per_hour = 1000000\n"))


def _init_coordinator(layout: Layout, ports: Sequence[int], spawn: Spawn) -> None:
    _run(
        spawn,
        [
            *program("keyquorum-coordinator"), "init", "--dir", str(layout.coordinator), "--cluster", CLUSTER,
            "--name", "main", "--listen", f"127.0.0.1:{ports[0]}", "--metrics-listen", f"127.0.0.1:{ports[1]}",
            "--ledger-listen", f"127.0.0.1:{ports[2]}",
        ]
    )  # fmt: skip


def _sign_roster(layout: Layout, quorum: Mapping[str, object], log_url: str, now: int) -> tuple[Roster, Identity]:
    """Creates the keys of operator and owner, signs the roster and copies it to every folder.

    Returns the roster and the operator's identity.
    """
    passphrase = secrets.token_urlsafe(24)
    _write(layout.owner_passphrase, passphrase.encode())
    for role, name in (("owner", "alice"), ("operator", "ops")):
        create_keys(layout.root, name, role, passphrase)
    operator = load_keys((layout.root / "ops.key.json").read_bytes(), passphrase)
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
        operators=(Operator("ops", operator.identity.public),),
        operator_threshold=1,
        coordinator_tls=((layout.coordinator / "tls-cert.pem").read_text(),),
        log_key=LogKeys.parse((layout.coordinator / "log.vkey").read_text().strip()),
        log_url=log_url,
        oldest_release=RELEASE,
    )
    pinned = {"ops": base64.b64encode(operator.identity.public.to_bytes()).decode()}
    operators = json.dumps({"threshold": 1, "operators": pinned}).encode()
    envelope = sign_roster(roster, [operator.identity])
    _install_policies(layout, operator.identity, Lineage(roster.cluster_id), now)
    for place in (layout.root, layout.coordinator, layout.worker, *(layout.custodian(n) for n, _ in layout.custodians)):
        _write(place / "roster.json", envelope)
        _write(place / "operators.json", operators)
    return roster, operator.identity


def _install_policies(layout: Layout, operator: Identity, lineage: Lineage, now: int) -> None:
    """Gives each custodian and the coordinator a signed policy bundle, compiled from the controls :data:`CONTROLS`."""
    source = load_source(CONTROLS)
    source = replace(source, files={**source.files, "services.cedar": SERVICES})
    for custodian in (*(name for name, _ in layout.custodians), None):
        bundle = sign_policy(
            source,
            [operator],
            cluster=CLUSTER,
            custodians=[custodian] if custodian else [],
            version=1,
            now=now,
            days=365,
            lineage=lineage,
        )
        place = layout.custodian(custodian) if custodian else layout.coordinator
        _write(place / "bulletins" / "policy.json", bundle)


def _inventory(chip: DevelopmentChip) -> dict[str, object]:
    machine = {"name": WORKER, "region": REGION, "provider": "this-machine", "model": "development", "owner": "you"}
    return {"machines": [{**machine, "hardware": {"sev-snp": [chip.chip_id.hex()]}}]}


def _hand_out(layout: Layout, vendor: DevelopmentVendor, operator: Identity, lineage: Lineage, now: int) -> None:
    """Copies the remaining files to where they are needed.

    Custodians get the signed reference values and inventory, the owner's public keys, and those of drills (for canary
    keys only). Owner, operator and worker get TLS certificates for the coordinator.
    """
    chip = vendor.chip(now=now)
    for name, data in chip.to_files().items():
        _write(layout.worker / "platform" / name, data)
    _write(layout.worker / "platform" / "measurement", MEASUREMENT.encode())
    documents = {
        kind: sign_bulletin(lineage.place(Bulletin(CLUSTER, kind, 1, now, now + 365 * 86400, body)), [operator])
        for kind, body in (("reference-values", development_reference([vendor.root])), ("inventory", _inventory(chip)))
    }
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
    callers = [("owner", "alice", layout.root), ("operator", "ops", layout.root), ("worker", WORKER, layout.worker)]
    for role, name, place in callers:
        _issue_certificate(layout, role, name, place, now)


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


def _configure_worker(layout: Layout, worker: str, port: int) -> None:
    text = (
        f'name = "{worker}"\ncluster = "{CLUSTER}"\ncoordinator = "127.0.0.1:{port}"\ncoordinator_name = "main"\n'
        'roster = "roster.json"\noperators = "operators.json"\n'
        f'tls_certificate = "{worker}-cert.pem"\ntls_key = "{worker}-key.pem"\n\n[development]\ndir = "platform"\n'
    )
    _write(layout.worker / "worker.toml", text.encode())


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
