"""Measures the latency and throughput of releases from real custodian processes, and compares them with two floors.

For each committee, these are measured in turns, so that other work on the machine affects all of them equally:

- ``empty``: sends requests of the same size to the same number of processes, which do nothing.
- ``crypto floor``: the same, but each server makes one HPKE seal and one Ed25519 signature, and the caller verifies and
  opens a quorum of them. It is measured with unary calls (a plain gRPC fan-out) and with open streams (like keyquorum).
- ``release``: custodians run all checks of a release. The caller verifies the answers, opens the shares, combines them
  and compares the key check. The custodians have seen the jobs and the evidence before, as when a worker's request
  follows the owner's. Every release has its own leaf, and each custodian verifies that it is in the ledger and records
  it. The benchmark ``gate`` measures the time to add leaves to the ledger. Under load, up to eight waiting requests
  share a message and a commit, as in production; the floors send each request in its own message. For latency, one
  release runs alone. As for a worker, the fastest quorum is asked at once, and the other custodians afterwards in
  groups. The floors ask all servers at once.
- ``cold release``: each request has a manifest and evidence that no custodian has seen.

A release is complete when the caller has the job's root. Requests contain a manifest and a worker's evidence (about
20 KB). ``cpu_ms`` is the processor time of one release in all processes together. It limits throughput on any machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import keyquorum
from benchmarks.support.floor import Floor, percentile
from benchmarks.support.logged import Logged, open_logged
from keyquorum_coordinator.custodians.fanout import Arrival, Fanout, Release
from keyquorum_coordinator.ledger.log import LogPosition
from keyquorum_core.attestation.binding import report_data
from keyquorum_core.attestation.development import MEASUREMENT, DevelopmentChip
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem, WindowNonce
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.keywrap import LoadedKeys, load_keys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.derivation import Combiner, context
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.operators.roster import Roster, open_roster
from keyquorum_core.release.protocol import (
    CustodianAnswer,
    ReleaseEntry,
    WindowStatement,
    challenge,
    open_share,
    open_window,
    verify_answer,
)
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION, Layout, create
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.tls.connections import TlsIdentity

KEY = "bench"
JOBS = 64
JURISDICTIONS = ("CH", "DE", "IS", "JP", "CA")
COMMITTEES: Mapping[str, tuple[int, int]] = {"2-of-3": (2, 3), "3-of-5": (3, 5), "5-of-9": (5, 9)}
PAUSE = 0.004


@dataclass(frozen=True, slots=True)
class Job:
    """A signed manifest and the evidence of its worker."""

    envelope: bytes
    job_id: str
    subject: bytes
    evidence: bytes
    recipient: RecipientKey


@dataclass(frozen=True, slots=True)
class Prepared:
    """A request that is ready to send, and the values to verify its answers with."""

    job: Job
    leaf_hash: bytes
    entry: LogPosition
    request: pb.ReleaseRequest


class Bench:
    """A committee of real custodians. This process does the work of the coordinator and of the worker."""

    def __init__(self, layout: Layout, fanout: Fanout, ledger: Logged, roster: Roster, owner: LoadedKeys) -> None:
        self.fanout, self.ledger, self.roster, self._owner = fanout, ledger, roster, owner
        self.quorum = roster.quorum_of()
        names = ("vek.pem", "ask.pem", "ark.pem", "vek-key.pem")
        platform = layout.worker / "platform"
        self._chip = DevelopmentChip.from_files({name: (platform / name).read_bytes() for name in names})
        self._windows: dict[bytes, WindowStatement] = {}
        self.jobs: list[Job] = []
        self._ready: deque[Prepared] = deque()
        self._when: dict[str, int] = {}
        self._laid = 0
        self._checks: dict[str, bytes] = {}
        self._count = 0

    async def job(self) -> Job:
        """Makes a new job with a new worker, which no custodian has seen."""
        now = int(time.time())
        self._count += 1
        signed = manifests.Manifest(
            subjects=(manifests.Subject("main.py", hashlib.sha256(str(self._count).encode()).hexdigest()),),
            key_id=KEY,
            epoch=1,
            classification="research",
            export_control="",
            regions=(REGION,),
            evidence_types=("sev-snp",),
            resources=manifests.Resources(cpus=1, memory_mib=512, gpus=0, wall_seconds=60, output_mib=16),
            owner="alice",
            owner_identity=self._owner.identity.public,
            owner_hpke=self._owner.recipient.public,
            entrypoint=("python", "main.py"),
            not_before=now - 60,
            not_after=now + 3600,
            issued_at=now - 60,
            nonce=secrets.token_hex(16),
        )
        envelope = manifests.sign_manifest(signed, self._owner.identity)
        payload = manifests.payload(signed)
        recipient, signer = RecipientKey.generate(), Identity.generate()
        nonces = [
            WindowNonce(window.custodian, window.window, window.nonce_bytes)
            for window in [self._window(statement) for statement in await self.fanout.windows()]
        ]
        bound = challenge({each.custodian: each.nonce for each in nonces})
        report = self._chip.sign_report(
            report_data(recipient.public, signer.public.to_bytes(), bound), bytes.fromhex(MEASUREMENT)
        )
        evidence = EvidenceDocument(
            nonces=tuple(nonces),
            hpke_key=recipient.public,
            signing_key=signer.public.to_bytes(),
            items=(EvidenceItem("sev-snp", report, self._chip.endorsements),),
        ).to_bytes()
        return Job(envelope, manifests.job_id(payload), manifests.subject(payload), evidence, recipient)

    def _window(self, statement: bytes) -> WindowStatement:
        """Returns the verified challenge window. A worker verifies it when it fetches it, not for each release."""
        window = self._windows.get(statement)
        if window is None:
            for custodian in self.roster.custodians:
                try:
                    window = open_window(
                        statement,
                        custodian.identity,
                        custodian=custodian.id,
                        cluster=self.roster.cluster,
                        now=int(time.time()),
                    )
                except KeyquorumError:
                    continue
                break
            assert window is not None
            self._windows[statement] = window
        return window

    async def sizes(self) -> tuple[int, int]:
        """Runs a release. Returns the size of its request, and that of a share's plaintext."""
        example = await self.request(await self.job(), int(time.time()))
        await self.release(example)
        return example.request.ByteSize(), 36 * len(self.quorum.indices_of(self.roster.custodians[0].id))

    async def meet(self) -> None:
        """Makes jobs and shows them to the custodians."""
        while len(self.jobs) < JOBS:
            fresh = await self.job()
            await self.release(await self.request(fresh, int(time.time())))
            self.jobs.append(fresh)

    async def prepare(self, count: int = 800) -> None:
        """Prepares requests for :meth:`next`, each with its own leaf, so that the measurement contains only releases.

        Unused requests are dropped, because custodians accept only leaves within two minutes of their clock.
        """
        await self.meet()
        self._ready = deque(await asyncio.gather(*(self.request(*self._another()) for _ in range(count))))

    def _another(self) -> tuple[Job, int]:
        """Returns a job and a time that no other leaf has."""
        now = int(time.time())
        job = self.jobs[self._laid % JOBS]
        self._laid += 1
        when = self._when[job.job_id] = min(max(self._when.get(job.job_id, 0) + 1, now - 60), now + 110)
        return job, when

    async def request(self, job: Job, when: int) -> Prepared:
        """Makes a request. Its leaf is in the ledger when this returns."""
        leaf = self.leaf(job, when)
        entry = await self.ledger.sequencer.append(leaf, hashlib.sha256(leaf).digest())
        request = pb.ReleaseRequest(manifest=job.envelope, evidence=job.evidence, leaf=leaf)
        return Prepared(job, entry.leaf_hash, entry, request)

    @staticmethod
    def leaf(job: Job, when: int) -> bytes:
        return ReleaseEntry(
            job_id=job.job_id,
            manifest_sha256=job.subject.hex(),
            recipient="worker",
            recipient_sha256=hashlib.sha256(job.recipient.public).hexdigest(),
            evidence_sha256=hashlib.sha256(job.evidence).hexdigest(),
            key_id=KEY,
            epoch=1,
            time=when,
            development=True,
        ).to_bytes()

    async def next(self) -> None:
        """Runs one prepared release."""
        if not self._ready:
            await self.prepare()
        await self.release(self._ready.popleft())

    async def release(self, prepared: Prepared) -> None:
        """Runs a release until the caller has the job's root. Compares it with the job's key check, if it is known."""
        release = await self.ledger.witnesses.release(prepared.entry, prepared.request, late=self.late)
        await self.combine(prepared.job, prepared.leaf_hash, release)

    @staticmethod
    def late(arrival: Arrival) -> None:
        """Takes an answer that the caller did not need."""
        assert arrival.answer.HasField("share"), arrival.answer.refusal

    async def combine(self, job: Job, leaf_hash: bytes, release: Release) -> None:
        """Reads answers until they give the job's root."""
        combiner = Combiner(self.quorum, context(KEY, 1, "job", job.subject), self._checks.get(job.job_id))
        async with release:
            async for arrival in release:
                share = arrival.answer.share
                assert arrival.answer.HasField("share"), arrival.answer.refusal
                answer = CustodianAnswer(
                    arrival.custodian, share.key_id, share.epoch, share.window, share.sealed, share.signature
                )
                window = self._window(arrival.window_statement)
                verify_answer(answer, window, job.subject, leaf_hash, key_id=KEY, epoch=1)
                opened = open_share(answer, job.recipient, leaf_hash, self.quorum)
                combiner.add(arrival.custodian, opened.contributions)
                found = combiner.result()
                if found is not None:
                    self._checks[job.job_id] = found.key.key_check
                    return
        raise AssertionError("no quorum answered")


async def _sample(call: Callable[[], Awaitable[object]], count: int) -> list[float]:
    out = []
    for _ in range(count):
        started = time.perf_counter()
        await call()
        out.append(time.perf_counter() - started)
        # The servers that the quorum did not need are still working. Wait, so that they do not slow down the next one.
        await asyncio.sleep(PAUSE)
    return out


@dataclass(frozen=True, slots=True)
class Way:
    """One of the compared operations: a function that runs it once, and the processes that answer."""

    call: Callable[[], Awaitable[object]]
    servers: Sequence[int]


def cpu_seconds(servers: Sequence[int]) -> float:
    """Returns the processor time that this process and the servers have used so far (Linux)."""
    spent = time.process_time()
    for pid in servers:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        spent += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return spent


async def _rate(way: Way, seconds: float, concurrency: int = 16) -> tuple[float, float]:
    """Runs ``concurrency`` callers in closed loops. Returns calls per second, and processor seconds per call."""
    done = 0
    deadline = time.perf_counter() + seconds

    async def caller() -> None:
        nonlocal done
        while time.perf_counter() < deadline:
            await way.call()
            done += 1

    spent = cpu_seconds(way.servers)
    started = time.perf_counter()
    await asyncio.gather(*(caller() for _ in range(concurrency)))
    elapsed = time.perf_counter() - started
    await asyncio.sleep(0.05)  # the servers that the quorum did not need are still working
    return done / elapsed, (cpu_seconds(way.servers) - spent) / done


@dataclass(frozen=True, slots=True)
class Parties:
    """The members of a local cluster. ``identity`` is the coordinator's."""

    owner: LoadedKeys
    roster: Roster
    identity: TlsIdentity


def open_parties(layout: Layout) -> Parties:
    """Reads the roster and keys of a local cluster."""
    passphrase = layout.owner_passphrase.read_text()
    owner = load_keys((layout.root / "alice.key.json").read_bytes(), passphrase)
    operator = load_keys((layout.root / "ops.key.json").read_bytes(), passphrase).identity.public
    roster = open_roster((layout.root / "roster.json").read_bytes(), {"ops": operator}, 1, int(time.time()))
    where = layout.coordinator
    identity = TlsIdentity((where / "tls-cert.pem").read_bytes(), (where / "tls-key.pem").read_bytes())
    return Parties(owner, roster, identity)


@contextlib.asynccontextmanager
async def open_bench(cluster: Cluster) -> AsyncIterator[Bench]:
    parties = open_parties(cluster.layout)
    async with Fanout(parties.roster, parties.identity) as fanout, open_logged(cluster.layout, fanout) as ledger:
        await fanout.ready()
        yield Bench(cluster.layout, fanout, ledger, parties.roster, parties.owner)


async def _measure(cluster: Cluster, threshold: int, scratch: Path, rounds: int, seconds: float) -> dict[str, object]:
    count = len(cluster.custodians)
    async with (
        open_bench(cluster) as bench,
        Floor("empty", count, scratch / "empty") as empty,
        Floor("crypto", count, scratch / "crypto") as crypto,
    ):
        size, plaintext = await bench.sizes()
        payload, empty_payload = crypto.request(size, plaintext), empty.request(size, plaintext)
        ways = {
            "empty_unary": Way(lambda: empty.unary(empty_payload, threshold), empty.pids),
            "empty_streams": Way(lambda: empty.streams(empty_payload, threshold), empty.pids),
            "crypto_unary": Way(lambda: crypto.unary(payload, threshold), crypto.pids),
            "crypto_streams": Way(lambda: crypto.streams(payload, threshold), crypto.pids),
            "release": Way(bench.next, [process.pid for process in cluster.custodians.values()]),
        }
        figures = await _compare(ways, bench.prepare, rounds, seconds)
        cold = []
        for _ in range(30):
            fresh = await bench.request(await bench.job(), int(time.time()))
            cold += await _sample(lambda fresh=fresh: bench.release(fresh), 1)  # type: ignore[misc]
    figures["cold_release"] = {"p50_ms": _ms(percentile(cold, 0.5)), "p99_ms": _ms(percentile(cold, 0.99))}
    figures["request_bytes"] = size
    return figures


def _ms(seconds: float) -> float:
    return round(seconds * 1e3, 3)


async def _compare(
    ways: Mapping[str, Way], prepare: Callable[[], Awaitable[None]], rounds: int, seconds: float
) -> dict[str, object]:
    """Measures all ways in many short rounds. Each ratio is the median of the ratios within single rounds.

    So changes in the load of the machine affect the rounds, but hardly the ratios.
    """
    samples: dict[str, list[list[float]]] = {name: [] for name in ways}
    rates: dict[str, list[float]] = {name: [] for name in ways}
    spent: dict[str, list[float]] = {name: [] for name in ways}
    await prepare()
    for way in ways.values():
        await _sample(way.call, 20)
    for _ in range(rounds):
        await prepare()
        for name, way in ways.items():
            samples[name].append(await _sample(way.call, 25))
        for name, way in ways.items():
            rate, cpu = await _rate(way, seconds)
            rates[name].append(rate)
            spent[name].append(cpu)
    middles = {name: [percentile(each, 0.5) for each in rounds_] for name, rounds_ in samples.items()}

    def over_floors(figures: Mapping[str, list[float]]) -> dict[str, object]:
        return {
            floor: round(
                percentile([a / b for a, b in zip(figures["release"], figures[f"crypto_{floor}"], strict=True)], 0.5), 3
            )
            for floor in ("unary", "streams")
        }

    out: dict[str, object] = {}
    for name in ways:
        every = [sample for each in samples[name] for sample in each]
        out[name] = {
            "p50_ms": _ms(percentile(every, 0.5)),
            "p99_ms": _ms(percentile(every, 0.99)),
            "per_second": round(percentile(rates[name], 0.5), 1),
            "cpu_ms": _ms(percentile(spent[name], 0.5)),
        }
    out["p50_over_crypto_floor"] = over_floors(middles)
    out["throughput_over_crypto_floor"] = over_floors(rates)
    out["cpu_over_crypto_floor"] = over_floors(spent)
    return out


def measure(
    scratch: Path, *, rounds: int = 9, seconds: float = 0.7, committees: Mapping[str, tuple[int, int]] = COMMITTEES
) -> dict[str, object]:
    """Returns the figures for each committee. Each takes about 90 seconds."""
    out: dict[str, object] = {}
    for name, (threshold, count) in committees.items():
        with committee(scratch / name, threshold, count) as cluster:
            out[name] = asyncio.run(_measure(cluster, threshold, scratch / f"{name}-floor", rounds, seconds))
    return out


@contextlib.contextmanager
def committee(folder: Path, threshold: int, count: int) -> Iterator[Cluster]:
    """Running custodians that have the key, without a coordinator."""
    members = tuple((f"c-{i + 1}", JURISDICTIONS[i % len(JURISDICTIONS)]) for i in range(count))
    layout = create(folder, custodians=members, quorum={"at_least": threshold})
    for custodian, _ in members:
        lift_quota(layout.custodian(custodian) / "custodian.toml")
    cluster = Cluster(layout)
    try:
        cluster.start([*cluster.custodians.values(), cluster.coordinator])
        with keyquorum.connect(layout.profile, passphrase=layout.owner_passphrase.read_text()) as client:
            client.key_create(KEY)
        cluster.coordinator.stop()
        yield cluster
    finally:
        cluster.stop()


def lift_quota(config: Path) -> None:
    lines = [line for line in config.read_text().splitlines() if not line.startswith("releases_per_owner_per_hour")]
    config.write_text("\n".join([*lines, "releases_per_owner_per_hour = 1000000000", ""]))
