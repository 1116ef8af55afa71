"""A committee of real custodians on disk, for tests and benchmarks.

:func:`build_committee` creates the folders like ``keyquorum-custodian init`` does. It also creates a roster signed by
an operator, an owner ``alice`` whom all custodians know, and reference values and an inventory that accept the
development chip.

A test then opens the custodians in this process (:attr:`Committee.nodes`) or starts them as real processes
(:func:`start_custodian_process`). A keystore can be open in only one place at a time.
"""

from __future__ import annotations

import atexit
import base64
import dataclasses
import functools
import hashlib
import json
import os
import secrets
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import grpc.aio

from keyquorum_core.attestation.development import DevelopmentChip
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import CeremonyPlan, new_ceremony_id
from keyquorum_core.crypto import keywrap
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job import manifest
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogKeys, LogSigner
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.operators.roster import RELEASE, Roster, sign_roster
from keyquorum_core.operators.roster_entries import IndependentWitness, Operator, RosterCustodian
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.presentation import sign_presentation
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.enrolment import initialise
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.node import CustodianNode, open_node
from keyquorum_custodian.release.gate import ReleaseRequest
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.tls import connections as tls
from keyquorum_runtime.tls.certificates import self_signed
from tests.support import forked, policies
from tests.support.bed.wire import Wire
from tests.support.ceremonies import Make, order
from tests.support.ledger import MemoryLog, update_message
from tests.support.vendor import MEASUREMENT, bulletin, evidence_document, inventory_json, reference_json

__all__ = [
    "PASSPHRASE",
    "THREE",
    "TWO_OF_THREE",
    "Committee",
    "CustodianProcess",
    "build_committee",
    "custodian_command",
    "equip",
    "new_roster",
    "save_keys",
    "start_custodian_process",
]

PASSPHRASE = "only for tests"
THREE = (("ch-1", "CH"), ("is-1", "IS"), ("no-1", "NO"))
TWO_OF_THREE: Mapping[str, object] = {"at_least": 2}
_DAY = 86400
# Argon2id at its cheapest: these passphrases protect nothing.
_OPSLIMIT, _MEMLIMIT = 1, 8 << 10


def save_keys(folder: Path, name: str, role: str) -> LoadedKeys:
    """New keys of an owner or operator, written as ``NAME.key.json`` and ``NAME.pub.json`` under :data:`PASSPHRASE`."""
    keys = LoadedKeys(name, role, Identity.generate(), RecipientKey.generate())
    blob = keywrap.save_keys(
        keys.identity, keys.recipient, PASSPHRASE, role, name, opslimit=_OPSLIMIT, memlimit=_MEMLIMIT
    )
    (folder / f"{name}.key.json").write_bytes(blob)
    public = {
        "name": name,
        "role": role,
        "identity": base64.b64encode(keys.identity.public.to_bytes()).decode(),
        "hpke": base64.b64encode(keys.recipient.public).decode(),
    }
    (folder / f"{name}.pub.json").write_text(json.dumps(public))
    return keys


@dataclass(repr=False)
class Committee:
    """The custodians, with their operators, owner and ledger.

    Each custodian's folder is ``folder/ID``. Open nodes use ``clock``.
    """

    folder: Path
    roster: Roster
    roster_envelope: bytes
    operator: LoadedKeys
    owner: LoadedKeys
    coordinator_tls: tls.TlsIdentity
    ledger: MemoryLog
    clock: Callable[[], float]
    nodes: dict[str, CustodianNode] = field(default_factory=dict)
    reached: dict[str, int] = field(default_factory=dict)
    """The newest size of the ledger that each custodian was shown."""

    further_operators: list[LoadedKeys] = field(default_factory=list)
    keystore: type[Keystore] = Keystore
    """The keystore class for opening nodes, for example a twin that dies."""

    secrets: dict[str, str] = field(default_factory=dict)
    """The secret that opens a custodian's keystore, if it is not the usual passphrase."""

    founding: tuple[bytes, ...] = ()
    """The changes with which the ledger in memory begins, once the first custodian is opened."""

    wire: Wire = field(default_factory=Wire)
    """Has the calls of the servers that the scenes start for this committee."""

    @property
    def log(self) -> LogSigner:
        """The keys of the log that the roster names."""
        return self.ledger.signer

    @property
    def cluster(self) -> str:
        return self.roster.cluster

    @property
    def quorum(self) -> Quorum:
        return self.roster.quorum_of()

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(custodian.id for custodian in self.roster.custodians)

    def directory(self, custodian_id: str) -> Path:
        return self.folder / custodian_id

    def open(self, custodian_id: str, *, shown: bool = True) -> CustodianNode:
        """Return the custodian in this process. If it is not open yet, open it and show it the current ledger."""
        if custodian_id not in self.nodes:
            self.nodes[custodian_id] = open_node(
                self.directory(custodian_id),
                self.secrets.get(custodian_id, PASSPHRASE),
                clock=self.clock,
                keystore=self.keystore,
            )
            if shown and not self.ledger.size:
                for content in self.founding:
                    self.ledger.enter(content)
            if shown and self.ledger.size:
                self.ledger.bring(self.nodes[custodian_id].witness)
                self.reached[custodian_id] = self.ledger.size
        return self.nodes[custodian_id]

    def open_all(self) -> dict[str, CustodianNode]:
        return {custodian_id: self.open(custodian_id) for custodian_id in self.ids}

    def commit(self, *contents: bytes) -> None:
        """Add the changes that the ledger lacks, and show all open custodians that they are committed."""
        for content in contents:
            if content not in self.ledger.contents.values():
                self.ledger.enter(content)
        self.ledger.bring(*(node.witness for node in self.nodes.values()))
        self.reached |= dict.fromkeys(self.nodes, self.ledger.size)

    def leave_ledger_to_coordinator(self) -> None:
        """Keep the ledger in memory empty, because a real coordinator will write the first entries."""
        self.founding = ()

    def copy(self, folder: Path, clock: Callable[[], float] | None = None) -> Committee:
        """Copy the custodians' folders, for a test that changes them. No custodian may be open."""
        assert not self.nodes
        shutil.copytree(self.folder, folder, dirs_exist_ok=True)
        return dataclasses.replace(
            self,
            folder=folder,
            nodes={},
            reached={},
            clock=clock or self.clock,
            ledger=self.ledger.copy(clock or self.clock),
            wire=Wire(),
            further_operators=self.further_operators.copy(),
            secrets=self.secrets.copy(),
        )

    def at(self, folder: Path, clock: Callable[[], float] | None = None) -> Committee:
        """The committee of a copy of this one's folder. Its log in memory is empty."""
        clock = clock or self.clock
        log = MemoryLog(self.log, clock, self.ledger.witnesses)
        return dataclasses.replace(
            self,
            folder=folder,
            clock=clock,
            ledger=log,
            nodes={},
            reached={},
            further_operators=[],
            secrets={},
            wire=Wire(),
        )

    def close(self) -> None:
        """Close every node opened here, so that processes can be started on the folders."""
        for node in self.nodes.values():
            node.close()
        self.nodes.clear()

    def channel(self, custodian_id: str, address: str, identity: tls.TlsIdentity | None = None) -> grpc.aio.Channel:
        """Open a channel to the custodian at ``address``. The caller is ``identity``, by default the coordinator."""
        certificate = self.roster.custodian(custodian_id).tls_certificate.encode()
        name = tls.dns_name(self.cluster, "custodian", custodian_id)
        return tls.open_channel(address, identity or self.coordinator_tls, [certificate], name)

    # -- ceremonies ------------------------------------------------------------------------------------------------

    def plan(
        self, key_id: str = "key-1", epoch: int = 1, suite: str = Suite.MLKEM768_X25519, **changes: object
    ) -> CeremonyPlan:
        """A plan that every custodian accepts, unless ``changes`` say otherwise."""
        members: dict[str, object] = {
            "ceremony_id": new_ceremony_id(),
            "key_id": key_id,
            "epoch": epoch,
            "suite": str(suite),
            "cluster": self.cluster,
            "roster_digest": self.roster.digest,
            "quorum": self.quorum,
            "created_at": int(self.clock()),
        }
        return CeremonyPlan(**{**members, **changes})  # type: ignore[arg-type]

    def sign_plan(self, plan: CeremonyPlan) -> bytes:
        return order(self, plan)

    @property
    def operators(self) -> list[LoadedKeys]:
        """Everyone who may sign plans and rosters."""
        return [self.operator, *self.further_operators]

    def generate(
        self, key_id: str = "key-1", suite: str = Suite.MLKEM768_X25519, policy: KeyPolicy | None = None
    ) -> bytes:
        """Run the whole *generate* ceremony among the nodes in this process; returns the certificate envelope."""
        return Make(self, self.plan(key_id, suite=suite, policy=policy or KeyPolicy())).activate()

    # -- releases --------------------------------------------------------------------------------------------------

    def manifest(self, key_id: str = "key-1", epoch: int = 1, **changes: object) -> manifest.Manifest:
        """Return a manifest of the owner that every custodian accepts, unless ``changes`` make it unacceptable."""
        now = int(self.clock())
        members: dict[str, object] = {
            "subjects": (manifest.Subject("main.py", hashlib.sha256(b"print()").hexdigest()),),
            "key_id": key_id,
            "epoch": epoch,
            "classification": "internal",
            "export_control": "",
            "regions": ("CH",),
            "evidence_types": ("sev-snp",),
            "resources": manifest.Resources(1, 256, 0, 60, 16),
            "owner": self.owner.name,
            "owner_identity": self.owner.identity.public,
            "owner_hpke": self.owner.recipient.public,
            "entrypoint": ("python", "main.py"),
            "not_before": now - 60,
            "not_after": now + 3600,
            "issued_at": now,
            "nonce": secrets.token_hex(16),
        }
        return manifest.Manifest(**{**members, **changes})  # type: ignore[arg-type]

    def owner_request(self, envelope: bytes | None = None, **leaf: object) -> ReleaseRequest:
        """Return a release request of the owner. ``leaf`` replaces members of the leaf."""
        envelope = envelope or manifest.sign_manifest(self.manifest(), self.owner.identity)
        return self.logged(ReleaseRequest(envelope, b"", self.leaf(envelope, b"", **leaf).to_bytes()))

    def worker_request(
        self, evidence: bytes, envelope: bytes | None = None, worker: Identity | None = None, **leaf: object
    ) -> ReleaseRequest:
        """Return a worker's release request with this evidence document. ``worker`` signs the presentation."""
        envelope = envelope or manifest.sign_manifest(self.manifest(), self.owner.identity)
        said = self.leaf(envelope, evidence, **leaf)
        presentation = sign_presentation(worker, said.job_id, said.evidence_sha256) if worker is not None else b""
        return self.logged(ReleaseRequest(envelope, evidence, said.to_bytes(), presentation=presentation))

    def logged(self, request: ReleaseRequest) -> ReleaseRequest:
        """Add the request's leaf to the ledger, show all open nodes the new checkpoint, and return the request."""
        inclusion = self.ledger.append(request.leaf)
        self.commit()
        return dataclasses.replace(request, inclusion=inclusion)

    def message(self, to: str, request: ReleaseRequest, request_id: str = "r") -> pb.ReleaseRequest:
        """The request as it goes over the wire to one custodian, with the checkpoint it may not have seen."""
        others = [name for name in self.ledger.witnesses if name != to]  # it cosigns only what it was shown
        update = self.ledger.update(self.reached.get(to, 0), cosigned=self.ledger.cosigned(by=others))
        self.reached[to] = self.ledger.size
        return pb.ReleaseRequest(
            request_id=request_id,
            manifest=request.manifest,
            evidence=request.evidence,
            presentation=request.presentation,
            leaf=request.leaf,
            leaf_index=request.inclusion.index,
            tree_size=request.inclusion.size,
            inclusion_proof=request.inclusion.proof,
            update=update_message(update),
        )

    def leaf(self, envelope: bytes, evidence: bytes, **changes: object) -> ReleaseEntry:
        """Return the leaf for a manifest envelope and an evidence document. Empty evidence means the owner asks."""
        opened, payload = manifest.open_manifest(envelope, self.owner.identity.public)
        recipient = base64.b64decode(json.loads(evidence)["hpke_key"]) if evidence else opened.owner_hpke
        members: dict[str, object] = {
            "job_id": manifest.job_id(payload),
            "manifest_sha256": manifest.subject(payload).hex(),
            "recipient_sha256": hashlib.sha256(recipient).hexdigest(),
            "evidence_sha256": hashlib.sha256(evidence).hexdigest(),
            "key_id": opened.key_id,
            "epoch": opened.epoch,
            "time": int(self.clock()),
            "recipient": "worker" if evidence else "owner",
            "development": bool(evidence),
        }
        return ReleaseEntry(**{**members, **changes})  # type: ignore[arg-type]

    def evidence(
        self,
        recipient: RecipientKey,
        signing: Identity,
        *,
        nodes: Iterable[str] | None = None,
        chip: DevelopmentChip | None = None,
        measurement: bytes = MEASUREMENT,
        **report: object,
    ) -> bytes:
        """Development evidence bound to the worker's two keys and the present nonces of the nodes open here."""
        nonces = {}
        for name in nodes if nodes is not None else self.nodes:
            windows = self.nodes[name].windows
            nonces[name] = (windows.number(), windows.current_nonces()[windows.number()])
        return evidence_document(
            nonces,
            hpke_key=recipient.public,
            signing_key=signing.public.to_bytes(),
            chip=chip,
            measurement=measurement,
            **report,
        )


def build_committee(
    folder: Path,
    custodians: Iterable[tuple[str, str]] = THREE,
    rule: Mapping[str, object] = TWO_OF_THREE,
    *,
    cluster: str = "demo",
    clock: Callable[[], float] = time.time,
    owner_name: str = "alice",
    reference: Mapping[str, object] | None = None,
    inventory: Mapping[str, object] | None = None,
    quota: int = 1000,
    metrics: bool = False,
    oldest_release: str = RELEASE,
) -> Committee:
    """Create the folders of ``custodians`` ((id, jurisdiction) pairs) under ``folder``, ready to be served.

    ``folder`` also gets ``roster.json``, ``operators.json``, ``coordinator-{cert,key}.pem``, and the key files of the
    owner and of the operator ``olga``, encrypted with :data:`PASSPHRASE`. The ports are free ones on 127.0.0.1.

    Generating keys takes most of the time. Committees with the same settings in one process are therefore copies with
    the same keys.
    """
    settings = (tuple(custodians), rule, cluster, owner_name, reference, inventory, quota, metrics, oldest_release)
    made_at = "today" if clock is time.time else int(clock())
    key = json.dumps([settings, made_at], sort_keys=True)
    template = _templates.get(key)
    if template is None:
        template = _templates[key] = _build(Path(tempfile.mkdtemp(dir=_folder_of_templates())), clock, *settings)
    shutil.copytree(template.folder, folder, dirs_exist_ok=True)
    return template.at(folder, clock)


_templates: dict[str, Committee] = {}


@functools.cache
def _folder_of_templates() -> str:
    folder = tempfile.mkdtemp(prefix="keyquorum-committees-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


def _build(
    folder: Path,
    clock: Callable[[], float],
    custodians: Iterable[tuple[str, str]],
    rule: Mapping[str, object],
    cluster: str,
    owner_name: str,
    reference: Mapping[str, object] | None,
    inventory: Mapping[str, object] | None,
    quota: int,
    metrics: bool,
    oldest_release: str,
) -> Committee:
    now = int(clock())
    folder.mkdir(exist_ok=True, parents=True)
    operator, owner = save_keys(folder, "olga", "operator"), save_keys(folder, owner_name, "owner")
    coordinator = self_signed(cluster, "coordinator", "main", now=now)
    (folder / "coordinator-cert.pem").write_bytes(coordinator.certificate)
    (folder / "coordinator-key.pem").write_bytes(coordinator.key)
    made = [
        _make_custodian(folder, custodian_id, jurisdiction, cluster, now, quota=quota, metrics=metrics)
        for custodian_id, jurisdiction in custodians
    ]
    entries = [entry for entry, _ in made]
    cosigners = {entry.id: cosigner for entry, cosigner in made}
    log = LogSigner.generate(f"{cluster}/ledger")
    roster = Roster(
        cluster=cluster,
        version=1,
        issued_at=now - 60,
        expires_at=now + 365 * _DAY,
        committee="main",
        custodians=tuple(entries),
        quorum=rule,
        operators=(Operator(operator.name, operator.identity.public),),
        operator_threshold=1,
        coordinator_tls=(coordinator.certificate.decode(),),
        log_key=log.keys,
        oldest_release=oldest_release,
    )
    envelope = sign_roster(roster, [operator.identity])
    owner_file = {"name": owner.name, "identity": base64.b64encode(owner.identity.public.to_bytes()).decode()}
    (folder / "owner.json").write_text(json.dumps(owner_file))
    (folder / "policy.json").write_bytes(
        policies.bundle(
            [operator.identity],
            custodians=[entry.id for entry in entries],
            cluster=cluster,
            issued_at=now - 60,
            cluster_id=roster.cluster_id,
        )
    )
    for kind, body in (
        ("reference-values", reference or reference_json()),
        ("inventory", inventory or inventory_json()),
    ):
        document = dataclasses.replace(bulletin(kind, body, cluster=cluster), cluster_id=roster.cluster_id)
        (folder / f"{kind}.json").write_bytes(sign_bulletin(document, [operator.identity]))
    (folder / "operators.json").write_bytes(pinned([operator]))
    (folder / "roster.json").write_bytes(envelope)
    for entry in entries:
        equip(folder, entry.id, owner.name)
    return Committee(folder, roster, envelope, operator, owner, coordinator, MemoryLog(log, clock, cosigners), clock)


def pinned(operators: Iterable[LoadedKeys]) -> bytes:
    """Return an ``operators.json`` that trusts these operators. One signature is enough."""
    named = {each.name: base64.b64encode(each.identity.public.to_bytes()).decode() for each in operators}
    return json.dumps({"threshold": 1, "operators": named}).encode()


def _make_custodian(
    folder: Path, custodian_id: str, jurisdiction: str, cluster: str, now: int, *, quota: int, metrics: bool
) -> tuple[RosterCustodian, Cosigner]:
    config = CustodianConfig(
        directory=folder / custodian_id,
        id=custodian_id,
        jurisdiction=jurisdiction,
        cluster=cluster,
        listen="127.0.0.1:0",
        admin_listen="127.0.0.1:0",
        metrics_listen="127.0.0.1:0" if metrics else "",
        releases_per_owner_per_hour=quota,
        shutdown_grace=2,
    )
    entry = initialise(config, PASSPHRASE, now=now, opslimit=_OPSLIMIT, memlimit=_MEMLIMIT).custodian
    store = Keystore.open(config.keystore, PASSPHRASE)
    cosigner = store.cosigner(entry.witness_key.name)
    store.close()
    return entry, cosigner


def equip(folder: Path, custodian_id: str, owner: str) -> None:
    """Copy the roster, operators, bulletins and owner from ``folder`` to a custodian, as its admin would."""
    for name in ("roster.json", "operators.json"):
        (folder / custodian_id / name).write_bytes((folder / name).read_bytes())
    for name in ("policy.json", "reference-values.json", "inventory.json"):
        (folder / custodian_id / "bulletins" / name).write_bytes((folder / name).read_bytes())
    (folder / custodian_id / "owners" / f"{owner}.json").write_bytes((folder / "owner.json").read_bytes())


def new_roster(
    committee: Committee,
    *,
    replace: str = "",
    add: tuple[str, str] | None = None,
    remove: str = "",
    rule: Mapping[str, object] | None = None,
    operator_threshold: int = 1,
    witnesses: tuple[IndependentWitness, ...] = (),
    log_key: LogKeys | None = None,
    oldest_release: str = "",
    expires_at: int = 0,
) -> None:
    """Write the next version of the roster, with all of the committee's operators, to every folder.

    The arguments can ``replace`` a custodian with a new one, add or remove one, change the rule or the log, or name
    independent ``witnesses``, of which more than half are required. First close the custodians that are open in this
    process.
    """
    old, now = committee.roster, int(committee.clock())
    entries = {custodian.id: custodian for custodian in old.custodians if custodian.id != remove}
    fresh = [(replace, entries[replace].jurisdiction)] if replace else [add] if add else []
    for custodian_id, jurisdiction in fresh:
        entries[custodian_id], cosigner = _make_custodian(
            committee.folder, custodian_id, jurisdiction, old.cluster, now, quota=1000, metrics=False
        )
        committee.ledger.witnesses[custodian_id] = cosigner
    committee.roster = dataclasses.replace(
        old,
        version=old.version + 1,
        previous=old.digest,
        first_roster=old.cluster_id,
        oldest_release=oldest_release or old.oldest_release,
        issued_at=now - 60,
        expires_at=expires_at or old.expires_at,
        custodians=tuple(entries.values()),
        quorum=rule or old.quorum,
        operators=tuple(Operator(each.name, each.identity.public) for each in committee.operators),
        operator_threshold=operator_threshold,
        log_key=log_key or old.log_key,
        independent=witnesses,
        witnesses_needed=len(witnesses) // 2 + 1 if witnesses else 0,
    )
    committee.roster_envelope = sign_roster(committee.roster, [each.identity for each in committee.operators])
    (committee.folder / "roster.json").write_bytes(committee.roster_envelope)
    (committee.folder / "operators.json").write_bytes(pinned(committee.operators))
    for custodian_id in entries:
        equip(committee.folder, custodian_id, committee.owner.name)


@dataclass
class CustodianProcess:
    """A real ``keyquorum-custodian serve``. ``address`` is where coordinators reach it; its log is at ``log``."""

    process: subprocess.Popen[bytes]
    address: str
    admin_address: str
    metrics_address: str
    log: Path

    @property
    def pid(self) -> int:
        return self.process.pid

    def stop(self, timeout: float = 15) -> int:
        """Send SIGTERM, wait, and return the exit status."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(timeout)
        finally:
            self._close()

    def kill(self) -> None:
        """Send SIGKILL, which is like a power failure."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(10)
        self._close()

    def _close(self) -> None:
        if self.process.stdout is not None:
            self.process.stdout.close()


def custodian_command(*arguments, **variables):
    """Run ``keyquorum-custodian`` without a terminal. Of keyquorum's variables, it has only the given ones."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("KEYQUORUM_")} | variables
    command = [sys.executable, "-m", "keyquorum_custodian", *arguments]
    return forked.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)


def start_custodian_process(
    directory: Path,
    passphrase: str = PASSPHRASE,
    *,
    timeout: float = 30,
    arguments: Iterable[str] = (),
    popen=forked.Popen,
) -> CustodianProcess:
    """Start a custodian and wait until it says that it is ready. Raises :class:`RuntimeError` with its log."""
    log = directory.parent / f"{directory.name}.log"
    environment = {**os.environ, "KEYQUORUM_PASSPHRASE": passphrase}
    with log.open("ab") as errors:
        process = popen(
            [sys.executable, "-m", "keyquorum_custodian", "serve", "--dir", str(directory), *arguments],
            stdout=subprocess.PIPE,
            stderr=errors,
            env=environment,
        )
    assert process.stdout is not None
    readable, _, _ = select.select([process.stdout], [], [], timeout)
    line = process.stdout.readline() if readable else b""
    if not line:
        process.kill()
        process.wait(10)
        process.stdout.close()
        raise RuntimeError(f"custodian {directory.name} did not start:\n{log.read_text()[-4000:]}")
    ready = json.loads(line)
    return CustodianProcess(process, ready["address"], ready["admin"], ready["metrics"], log)
