"""Promise: wrong shares from one custodian of three never make a job fail, whichever key the owner chose."""

from __future__ import annotations

import dataclasses
import hashlib
import io
from itertools import permutations

import pytest
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keyquorum.jobs.submission import warn_of_doubts
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.derivation import Combination, Combiner, DerivedKey, key_check
from keyquorum_core.errors import Reason
from keyquorum_core.job.artifact import binding, decrypt_stream, encrypt_stream
from keyquorum_core.job.candidates import CandidateKey, candidates_of, job_key
from keyquorum_core.job.statements import KeyCommitment
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.release.protocol import encode_share, share_info, sign_answer, window_of
from keyquorum_gpu_worker.config import load_config
from keyquorum_gpu_worker.worker import Worker
from tests.support.ceremonies import refused
from tests.support.fakes import fake_worker_service
from tests.support.fakes.fake_worker_service import EPOCH, KEY, FakeCluster

LIAR = "no-1"


@pytest.fixture(autouse=True)
def two_of_three(monkeypatch):
    monkeypatch.setattr(fake_worker_service, "MEMBERS", (("ch-1", "CH"), ("is-1", "IS"), (LIAR, "NO")))
    monkeypatch.setattr(fake_worker_service, "RULE", {"at_least": 2})


def told(custodian, job, lie: int) -> dict[int, bytes]:
    """A custodian's contributions. The liar changes its first one, unless ``lie`` is 0."""
    values = custodian.contributions(job.subject)
    if custodian.name == LIAR and lie:
        values[min(values)] = bytes([lie]) * 32
    return values


class OneLiar(FakeCluster):
    lie_to_worker = 0

    def told_to_worker(self, custodian, job):
        return told(custodian, job, self.lie_to_worker)

    def share(self, custodian, job, leaf, recipient):
        share = encode_share(self.told_to_worker(custodian, job), custodian.lease)
        sealed = seal(recipient, share, share_info(leaf.hash(), custodian.name, recipient))
        window = window_of(self.now())
        return sign_answer(custodian.answer_key, job.subject, leaf.hash(), custodian.name, KEY, EPOCH, window, sealed)

    def opened_by_owner(self, job, *, chooses_right: bool):
        """What an owner gets that the liar lied to."""
        combiner = Combiner(self.quorum, job.key.context)
        for name, custodian in self.custodians.items():
            combiner.add(name, told(custodian, job, 1))
        opened = combiner.conclude()
        assert LIAR in opened.suspected
        if (opened.key == job.key) != chooses_right:
            return dataclasses.replace(opened, key=opened.others[0], others=(opened.key,))
        return opened

    def commit(self, job, opened) -> None:
        plain, sealed, bound = io.BytesIO(), io.BytesIO(), binding(job.id, "bundle")
        decrypt_stream(job.key.purpose_key("bundle"), io.BytesIO(job.bundle), plain, bound)
        encrypt_stream(opened.key.purpose_key("bundle"), io.BytesIO(plain.getvalue()), sealed, bound)
        job.key, job.bundle = opened.key, sealed.getvalue()
        digest = hashlib.sha256(job.bundle).hexdigest()
        opening = KeyCommitment(job.id, job.key.key_check.hex(), digest, len(job.bundle), False, candidates_of(opened))
        job.opening = opening.sign(self.owner)


async def named_in_a_job(cluster, tmp_path, *, chooses_right):
    await cluster.start()
    job = cluster.submit({"main.py": b"print('ran')"})
    cluster.commit(job, cluster.opened_by_owner(job, chooses_right=chooses_right))
    (tmp_path / "scratch").mkdir()
    worker = Worker(load_config(cluster.worker_dir(tmp_path / "worker", scratch=tmp_path / "scratch")))
    try:
        end = await worker.one(job.id)
    finally:
        await worker.close()
        await cluster.stop()
    assert (end.outcome, job.log()) == ("completed", "ran\n")
    return [each.values["custodian"] for each in job.records()[1] if each.event == "wrong-answer"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chooses_right", "lie_to_worker", "named"),
    [(False, 0, [LIAR]), (True, 0, [LIAR]), (False, 1, []), (False, 2, [])],
    ids=["truth to the worker", "the owner chose the right key", "the same lie to both", "another lie to the worker"],
)
async def test_the_job_runs_and_a_custodian_that_tells_two_stories_is_named(
    tmp_path, monkeypatch, chooses_right, lie_to_worker, named
):
    monkeypatch.setattr("keyquorum_gpu_worker.cluster.key_release._SUSPECT_SECONDS", 60.0)
    cluster = OneLiar()
    cluster.lie_to_worker = lie_to_worker
    assert await named_in_a_job(cluster, tmp_path, chooses_right=chooses_right) == named


class MovedLie(OneLiar):
    """The liar tells the worker the same difference in its other contribution, so the XOR stays the same."""

    def told_to_worker(self, custodian, job):
        values = told(custodian, job, 0)
        if custodian.name == LIAR:
            first, second = sorted(values)
            lie = told(custodian, job, 1)[first]
            values[second] = bytes(a ^ b ^ c for a, b, c in zip(values[first], values[second], lie, strict=True))
        return values


@pytest.mark.slow
async def test_a_moved_lie_does_not_put_the_blame_on_an_honest_custodian(tmp_path):
    # The coordinator can choose who answers first.
    for order, members in enumerate(permutations(fake_worker_service.MEMBERS)):
        cluster = MovedLie()
        cluster.custodians = {name: cluster.custodians[name] for name, _ in members}
        (folder := tmp_path / str(order)).mkdir()
        assert set(await named_in_a_job(cluster, folder, chooses_right=True)) <= {LIAR}


def combined(quorum, lies, absent="", candidates=()):
    """Each liar flips one bit in the seed that all liars share with each of these honest custodians."""
    checks = [bytes.fromhex(each.key_check) for each in candidates]
    combiner = Combiner(quorum, bytes(32), *checks[:1], other_checks=checks[1:])
    for name in set(quorum.ids) - set(absent):
        false = [{*lies, each} for each in lies.get(name, "")]
        seeds = quorum.indices_of(name)
        combiner.add(name, {each: bytes([set(quorum.holders(each)) in false]) + bytes(31) for each in seeds})
    return combiner.conclude()


@pytest.mark.parametrize(
    ("to_owner", "away", "to_worker", "late"),
    [
        ({"c": "a"}, "", {"c": "b"}, "b"),
        ({"d": "a", "e": "b"}, "", {"d": "a", "e": "b"}, "ae"),
        ({"d": "a", "e": "b"}, "", {"d": "a", "e": "b"}, "bd"),
        ({"e": "ab", "f": "ab", "g": "d"}, "", {}, ""),
        ({"e": "ad", "f": "ad", "g": "d"}, "d", {}, ""),
    ],
    ids=["moved", "equal", "equal, other quorum", "cancelling", "cancelling, one is away"],
)
def test_lies_that_give_the_same_key_blame_no_honest_custodian(to_owner, away, to_worker, late):
    names = "abcdefg"[: 2 * len(to_owner) + 1]
    quorum = Quorum({"at_least": len(to_owner) + 1}, [Custodian(name, "CH") for name in names])
    opened = combined(quorum, to_owner, away)
    candidates = candidates_of(opened)
    found = job_key(combined(quorum, to_worker, late, candidates), candidates)
    assert found.key == opened.key
    assert set(found.blamed) <= to_owner.keys()


@pytest.mark.parametrize(("names", "is_promised"), [("abcde", True), ("abde", False)])
def test_the_client_promises_a_run_only_if_the_right_key_is_a_candidate(caplog, names, is_promised):
    quorum = Quorum({"at_least": 3}, [Custodian(name, "CH") for name in "abcde"])
    combiner = Combiner(quorum, bytes(32))
    for name in names:
        values = dict.fromkeys(quorum.indices_of(name), bytes(32))
        if name in "de":
            values |= {each: name.encode() * 32 for each in values if set(quorum.holders(each)) == set("cde")}
        combiner.add(name, values)
    opened = combiner.conclude()
    assert (combined(quorum, {}).key in (opened.key, *opened.others)) == is_promised
    warn_of_doubts("job", opened)
    assert ("The job runs" in caplog.text) == is_promised


def test_the_wrapping_of_a_jobs_key_is_pinned():
    def key(byte: bytes) -> DerivedKey:
        return DerivedKey(b"c" * 32, byte * 32, key_check(byte * 32, b"c" * 32))

    chosen, other = key(b"a"), key(b"b")
    against = {chosen.key_check: ("ch-1",), other.key_check: (LIAR,)}
    opened = Combination(chosen, ("is-1", LIAR), (), False, others=(other,), against=against)
    first, second = candidates_of(opened)
    pad = HKDF(SHA256(), 32, b"c" * 32, b"keyquorum/v1/candidate" + chosen.key_check).derive(other.root)
    assert second == CandidateKey(other.key_check.hex(), bytes(each ^ ord("a") for each in pad).hex(), (LIAR,))
    found = Combination(other, ("ch-1", "is-1"), (), False)
    assert job_key(found, (first, second)).key == chosen
    refused(Reason.UNSEAL, job_key, found, (first, dataclasses.replace(second, wrapped="00" * 32)))
