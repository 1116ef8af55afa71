"""Who gets the key of the ranks' network, and what policies, grants and owners see of the ranks."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from keyquorum.jobs.outcomes.verify import _check_ranks
from keyquorum_core.crypto.hpke import seal
from keyquorum_core.datasets.parts import DataSetParts
from keyquorum_core.derivation import CONTRIBUTION_SIZE, DerivedKey, encode_contributions
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError
from keyquorum_core.job.manifest import parse, payload, sign_manifest
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.ranks import (
    Attempt,
    Card,
    RankNote,
    attempt_context,
    attempt_digest,
    attempt_key,
    rank_checkpoint_binding,
)
from keyquorum_core.policy.facts import JobFacts
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.protocol import ReleaseEntry, encode_share, open_share, share_info, sign_answer
from tests.support.data_sets import ListingScene
from tests.support.jobs.meeting import SIGNER, listed, machines

VECTORS = Path(__file__).parents[3] / "docs/spec/vectors/ranks.json"


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    made = ListingScene(tmp_path_factory.mktemp("ranks"))
    yield made
    made.committee.close()


def request_of(scene, job, worker, keys, grant=None):
    scene.evidence = scene.committee.evidence(worker, SIGNER)
    return scene.request(job=job, grant=grant, ranks=listed(keys))


def answers_to(scene, job, worker, keys, names=None, liar=None):
    committee, request = scene.committee, request_of(scene, job, worker, keys)
    about = peek_request(request.manifest).binding(), committee.roster, committee.quorum, worker, "worker"
    answers = Answers(*about, clock=committee.clock, parts=DataSetParts(request.data), ranks=listed(keys))
    answers._leaf = request.leaf, ReleaseEntry.parse(request.leaf).hash()
    for node in map(committee.nodes.get, names or committee.ids):
        answer, window = node.gate.release(request), node.windows.current()
        if (name := answer.custodian) == liar:  # only about the attempt's key
            share = open_share(answer, worker, answers._leaf[1], committee.quorum, with_parts=True)
            zeros = encode_contributions(dict.fromkeys(share.contributions, bytes(CONTRIBUTION_SIZE)))
            false = encode_share(share.contributions, share.lease) + zeros + share.parts[len(zeros) :]
            sealed = seal(worker.public, false, share_info(answers._leaf[1], name, worker.public))
            answer = sign_answer(
                window.answer_key, about[0].subject, answers._leaf[1], name, "key-1", 1, window.number, sealed
            )
        answers.take(answer, window.statement)
    return answers


@pytest.mark.slow
def test_the_key_belongs_to_one_job_and_one_attempt(scene):
    job, keys = scene.job(options={"nodes": 2}), machines()
    first, second = (answers_to(scene, job, each, keys) for each in keys)
    assert first.attempt_keys == second.attempt_keys
    assert first.parts.key(0) == second.parts.key(0)
    others = [
        first.combination(confirmed=True).key,  # the job's key, which its owner has
        *answers_to(scene, job, keys[0], [keys[0], *machines(1)]).attempt_keys,
        *answers_to(scene, job, keys[0], keys[::-1]).attempt_keys,
        *answers_to(scene, scene.job(options={"nodes": 2}), keys[0], keys).attempt_keys,
    ]
    assert len({each.root for each in (*first.attempt_keys, *others)}) == 5


@pytest.mark.slow
def test_a_rank_waits_for_more_answers_until_the_key_is_confirmed(scene):
    job, keys = scene.job(options={"nodes": 2}), machines()
    assert answers_to(scene, job, keys[0], keys, scene.committee.ids[:3]).suspects_unheard
    assert not answers_to(scene, job, keys[0], keys).suspects_unheard


@pytest.mark.slow
def test_a_custodian_that_lies_only_about_the_attempts_key_is_named(scene):
    job, keys, liar = scene.job(options={"nodes": 2}), machines(), scene.committee.ids[1]
    honest, lied_to = answers_to(scene, job, keys[0], keys), answers_to(scene, job, keys[0], keys, liar=liar)
    assert lied_to.attempt_keys == honest.attempt_keys
    assert (lied_to.blamed, lied_to.combination(confirmed=False).blamed) == ((liar,), (liar,))
    assert (honest.blamed, honest.combination(confirmed=False).blamed) == ((), ())


def test_a_contradiction_about_the_attempts_key_is_named_and_blames_no_honest_custodian(scene):
    job, keys, three = scene.job(options={"nodes": 2}), machines(), scene.committee.ids[:3]
    answers = answers_to(scene, job, keys[0], keys, three, liar=three[0])
    assert (answers.combination(confirmed=False), answers.blamed) == (None, ())
    assert answers.failure().reason is Reason.BLAME
    assert f"{', '.join(sorted(three))} contradict each other" in answers.failure().actual


def test_the_owner_of_the_job_does_not_get_the_key(scene):
    committee, job = scene.committee, scene.job(options={"nodes": 2})
    ranks = (hashlib.sha256(job.owner_hpke).hexdigest(), *listed(machines(1)))
    request = committee.owner_request(sign_manifest(job, committee.owner.identity), ranks=ranks)
    scene.refuses(request, "LEAF", "leaf")


@pytest.mark.slow
def test_a_rank_of_an_earlier_attempt_does_not_get_the_key(scene):
    job, (old, *keys) = scene.job(options={"nodes": 2}), machines(3)
    request = request_of(scene, job, old, [old, keys[1]])
    scene.refuses(
        replace(request, leaf=request.leaf.replace(*(each.encode() for each in listed([old, keys[0]])), 1)),
        "LEAF",
        "leaf",
    )
    posing = scene.request(job=job, ranks=listed(keys), recipient_sha256=listed(keys)[0])
    scene.refuses(posing, "RECIPIENT", "recipient")


@pytest.mark.parametrize(("nodes", "ranks"), [(2, 0), (3, 2), (2, 3), (1, 2)])
def test_a_job_is_released_only_for_its_number_of_machines(scene, nodes, ranks):
    keys = machines(3)
    scene.refuses(request_of(scene, scene.job(options={"nodes": nodes}), keys[0], keys[:ranks]), "LEAF", "leaf")


def test_one_machine_does_not_count_as_two(scene):
    (key,) = machines(1)
    with pytest.raises(MalformedError, match="bad ranks"):
        request_of(scene, scene.job(options={"nodes": 2}), key, [key, key])


def test_a_worker_refuses_the_leaf_of_another_attempt(scene):
    job, (own, *others) = scene.job(options={"nodes": 2}), machines(3)
    answers, request = answers_to(scene, job, own, [own, others[0]]), request_of(scene, job, own, [own, others[1]])
    answers.ask(evidence=request.evidence)
    with pytest.raises(RefusedError, match="different ranks"):
        answers.take_entry(request.leaf, b"")


@pytest.mark.slow
def test_a_grant_that_limits_outputs_allows_only_the_machines_that_it_names(scene):
    job, keys, to = scene.job(options={"nodes": 3}), machines(3), scene.committee.owner.identity.public.fingerprint
    for limits in ({"outputs": {"mean": 8}}, {"review_outputs": scene.hospital.recipient.public}, {"nodes": 2}):
        scene.refuses(request_of(scene, job, keys[0], keys, scene.grant(to_identity=to, **limits)), "GRANT")
    enough = scene.grant(to_identity=to, outputs={"mean": 8}, nodes=3)
    assert scene.node.gate.release(request_of(scene, job, keys[0], keys, enough)).custodian == "ch-1"


@pytest.mark.slow
def test_a_custodian_itself_refuses_a_review_that_the_job_rules_out(scene):
    keys, to = machines(2), scene.committee.owner.identity.public.fingerprint
    plain = scene.job(options={"nodes": 2})
    job = scene.job(options={"nodes": 2, "no_review": plain.options.data_sets})
    assert f'"no_review":["{plain.options.data_sets[0]}"]'.encode() in payload(job)
    reviewed = scene.grant(to_identity=to, nodes=2, review_outputs=scene.hospital.recipient.public)
    scene.refuses(request_of(scene, job, keys[0], keys, reviewed), "GRANT")
    assert scene.node.gate.release(request_of(scene, plain, keys[0], keys, reviewed)).custodian == "ch-1"


def test_only_a_job_on_several_machines_has_new_bytes(scene):
    one, four = scene.job(), scene.job(options={"nodes": 4})
    assert b"nodes" not in payload(one)
    assert "nodes" not in JobFacts.of(one).entity.text
    assert (JobFacts.of(four).entity.attrs["nodes"], "nodes" in four.needs) == (4, True)
    for wrong in (b"1", b"0", b"65", b"true"):
        with pytest.raises(MalformedError):
            parse(payload(four).replace(b'"nodes":4', b'"nodes":' + wrong))
    with pytest.raises(MalformedError, match="too long"):
        JobOptions(nodes=64, egress=tuple(f"{n:02}{'a' * 60}.{'b' * 60}.{'c' * 60}.example:443" for n in range(16)))


@pytest.mark.parametrize("shown", ["a:ab", "b:ab a:ab", "a:ab c:ac", "a:ab c:cb", "a:ab a:ab", "a:ab b:ab c:ab"])
def test_an_owner_accepts_only_the_releases_of_all_ranks_of_one_attempt(shown):
    def releases(text):
        return [
            SimpleNamespace(leaf=SimpleNamespace(recipient_sha256=each[0], ranks=tuple(each[2:])))
            for each in text.split()
        ]

    _check_ranks(releases("a:ab b:ab"), 2)
    with pytest.raises(KeyquorumError) as caught:
        _check_ranks(releases(shown), 2)
    assert caught.value.reason is Reason.LEAF


def test_the_vectors():
    given = json.loads(VECTORS.read_text())
    cards = [Card.parse(each.encode()) for each in given["cards"]]
    leaf = ReleaseEntry.parse(given["leaf"].encode())
    context = attempt_context(leaf.key_id, leaf.epoch, bytes.fromhex(leaf.manifest_sha256), leaf.ranks)
    key = DerivedKey(context, bytes.fromhex(given["root"]), b"")
    attempt = Attempt.of(leaf.job_id, cards, bytes.fromhex(given["inputs"]), key)
    assert given["expected"] == {
        "leaf_hash": leaf.hash().hex(),
        "attempt": attempt_digest(leaf.ranks),
        "context": context.hex(),
        "secret": attempt.secret.hex(),
        "preshared_key": attempt.preshared_key.hex(),
        "parts_key": attempt.parts_key.hex(),
        "label_of_stage_2": attempt.label(2).hex(),
        "checkpoint_binding_of_rank_1": rank_checkpoint_binding(leaf.job_id, 1, attempt.label(2)).hex(),
    }
    made = given["attempt_root"]
    derived = replace(key, root=bytes.fromhex(made["derived"]))
    assert attempt_key(derived, [bytes.fromhex(each) for each in made["opened"]]).root.hex() == made["root"]
    assert attempt.open(1, bytes.fromhex(given["sealed_note_of_rank_1"])) == RankNote.parse(given["note"].encode())


def test_a_grant_limits_the_regions_in_which_any_rank_may_run(scene):
    job, keys = scene.job(options={"nodes": 2}, regions=("CH", "US")), machines()
    scene.refuses(request_of(scene, job, keys[0], keys, scene.grant(regions=("CH",))), "REGION")


@pytest.mark.parametrize(("nodes", "ranks"), [(3, ("a", "b")), (1, ())], ids=["too few", "too many"])
def test_releases_that_agree_must_be_as_many_as_the_jobs_machines(nodes, ranks):
    releases = [SimpleNamespace(leaf=SimpleNamespace(recipient_sha256=each, ranks=ranks)) for each in "ab"]
    with pytest.raises(KeyquorumError, match="one release for each machine") as caught:
        _check_ranks(releases, nodes)
    assert caught.value.reason is Reason.LEAF
