"""What the result of several ranks tells: all machines that made it, and nothing that a grant withholds."""

import base64
import hashlib
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from keyquorum.cluster.keys import MadeFor
from keyquorum.cluster.ledger import data_uses
from keyquorum.jobs.outcomes.results import Result
from keyquorum.jobs.outcomes.verify import OutcomeBytes, verify_outcome
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.encoding import jcs
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import (
    ArtifactDigest,
    KeyCommitment,
    Resources,
    ResultStatement,
    open_result,
    sign_manifest,
)
from keyquorum_core.job.options import JobOptions
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_gpu_worker.jobs.attempt.ranks.execution import RankExecution
from keyquorum_gpu_worker.jobs.attempt.ranks.parts import end_of
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.machine.shares import whole_machine
from keyquorum_gpu_worker.sandbox.runner import JobRun
from tests.support.bed.clock import Clock
from tests.support.bed.committee import committee_with_key

VECTORS = Path(__file__).parents[3] / "docs/spec/vectors/ranks.json"


class Job:
    """A job on two of the machines a, b and c. The coordinator has the evidence of each, and writes the leaves."""

    def __init__(self, committee):
        self.committee, owner = committee, committee.owner.identity
        self.manifest = sign_manifest(committee.manifest(options=JobOptions(nodes=2)), owner)
        self.id = peek_request(self.manifest).binding().job_id
        self.opening = KeyCommitment(self.id, "0" * 32, "0" * 64, 1, True).sign(owner)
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

    def verify(self, ran, shown, change=lambda release: release):
        """The owner's view if the coordinator shows other ranks than those that ``ran``."""
        committee, now = self.committee, int(self.committee.clock())
        end = JobOutcome(self.id, self.keys[shown[0]], now, self.listed(ran))
        end.outcome, end.artifacts = "completed", dict.fromkeys(("log", "result"), ArtifactDigest("0" * 64, 1))
        end.sign(now)
        first, second = (self.release(name, shown) for name in shown)
        return verify_outcome(
            replace(first, statement=end.statement, ranks=(change(second),)),
            job=self.id,
            owner=committee.owner.identity.public,
            roster=committee.roster,
            made_for=MadeFor(committee.quorum, committee.roster),
            now=now,
        )


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    committee = committee_with_key(tmp_path_factory.mktemp("results"), clock=Clock())
    yield Job(committee)
    committee.close()


@pytest.mark.slow
def test_the_result_names_the_machines_that_ran(job):
    assert tuple(each.leaf.recipient_sha256 for each in job.verify("ab", "ab").ranks) == job.listed("ab")


@pytest.mark.slow
def test_the_owner_sees_an_invalid_receipt_of_any_rank(job):
    other = job.release("c", "ac").receipts[0]
    outcome = job.verify("ab", "ab", lambda release: replace(release, receipts=(other, *release.receipts[1:])))
    doubts = Result(outcome, None, b"", from_cache=False).doubts
    assert list(doubts) == [other[0].custodian]
    assert doubts[other[0].custodian].startswith("rank 1: ")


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

    def ending(rank):
        end = JobOutcome("a" * 26, None, 0)
        end.outcome, end.exit_code = "output-too-large" if rank in failing else "completed", 0
        end.log = bytearray(b"" if rank in failing else b"The log is withheld.\n")
        return end

    around = SimpleNamespace(machine=whole_machine(Path()), log_bytes=1 << 20, link=None, waits=lambda *_: None)
    manifest = SimpleNamespace(options=JobOptions(nodes=4), resources=Resources(output_mib=1))
    meeting = SimpleNamespace(rank=0, told=nothing)
    limited, end = SimpleNamespace(granted=True, restricted=True, limits={"mean": 8}, reviewers=()), ending(0)
    execution = RankExecution(meeting, around, SimpleNamespace(manifest=manifest), None, end, *[None] * 4, limited)
    execution._begun, execution._parts.fetch_expiries, execution._parts.fetch_outputs = True, nothing, nothing
    for rank in (1, 2, 3):
        execution._parts.ends[rank] = end_of(ending(rank))
        execution._parts.log += ending(rank).log.replace(b"The", b"[rank %d] The" % rank)
    await execution._ended(None)
    return end.outcome, end.exit_code, end.reason, bytes(end.log)


async def test_under_limits_the_log_does_not_tell_which_ranks_failed():
    assert len({await end_under_limits(each) for each in ({1}, {2}, {1, 3})}) == 1


async def nothing(*_):
    pass


def reviewed_rank(rank, end):
    around = SimpleNamespace(
        machine=whole_machine(Path()), log_bytes=1 << 20, link=None, waits=lambda *_: None, draining=lambda: True
    )
    manifest = SimpleNamespace(options=JobOptions(nodes=3), resources=Resources(output_mib=1))
    meeting, beat = SimpleNamespace(rank=rank, told=nothing, failed=True), SimpleNamespace(cancelled=False)
    data = SimpleNamespace(granted=True, restricted=True, limits=None, reviewers=("clinic",))
    execution = RankExecution(meeting, around, SimpleNamespace(manifest=manifest), None, end, beat, *[None] * 3, data)
    execution._begun, execution._parts.fetch_expiries, execution._parts.fetch_outputs = True, nothing, nothing
    return execution


async def test_a_job_cannot_avoid_its_review_by_making_a_stopped_rank_look_cancelled():
    """Rank 2 fails, which stops the others. The job has filled the disk of rank 1, whose reason is then withheld."""
    ends = [JobOutcome("a" * 26, None, 0) for _ in range(3)]
    first, second = reviewed_rank(0, ends[0]), reviewed_rank(1, ends[1])
    ends[0].outcome, ends[0].reason = "cancelled", first._stopped_because()
    ends[1].outcome, ends[2].outcome = "cancelled", "failed"
    await second._ended(None)
    ends[1].refuse(UnavailableError(Reason.STORAGE, "a grant withholds the details"))
    await second._last_words({})
    first._parts.ends = {1: first._parts._read_log(SimpleNamespace(readall=lambda: ends[1].log)), 2: end_of(ends[2])}
    await first._ended(None)
    assert ends[0].outcome == "failed"  # it is held, like that of a job that completed


async def test_the_words_in_a_failure_do_not_make_a_reviewed_job_look_cancelled():
    own, failed = JobOutcome("a" * 26, None, 0), JobOutcome("a" * 26, None, 0)
    first = reviewed_rank(0, own)
    own.outcome, own.reason = "cancelled", first._stopped_because()
    failed.outcome, failed.reason = "failed", f"cannot run '{own.reason}'"
    first._parts.ends = {1: end_of(failed)}
    await first._ended(None)
    assert own.outcome == "failed"


@pytest.mark.parametrize("of_the_first", ["completed", "failed"])
@pytest.mark.parametrize("of_the_second", ["completed", "failed", "cancelled"])
async def test_cancelling_one_rank_does_not_show_before_the_review_how_a_program_ended(of_the_first, of_the_second):
    """The coordinator tells only rank 1 that the job is cancelled. A held result would show that a rank has failed."""
    ends = [JobOutcome("a" * 26, None, 0) for _ in range(2)]
    first, second = reviewed_rank(0, ends[0]), reviewed_rank(1, ends[1])
    ends[0].outcome, ends[1].outcome, second._beat.cancelled = of_the_first, of_the_second, True
    await second._ended(None)
    await second._last_words({})
    first._parts.ends = {1: first._parts._read_log(SimpleNamespace(readall=lambda: ends[1].log))}
    await first._ended(None)
    assert (ends[0].outcome, ends[0].exit_code, ends[0].reason) == (
        "cancelled",
        -9,
        "the job was cancelled while it ran",
    )


@pytest.mark.parametrize("exit_code", [143, -15, -9])
async def test_the_exit_code_of_a_reviewed_job_does_not_decide_whether_a_stopping_worker_gives_it_back(exit_code):
    execution, run = reviewed_rank(0, None), JobRun("failed", exit_code, "", bytearray(), {}, 1)
    assert not await execution._is_interrupted(run)
    execution._data.reviewers = ()
    assert await execution._is_interrupted(run)


@pytest.mark.parametrize("development", [(False, True), (True, False), (False, False)])
async def test_the_owner_of_the_data_sees_development_hardware_on_any_rank(monkeypatch, development):
    first = replace(ReleaseEntry.parse(json.loads(VECTORS.read_text())["leaf"].encode()), data=("d" * 64,))

    async def scan(roster, word, see, log, ca, warn):
        for index, key in enumerate(first.ranks):
            see(index, replace(first, recipient_sha256=key, development=development[index]))

    monkeypatch.setattr(data_uses, "_scan", scan)
    (use,) = await data_uses.find_uses(None, first.data, None, None)
    assert use.development == any(development)


def test_the_vectors_of_the_statement():
    given = json.loads(VECTORS.read_text())
    leaf, vector = ReleaseEntry.parse(given["leaf"].encode()), given["result_statement"]
    signer = PublicIdentity.from_bytes(base64.b64decode(vector["signer"]))
    statement = open_result(vector["envelope"].encode(), signer, leaf.job_id)
    assert (statement.ranks, statement.payload()) == (leaf.ranks, vector["payload"].encode())
    assert replace(statement, ranks=()).payload() == vector["payload_on_one_machine"].encode()
    assert replace(statement, ranks=leaf.ranks[::-1]).payload() != statement.payload()
    for ranks in vector["malformed_ranks"]:
        with pytest.raises(MalformedError):
            ResultStatement.parse(jcs.dumps({**json.loads(vector["payload"]), "ranks": ranks}))


def test_the_coordinator_cannot_show_the_first_rank_twice_to_hide_the_second(job):
    with pytest.raises(RefusedError, match="not those of the ranks") as caught:
        job.verify("ab", "ab", lambda _: job.release("a", "ab"))
    assert caught.value.reason is Reason.LEAF
