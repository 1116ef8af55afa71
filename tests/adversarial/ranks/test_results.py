"""What the result of several ranks tells: all machines that made it, and nothing that a grant withholds."""

import hashlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.cluster.keys import MadeFor
from keyquorum.jobs.outcomes.verify import OutcomeBytes, verify_outcome
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import ArtifactDigest, Opening, sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.release.key_request import peek_request
from keyquorum_gpu_worker.attempt.ranks.execution import RankExecution
from keyquorum_gpu_worker.attempt.ranks.parts import end_of
from keyquorum_gpu_worker.job_end import Ending
from tests.support.custodian import build_committee
from tests.support.scenes.gate import Clock


class Job:
    """A job on two of the machines a, b and c. The coordinator has the evidence of each, and writes the leaves."""

    def __init__(self, committee):
        self.committee, owner = committee, committee.owner.identity
        self.manifest = sign_manifest(committee.manifest(options=JobOptions(nodes=2)), owner)
        self.id = peek_request(self.manifest).binding().job_id
        self.opening = Opening(self.id, "0" * 32, "0" * 64, 1, True).sign(owner)
        self.keys = {
            name: SimpleNamespace(recipient=RecipientKey.generate(), identity=Identity.generate()) for name in "abc"
        }
        self.evidence = {name: committee.evidence(each.recipient, each.identity) for name, each in self.keys.items()}

    def listed(self, names):
        return tuple(hashlib.sha256(self.keys[name].recipient.public).hexdigest() for name in names)

    def release(self, name, ranks):
        committee, evidence = self.committee, self.evidence[name]
        request = committee.worker_request(evidence, self.manifest, ranks=self.listed(ranks))
        receipts = tuple(
            (node.gate.release(request).receipt(), node.windows.current().statement)
            for node in committee.nodes.values()
        )
        inclusion = request.inclusion
        proof = TlogProof(index=inclusion.index, proof=inclusion.proof, checkpoint=committee.ledger.cosigned().encode())
        return OutcomeBytes(self.manifest, self.opening, request.leaf, proof.encode(), evidence, receipts, b"")

    def verify(self, ran, shown):
        """The owner's view if the coordinator shows other ranks than those that ``ran``."""
        committee, now = self.committee, int(self.committee.clock())
        end = Ending(self.id, self.keys[shown[0]], now, self.listed(ran))
        end.outcome, end.artifacts = "completed", dict.fromkeys(("log", "result"), ArtifactDigest("0" * 64, 1))
        end.sign(now)
        first, second = (self.release(name, shown) for name in shown)
        return verify_outcome(
            replace(first, statement=end.statement, ranks=(second,)),
            job=self.id,
            owner=committee.owner.identity.public,
            roster=committee.roster,
            made_for=MadeFor(committee.quorum, committee.roster),
            now=now,
        )


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    committee = build_committee(tmp_path_factory.mktemp("results"), clock=Clock())
    committee.open_all()
    committee.generate()
    yield Job(committee)
    committee.close()


def test_the_result_names_the_machines_that_ran(job):
    assert tuple(each.leaf.recipient_sha256 for each in job.verify("ab", "ab").ranks) == job.listed("ab")


@pytest.mark.parametrize(
    ("ran", "shown"),
    [
        pytest.param("ab", "ac", id="another machine in the place of rank 1"),
        pytest.param("ab", "ba", id="the statement of rank 1 as the result"),
        pytest.param("", "ab", id="a statement without ranks"),
    ],
)
def test_the_coordinator_cannot_use_the_same_evidence_to_show_other_ranks(job, ran, shown):
    with pytest.raises(RefusedError, match="statement names other") as caught:
        job.verify(ran, shown)
    assert caught.value.reason is Reason.LEAF


async def end_under_limits(failing):
    """What the grantee gets if these of four ranks write more than the grant allows, which empties their logs."""

    async def nothing(*_):
        pass

    def ending(rank):
        end = Ending("a" * 26, None, 0)
        end.outcome, end.exit_code = "output-too-large" if rank in failing else "completed", 0
        end.log = bytearray(b"" if rank in failing else b"The log is withheld.\n")
        return end

    around = SimpleNamespace(log_bytes=1 << 20, link=None, waits=lambda *_: None)
    manifest = SimpleNamespace(options=SimpleNamespace(nodes=4), resources=SimpleNamespace(output_mib=1))
    meeting = SimpleNamespace(rank=0, told=nothing)
    limited, end = SimpleNamespace(granted=True, restricted=True, limits={"mean": 8}), ending(0)
    execution = RankExecution(meeting, around, SimpleNamespace(manifest=manifest), None, end, *[None] * 4, limited)
    execution._begun, execution._parts.fetch_ends, execution._parts.fetch_outputs = True, nothing, nothing
    for rank in (1, 2, 3):
        execution._parts.ends[rank] = end_of(ending(rank))
        execution._parts.log += ending(rank).log.replace(b"The", b"[rank %d] The" % rank)
    await execution._ended(None)
    return end.outcome, end.exit_code, end.reason, bytes(end.log)


async def test_under_limits_the_log_does_not_tell_which_ranks_failed():
    assert len({await end_under_limits(each) for each in ({1}, {2}, {1, 3})}) == 1
