"""Epochs that an earlier quorum invents, and the workers and agents that are shown them."""

from __future__ import annotations

import dataclasses
import hashlib
import os
import shutil
import time

from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.cache import Cache
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.datasets.header import DataSetDescription, make_header
from keyquorum_core.datasets.parts import DataInput, encode_parts, inputs_digest
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.job import manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.service import Service
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.release.protocol import LeaseTerms, ReleaseEntry, encode_share, share_info, sign_answer
from keyquorum_gpu_worker.cluster.epochs import confirm, rules_of
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.worker import Worker
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2_grpc import ChangesStub
from keyquorum_protos.v1.sealing_pb2 import GetJobDataResponse
from keyquorum_protos.v1.services_pb2 import FetchServiceResponse
from tests.support.fake_coordinator import share
from tests.support.fakes.fake_worker_service import FakeCluster
from tests.support.ledger import MemoryLog
from tests.support.vendor import MEASUREMENT, development_chip


def invent(committee, key_id, epoch):
    """is-1 and no-1 certify an epoch with a lease of a week, under the committee's roster."""
    policy = KeyPolicy(absent_at_most=1, lease_seconds=604800)
    plan = committee.plan(key_id, epoch, kind=CeremonyKind.ROTATE, certificate="0" * 64, policy=policy)
    made = EpochCertificate(plan, tuple(os.urandom(32) for _ in range(committee.quorum.seed_count)), ("ch-1",))
    liars = [committee.nodes[name].keystore.identity() for name in made.signers]
    return sign_many(liars, CERTIFICATE_TYPE, made.to_payload())


class WorkerLink:
    """A worker's connection that counts its calls."""

    def __init__(self, scene):
        self.changes = ChangesStub(scene.running.caller("worker", "gpu-1").channel)
        self.confirmed, self.calls = Cache(8), 0
        self.committee = scene.committee

    async def unary(self, method, request):
        self.calls += 1
        return await method(request)

    async def take(self, certificate, earlier_rosters, roster=None):
        """The rules that a worker with this roster, by default the present one, accepts for a job's epoch."""
        roster = roster or self.committee.roster
        envelopes = [sign_roster(earlier, [self.committee.operator.identity]) for earlier in earlier_rosters]
        rules = rules_of(pb.Job(certificate=certificate, rosters=envelopes), peek_certificate(certificate).plan, roster)
        await confirm(self, rules, roster, patience=0)
        return rules


class EarlierQuorum:
    """The agent's calls for a service. The coordinator answers them with two custodians, which check nothing."""

    LIARS = ("is-1", "no-1")

    def __init__(self, committee, certificate, earlier, signer):
        self.committee, self.plan = committee, peek_certificate(certificate).plan
        keys = {index: RecipientKey.generate() for index in range(self.plan.quorum.seed_count)}
        to = SealingKey("key-1", self.plan.epoch, 0, (), True, earlier, [each.public for each in keys.values()], b"")
        self.root = os.urandom(32)
        about = DataSetDescription("demo", "alice", signer.public, "service", "internal", layout="job")
        header = make_header(about, self.root, to, signer)
        self.parts, self.inputs = header.open_parts(keys), inputs_digest([DataInput(header.encoded)])
        service = Service(name="model", machines=({"sev-snp.measurement": MEASUREMENT.hex()},), listed=True)
        options = JobOptions(service=service, egress=("*",), sealed_key=header.encoded)
        self.manifest = committee.manifest(options=options, owner_identity=signer.public, epoch=self.plan.epoch)
        self.subject = manifest.subject(manifest.payload(self.manifest))
        rosters = [sign_roster(earlier, [committee.operator.identity])]
        self.job = pb.Job(
            manifest=manifest.sign_manifest(self.manifest, signer), certificate=certificate, rosters=rosters
        )

    async def Fetch(self, request, timeout):
        return FetchServiceResponse(job=self.job)

    async def GetData(self, request, timeout):
        return GetJobDataResponse()

    async def Leave(self, request, timeout):
        pass

    Release = None

    async def stream(self, method, request, timeout):
        evidence = request.release.evidence
        recipient = EvidenceDocument.parse(evidence).hpke_key
        leaf = ReleaseEntry(
            job_id=request.release.job_id,
            manifest_sha256=self.subject.hex(),
            recipient_sha256=hashlib.sha256(recipient).hexdigest(),
            evidence_sha256=hashlib.sha256(evidence).hexdigest(),
            key_id="key-1",
            epoch=self.plan.epoch,
            time=int(time.time()),
            recipient="worker",
            development=True,
        )
        yield pb.AnswerEvent(
            leaf=leaf.to_bytes(), leaf_proof=MemoryLog(self.committee.log, time.time).shown(leaf.to_bytes())
        )
        terms = LeaseTerms(self.plan.policy.lease_seconds, self.plan.policy.reattest_seconds)
        for name in self.LIARS:
            window, indices = self.committee.nodes[name].windows.current(), self.plan.quorum.indices_of(name)
            plain = encode_share(dict.fromkeys(indices, bytes(32)), terms)
            plain += encode_parts(self.inputs, [{index: self.parts[index] for index in indices}])
            sealed = seal(recipient, plain, share_info(leaf.hash(), name, recipient))
            answer = sign_answer(
                window.answer_key, self.subject, leaf.hash(), name, "key-1", leaf.epoch, window.number, sealed
            )
            yield share(answer, window.statement)


def agents_config(scene, folder):
    config, pattern = scene.running.config, FakeCluster().worker_dir(folder)
    scene.running.caller("worker", "gpu-1")
    return dataclasses.replace(
        load_config(pattern),
        coordinator=config.listen,
        roster=scene.committee.folder / "roster.json",
        operators=scene.committee.folder / "operators.json",
        tls_certificate=config.directory / "callers/worker/gpu-1-cert.pem",
        tls_key=config.directory / "callers/worker/gpu-1-key.pem",
    )


def worker_of(scene, d):
    c, config = scene.committee, scene.running.config
    scene.running.caller("worker", "gpu-1")
    tls = config.directory / "callers/worker/gpu-1"
    (d / "platform").mkdir(parents=True)
    (d / "scratch").mkdir()
    for n, data in {**development_chip().to_files(), "measurement": MEASUREMENT.hex().encode()}.items():
        (d / "platform" / n).write_bytes(data)
        (d / "platform" / n).chmod(0o600)
    for n in ("roster.json", "operators.json"):
        shutil.copy(c.folder / n, d)
    (d / "worker.toml").write_text(
        f'name="gpu-1"\ncluster="demo"\ncoordinator="{config.listen}"\ncoordinator_name="main"\nroster="roster.json"\n'
        f'operators="operators.json"\ntls_certificate="{tls}-cert.pem"\ntls_key="{tls}-key.pem"\n'
        f'scratch="{d}/scratch"\n'
        '[development]\ndir="platform"\n'
    )
    return Worker(load_config(d))
