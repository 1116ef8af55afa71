"""Whose receipts count for a packed job, after custodians were replaced between its run and `job fetch`."""

import asyncio
import hashlib
import io
import json
from dataclasses import asdict, replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum.cli import run
from keyquorum.cli.owners import job_packed
from keyquorum.cluster.progress import silent
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.packed import packing
from keyquorum.jobs.packed.committee import _question, fetch_committee, open_committee
from keyquorum_core.ceremony.certified import peek_certificate
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.artifact import binding, encrypt_stream
from keyquorum_core.job.manifest import ArtifactDigest
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.release.protocol import Leaf, make_window, sign_answer, window_of
from keyquorum_gpu_worker.job_end import Ending
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateResponse
from keyquorum_runtime.rpc.changes import read_question
from tests.adversarial.promises.test_real_epochs import invent
from tests.support.ceremonies import Make, refused
from tests.support.client_world import job_folder
from tests.support.custodian import PASSPHRASE, build_committee
from tests.support.data_sets import sealing_key_of
from tests.support.scenes.changes import enter, let_ledger_decide, signed_statements
from tests.support.scenes.transitions import approve, asked, enter_offers, next_roster, serving, vouch


class Site:
    """A job on epoch 2 of ``key-1``. Since its run, is-1 was replaced twice, and no-1 once."""

    def __init__(self, folder, *, before_upgrade):
        self.folder, self.earlier = folder, {}
        self.committee = committee = build_committee(folder / "cluster")
        committee.open_all()
        committee.generate()
        if before_upgrade:
            self.certificate = Make.rotate(committee, "key-1").activate()
            self.invented, self.then = invent(committee, "key-1", 2), committee.roster
        self.earlier[committee.roster.digest] = committee.roster
        let_ledger_decide(committee)
        enter_offers(committee, *committee.ids)  # imports the older epochs
        vouch(committee)
        if not before_upgrade:
            self.certificate = Make.rotate(committee, "key-1").confirm().certificate
            self.invented, self.then = invent(committee, "key-1", 2), committee.roster
            enter(committee, self.certificate)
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
        self.leaf, self.index, self.artifacts = Leaf.parse(request.leaf), request.inclusion.index, {}
        end = Ending(job.job_id, worker, self.leaf.time, ())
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
        signed = window.sign(self.committee.nodes[name].keystore.identity())
        return pb.Receipt(**asdict(answer.receipt()), window_statement=signed)

    def connection(self, answering=None):
        async def unary(_, request):
            if isinstance(request, pb.GetKeyRequest):
                return pb.Key(certificate=self.certificate)
            question = read_question(request.question)
            return StateResponse(statements=signed_statements(self.committee, question, answering))

        return Mock(unary=unary)

    def proof(self):
        return asyncio.run(fetch_committee(self.connection(), self.profile, self.job))


@pytest.fixture(scope="module", params=[False, True], ids=["an epoch in the ledger", "one from before the upgrade"])
def site(request, tmp_path_factory):
    made = Site(tmp_path_factory.mktemp("site"), before_upgrade=request.param)
    yield made
    made.committee.close()


@pytest.fixture
def unpack(site, tmp_path, monkeypatch, capsys):
    """Fetches and unpacks the result. Returns the command's JSON and its warnings."""
    committee, fetched = site.committee, tmp_path / "result.kqr"
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.setattr(job_packed, "offline", lambda *_, **__: (site.profile, committee.folder / "alice.key.json"))
    monkeypatch.setattr(packing, "download", lambda _, job, kind, write, *more: write(site.artifacts[kind]))

    def both(receipts=None, cosigners=None, answering=None, **members):
        path, checkpoint = committee.ledger.inclusion(site.index).proof, committee.ledger.cosigned(by=cosigners)
        proof = TlogProof(index=site.index, proof=path, checkpoint=checkpoint.encode()).encode()
        outcome = pb.Outcome(
            **site.outcome, **members, leaf_proof=proof, receipts=receipts or site.receipts[0].values()
        )
        connection = site.connection(answering)
        fetched.unlink(missing_ok=True)
        asyncio.run(packing.fetch_packed(connection, site.profile, site.job.job_id, outcome, fetched, silent))
        capsys.readouterr()
        files = f"{site.folder}/job.kqj {fetched} --job-key {site.folder}/job.key --to demo.kqpub --out {tmp_path}/out"
        run(f"job unpack {files} --json".split())
        printed = capsys.readouterr()
        return json.loads(printed.out), printed.err

    return both


def test_the_receipts_of_the_epochs_custodians_count(site, unpack, tmp_path):
    said, warnings = unpack()
    assert (said["custodians"], said["ledger_decided"]) == (list(site.committee.ids), True)
    assert (tmp_path / "out/job.log").read_text() == "done"
    assert "second history" not in warnings


def test_an_undecided_release_has_a_warning(unpack):
    said, warnings = unpack(cosigners=["ch-1", "is-1"])
    assert said["ledger_decided"] is False
    assert "second history" in warnings


def test_the_present_custodians_must_have_cosigned(unpack):
    assert "not cosigned" in unpack(cosigners=["ch-1"])[0]["error"]["message"]


def test_keys_that_only_a_roster_in_between_has_do_not_count(site, unpack):
    said, _ = unpack([site.receipts[1][name] for name in ("ch-1", "is-1")])
    assert said["error"]["actual"] == "valid receipts of ch-1"


def test_without_statements_only_present_keys_count(site, unpack, caplog):
    assert "`job fetch`" in unpack(answering=["ch-1"])[0]["error"]["next_step"]
    assert "fetch it again" in caplog.text
    assert unpack(site.receipts[2].values(), answering=[])[0]["custodians"] == ["ch-1", "no-1"]


def test_an_earlier_quorum_cannot_invent_the_certificate(site, unpack):
    proof, question = site.proof(), _question(site.job, peek_certificate(site.invented).digest)
    proof.certificate = site.invented
    proof.statements.update(signed_statements(site.committee, question))
    error = unpack(answering=[], committee=proof)[0]["error"]
    assert error["actual"] == "valid receipts of ch-1"
    assert "no quorum of custodians confirms epoch 2" in error["next_step"]


def test_the_proof_is_for_one_epoch_and_job(site):
    proof, present = site.proof(), site.committee.roster
    assert open_committee(proof, site.job, present).roster == site.then
    for other in (replace(site.job, epoch=3), replace(site.job, key_id="key-2")):
        assert "job's epoch" in refused(Reason.EPOCH, open_committee, proof, other, present).message
    with pytest.raises(KeyquorumError, match="no quorum"):
        open_committee(proof, replace(site.job, subject=bytes(32)), present)


def test_the_present_roster_must_lead_back_to_the_epochs(site):
    proof, present = site.proof(), site.committee.roster
    proof.rosters.remove(site.earlier[present.previous].payload())
    refused(Reason.ROSTER, open_committee, proof, site.job, present)


def test_statements_of_replaced_keys_prove_nothing(site):
    proof, old = site.proof(), site.committee.roster
    others = tuple(replace(each, identity=Identity.generate().public) for each in old.custodians)
    renewed = replace(old, version=old.version + 1, previous=old.digest)
    with pytest.raises(KeyquorumError, match="no quorum"):
        open_committee(proof, site.job, replace(renewed, custodians=others))
    if site.then.cluster_id:
        assert open_committee(proof, site.job, renewed).roster == site.then
