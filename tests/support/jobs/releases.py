"""A worker's release, and the coordinator that gathers it."""

from __future__ import annotations

import secrets
import time

from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.options import JobOptions
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_gpu_worker.cluster.documents import open_documents
from keyquorum_gpu_worker.cluster.key_release import make_evidence, read_windows
from keyquorum_gpu_worker.evidence import Collection
from keyquorum_gpu_worker.evidence.development import DevelopmentPlatform
from keyquorum_gpu_worker.keys import JobKeys
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.fakes.fake_worker_service import FakeCluster, FakeJob
from tests.support.scenes.changes import owners_change
from tests.support.vendor import MEASUREMENT, development_chip


class Release:
    """A committee, a job, and the worker's part of one release, before the first answer."""

    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.job: FakeJob = self.cluster.submit({"main.py": b""})
        self.keys = JobKeys.generate("MLKEM768_X25519")
        self.challenge = read_windows(self.cluster.windows(), self.cluster.roster, self.cluster.now())
        sources = Collection([DevelopmentPlatform(development_chip(), MEASUREMENT)])
        self.evidence = make_evidence(self.challenge, self.keys, sources)
        self.document = EvidenceDocument.parse(self.evidence)
        self.documents = open_documents(self.cluster.claimed(self.job), self.cluster.roster, self.cluster.now())
        opening = self.documents.opening
        self.answers = Answers(
            self.documents.binding,
            self.cluster.roster,
            self.documents.rules.quorum,
            self.keys.recipient,
            "worker",
            clock=time.time,
            key_check=opening.key_check_bytes,
            check_confirmed=opening.confirmed,
            terms=self.documents.rules.terms,
        )
        self.ask()
        self.leaf = ReleaseEntry.parse(self.cluster.leaf(self.job, self.document, self.evidence))

    def ask(self) -> None:
        self.answers.ask(evidence=self.evidence, windows=self.challenge.windows.values())

    def give(self, *names: str) -> None:
        for name in names:
            custodian = self.cluster.custodians[name]
            share = self.cluster.share(custodian, self.job, self.leaf, self.document.hpke_key)
            self.answers.take(share, b"")

    def take(self, leaf: ReleaseEntry) -> None:
        self.answers.take_entry(leaf.to_bytes(), self.cluster.leaf_proof(leaf.to_bytes()))


async def ready(owner, caller, nodes, priority=0):
    job, manifest = owner.manifest(options=JobOptions(nodes=nodes))
    await caller.jobs.Submit(pb.SubmitRequest(manifest=manifest, priority=priority))
    await caller.upload(job, "bundle", b"x")
    await caller.jobs.Commit(pb.CommitRequest(job_id=job, opening=owner.opening(job, b"x")))
    return job


async def ask(worker, wait=60, job="", features=("nodes",)):
    machine = pb.Machine(evidence_types=["sev-snp"], features=features, instance=secrets.token_hex(8))
    got = (await worker.workers.Claim(pb.ClaimRequest(job_id=job, machine=machine, wait_seconds=wait))).job
    assert await proceeds(worker, got, "attesting")
    return got


async def proceeds(worker, job, state="running"):
    return (await worker.workers.Report(pb.ReportRequest(job_id=job.job_id, state=state, seat=job.seat))).proceed


QUORUM = Quorum({"at_least": 3}, [Custodian(f"c-{n}", "CH") for n in range(5)])


def refused(reason: Reason, check: str = "") -> KeyquorumError:
    return RefusedError(reason, "no", details={"check": check} if check else {})


def oldest(committee, epoch):
    owner = committee.owner
    value = CipherValue(owner=owner.name, identity=owner.identity.public, key_id="key-1", name="secrets", oldest=epoch)
    return owners_change(committee, owner.identity, value)
