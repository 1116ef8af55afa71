"""No one without a job's key passes off a result as held for review. The rule is "2 of 3"."""

import asyncio
import copy
import hashlib
import io
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.jobs.packed import packing
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.review import Reviewer
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.artifact import binding, encrypt_stream
from keyquorum_core.job.manifest import ArtifactDigest, peek_manifest
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.release.protocol import Leaf
from keyquorum_gpu_worker.attempt.holding import Holder
from keyquorum_gpu_worker.job_end import Ending
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.adversarial.transitions.test_older_results import Site


class Robbed(Site):
    """``old`` has the custodians' keys in the roster of the epoch, and ``new`` those in the present one."""

    def __init__(self, folder, data, before_upgrade=False):
        def with_data(settings, _):
            return replace(settings, options=replace(settings.options, data=data))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(packing, "with_digests", with_data)
            super().__init__(folder, before_upgrade=before_upgrade)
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
        leaf = Leaf.parse(request.leaf)
        end = Ending(job, worker, leaf.time, ())
        end.outcome, end.exit_code = "completed", 0
        (answer := self.folder / "answer").write_bytes(b"chosen")
        owner = Reviewer(manifest.owner, manifest.owner_identity, manifest.owner_hpke)
        with (self.folder / "held").open("w+b") as sink:
            Holder(job, manifest, [owner], {"answer": 6}, sink).seal(end, {"answer": (answer, 6, False)})
        encrypt_stream(log_key, io.BytesIO(b"held"), made := io.BytesIO(), binding(job, "log", end.maker))
        artifacts = {"log": log or made.getvalue(), "result": (self.folder / "held").read_bytes()}
        for kind, data in artifacts.items():
            end.artifacts[kind] = ArtifactDigest(hashlib.sha256(data).hexdigest(), len(data))
        end.sign(leaf.time)
        outcome = self.outcome | {"leaf": request.leaf, "evidence": evidence, "statement": end.statement}
        return self.unpack(signers, leaf, request.inclusion.index, outcome, artifacts)


@pytest.fixture(scope="module", params=[{}, {"/data": "a" * 64}], ids=["without data", "with data"])
def site(request, tmp_path_factory):
    made = Robbed(tmp_path_factory.mktemp("site"), request.param)
    made.has_data = bool(request.param)
    yield made
    made.committee.close()


def mixed(site):
    return {"is-1": site.old["is-1"], "no-1": site.new["no-1"]}


def test_one_replaced_key_and_one_present_key_forge_no_result(site):
    with pytest.raises(KeyquorumError) as caught:
        pytest.fail(f"the owner reads {site.unpack_held(mixed(site))}")
    assert caught.value.reason is Reason.NO_QUORUM


@pytest.mark.parametrize("keys", ["old", "new"])
def test_only_a_job_with_data_has_a_held_result(site, keys):
    signers = {name: getattr(site, keys)[name] for name in ("is-1", "no-1")}
    if site.has_data:
        assert site.unpack_held(signers, site.key.purpose_key("telemetry")) == {"answer": b"chosen"}
        return
    with pytest.raises(KeyquorumError, match="no data sets"):
        site.unpack_held(signers)


@pytest.mark.parametrize("real_log", [False, True], ids=["its own log", "the real worker's log"])
def test_an_earlier_quorum_without_the_jobs_key_forges_no_held_result(site, real_log):
    with pytest.raises(KeyquorumError) as caught:
        site.unpack_held(site.old, log=site.artifacts["log"] if real_log else None)
    assert caught.value.reason is Reason.ARTIFACT


def test_a_held_statement_must_name_a_result(site, monkeypatch):
    def without_result(end, now, sign=Ending.sign):
        end.outcome = "failed"
        del end.artifacts["result"]
        sign(end, now)

    monkeypatch.setattr(Ending, "sign", without_result)
    with pytest.raises(KeyquorumError, match="names no result"):
        site.unpack_held(site.old, site.key.purpose_key("telemetry"))


def test_a_receipt_of_the_other_roster_does_not_spoil_a_quorum(site):
    signers = mixed(site) | {"ch-1": site.new["ch-1"]}
    assert site.unpack(signers, site.leaf, site.index, site.outcome, site.artifacts) == {}


def test_a_result_of_an_epoch_from_before_the_upgrade_opens_unless_it_is_held(tmp_path):
    site = Robbed(tmp_path, {"/data": "a" * 64}, before_upgrade=True)
    with closing(site.committee):
        assert site.unpack(mixed(site), site.leaf, site.index, site.outcome, site.artifacts) == {}
        with pytest.raises(KeyquorumError, match="count together"):
            site.unpack_held(mixed(site))
