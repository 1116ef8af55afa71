"""Results whose receipts are from earlier rosters."""

import asyncio
import copy
import hashlib
import io
from dataclasses import asdict, replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum.cluster.progress import silent
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.packed import packing
from keyquorum.jobs.packed.committee import fetch_committee
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.review import Reviewer
from keyquorum_core.job.artifact import binding, encrypt_stream
from keyquorum_core.job.manifest import ArtifactDigest, peek_manifest
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.release.protocol import ReleaseEntry, make_window, sign_answer, sign_receipts, window_of
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.sharing.held_results import HeldResultWriter
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_runtime.rpc.changes import read_question
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make
from tests.support.client_world import job_folder
from tests.support.data_sets import sealing_key_of
from tests.support.keys.invented_epochs import invent
from tests.support.scenes.changes import signed_statements
from tests.support.scenes.transitions import approve, asked, enter_offers, next_roster, serving, vouch


class Site:
    """A job on epoch 2 of ``key-1``. Since its run, is-1 was replaced twice, and no-1 once."""

    def __init__(self, folder):
        self.folder, self.earlier = folder, {}
        self._make_epochs()
        committee = self.committee
        self._run()
        self.receipts = []
        for name in ("is-1", "no-1", "is-1"):
            self.receipts.append({each: self._receipt(each) for each in committee.ids})
            self.earlier[committee.roster.digest] = committee.roster
            committee.close()
            committee.directory(name).rename(folder / f"lost-{committee.roster.version}")
            next_roster(committee, replace=name)
            for _ in range(3):
                vouch(committee)
                for node in committee.nodes.values():
                    if asked(node, "lost-custodian"):
                        approve(node, "lost-custodian")
                enter_offers(committee, *committee.ids)
            assert serving(committee) == set(committee.ids)
        self.profile = SimpleNamespace(roster=committee.roster, earlier=self.earlier, roster_of=self.earlier.get)

    def _make_epochs(self):
        self.committee = found_committee(self.folder / "cluster")
        self.committee.generate()
        self._rotate()

    def _rotate(self):
        self.certificate = Make.rotate(self.committee, "key-1").activate()
        self.invented = invent(self.committee, "key-1", 2)
        self.then = self.committee.roster

    def _run(self):
        committee, folder, owner = self.committee, self.folder, self.committee.owner
        files, to = read_folder(job_folder(folder / "job")), sealing_key_of(committee, epoch=2)
        packing.pack(files, folder / "job.kqj", to, owner, None, silent, folder / "job.key")
        with (folder / "job.kqj").open("rb") as file:
            packed = packing.PackedJob.open(file, None)
        self.job = job = packed.binding
        self.key = key = job.key_from(owner.recipient.open((folder / "job.key").read_bytes(), packing._own_info(job)))
        worker = SimpleNamespace(recipient=RecipientKey.generate(), identity=Identity.generate())
        evidence = committee.evidence(worker.recipient, worker.identity)
        request = committee.worker_request(evidence, packed.manifest_envelope)
        self.leaf, self.index, self.artifacts = ReleaseEntry.parse(request.leaf), request.inclusion.index, {}
        end = JobOutcome(job.job_id, worker, self.leaf.time, ())
        end.outcome, end.exit_code = "completed", 0
        for kind, purpose, data in (("log", "telemetry", b"done"), ("result", "result", bytes(1024))):
            sink, bound = io.BytesIO(), binding(job.job_id, kind, worker.identity.public.to_bytes())
            encrypt_stream(key.purpose_key(purpose), io.BytesIO(data), sink, bound)
            self.artifacts[kind] = sink.getvalue()
            end.artifacts[kind] = ArtifactDigest(hashlib.sha256(sink.getvalue()).hexdigest(), sink.tell())
        end.sign(self.leaf.time)
        documents = {"manifest": packed.manifest_envelope, "opening": packed.opening_envelope}
        state = pb.Job(
            job_id=job.job_id, state="completed", owner=owner.name, key_id=job.key_id, epoch=job.epoch, **documents
        )
        self.outcome = {"job": state, "leaf": request.leaf, "evidence": evidence, "statement": end.statement}

    def _receipt(self, name):
        job, key, number = self.job, Ed25519PrivateKey.generate(), window_of(self.leaf.time)
        window = make_window(self.committee.cluster, name, number, bytes(32), key.public_key().public_bytes_raw())
        answer = sign_answer(key, job.subject, self.leaf.hash(), name, job.key_id, job.epoch, number, bytes(2000))
        identity = self.committee.nodes[name].keystore.identity()
        (answer,) = sign_receipts([(answer, job.subject, self.leaf.hash())], identity)
        return pb.Receipt(**asdict(answer.receipt()), window_statement=window.sign(identity))

    def connection(self, answering=None):
        async def unary(_, request):
            if isinstance(request, pb.GetKeyRequest):
                return pb.Key(certificate=self.certificate)
            question = read_question(request.question)
            return StateResponse(statements=signed_statements(self.committee, question, answering))

        return Mock(unary=unary)

    def proof(self):
        return asyncio.run(fetch_committee(self.connection(), self.profile, self.job))


class Robbed(Site):
    """``old`` has the custodians' keys in the roster of the epoch, and ``new`` those in the present one."""

    def __init__(self, folder, data):
        def with_data(settings, _):
            return replace(settings, options=replace(settings.options, data=data))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(packing, "with_digests", with_data)
            super().__init__(folder)
        self.new = self._identities()

    def _identities(self):
        return {name: node.keystore.identity() for name, node in self.committee.nodes.items()}

    def _run(self):
        self.old = self._identities()
        super()._run()

    def receipts_of(self, signers, job, leaf):
        signing = copy.copy(self)
        signing.job = job
        nodes = {name: Mock(**{"keystore.identity.return_value": key}) for name, key in signers.items()}
        signing.leaf, signing.committee = leaf, SimpleNamespace(cluster=self.committee.cluster, nodes=nodes)
        return map(signing._receipt, signers)

    def unpack(self, signers, leaf, index, outcome, artifacts):
        log = self.committee.ledger
        proof = TlogProof(index, log.inclusion(index).proof, log.cosigned().encode()).encode()
        receipts = self.receipts_of(signers, self.job, leaf)
        message = pb.Outcome(**outcome, leaf_proof=proof, receipts=receipts, committee=self.proof())
        sections, path = (message.SerializeToString(), artifacts["log"], artifacts["result"]), self.folder / "r.kqr"
        path.write_bytes(packing._RESULT_MAGIC + b"".join(map(packing.framed, sections)))
        own = self.committee.roster, self.committee.owner, silent, self.folder / "job.key"
        with asyncio.run(packing.unpack(self.folder / "job.kqj", path, *own)) as result:
            return dict(result.files)

    def unpack_held(self, signers, log_key=bytes(32), log=None):
        """The result is made from public values, the ledger's keys and those of ``signers``."""
        committee, envelope, job = self.committee, self.outcome["job"].manifest, self.job.job_id
        manifest = peek_manifest(envelope)
        worker = SimpleNamespace(recipient=RecipientKey.generate(), identity=Identity.generate())
        evidence = committee.evidence(worker.recipient, worker.identity)
        request = committee.worker_request(evidence, envelope)  # only enters the leaf
        leaf = ReleaseEntry.parse(request.leaf)
        end = JobOutcome(job, worker, leaf.time, ())
        end.outcome, end.exit_code = "completed", 0
        (answer := self.folder / "answer").write_bytes(b"chosen")
        owner = Reviewer(manifest.owner, manifest.owner_identity, manifest.owner_hpke)
        with (self.folder / "held").open("w+b") as sink:
            HeldResultWriter(job, manifest, [owner], {"answer": 6}, sink).seal(end, {"answer": (answer, 6, False)})
        encrypt_stream(log_key, io.BytesIO(b"held"), made := io.BytesIO(), binding(job, "log", end.maker))
        artifacts = {"log": log or made.getvalue(), "result": (self.folder / "held").read_bytes()}
        for kind, data in artifacts.items():
            end.artifacts[kind] = ArtifactDigest(hashlib.sha256(data).hexdigest(), len(data))
        end.sign(leaf.time)
        outcome = self.outcome | {"leaf": request.leaf, "evidence": evidence, "statement": end.statement}
        return self.unpack(signers, leaf, request.inclusion.index, outcome, artifacts)


def mixed(site):
    return {"is-1": site.old["is-1"], "no-1": site.new["no-1"]}
