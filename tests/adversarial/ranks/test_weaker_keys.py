"""The key of the ranks' network opens all data of their job. So it must be as hard to get as that data."""

import asyncio

import pytest

from keyquorum_core.crypto.hpke import seal
from keyquorum_core.datasets.parts import DataSetParts
from keyquorum_core.derivation import CONTRIBUTION_SIZE, Combiner, encode_contributions
from keyquorum_core.job.ranks import attempt_context, attempt_key
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_core.release.answers import Answers
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.protocol import ReleaseEntry, encode_share, open_share, share_info, sign_answer
from keyquorum_custodian.keys.seeds import _contributions as contributions
from tests.support.bed.clock import START
from tests.support.ceremonies import Make
from tests.support.data_sets import FIVE, SECRET, ListingScene, sealing_key_of
from tests.support.jobs import meeting as meetings
from tests.support.jobs.meeting import SIGNER, listed, machines

pytestmark = pytest.mark.slow


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(meetings.meeting, "Network", meetings.Network)
    made = ListingScene(tmp_path, FIVE[:4])
    yield made
    made.committee.close()


def asked(scene, job, quorum):
    """The request and the collector of an attested rank. The other rank is the attacker's machine, without evidence."""
    committee, keys = scene.committee, machines()
    scene.worker, scene.evidence = keys[0], committee.evidence(keys[0], SIGNER)
    grant = scene.grant(
        to_identity=committee.owner.identity.public.fingerprint,
        review_outputs=scene.hospital.recipient.public,
        nodes=2,
        not_after=START + 3600,
    )
    request = scene.request(job=job, grant=grant, ranks=listed(keys))
    binding = peek_request(request.manifest).binding()
    about = binding, committee.roster, quorum, keys[0], "worker"
    answers = Answers(*about, clock=committee.clock, parts=DataSetParts(request.data), ranks=listed(keys))
    answers._leaf = request.leaf, ReleaseEntry.parse(request.leaf).hash()
    return request, answers, attempt_context(binding.key_id, binding.epoch, binding.subject, listed(keys))


def joins(answers, key):
    """Whether the attested rank, which has the data, lets a machine with this key into its network."""
    assert answers.combination(confirmed=False) is not None
    board = meetings.Board()
    ranks = meetings.Rank(board, "0", lambda _: answers.attempt_keys), meetings.Rank(board, "1", lambda _: [key])
    return isinstance(asyncio.run(meetings.verdicts(*ranks))[0], bytes)


def test_the_stolen_seeds_of_the_jobs_epoch_do_not_reach_data_of_the_next_epoch(scene):
    """The grantee chooses the job's epoch, and custodians accept a retired one for some minutes."""
    committee = scene.committee
    stolen = {name: node.epochs.active("key-1", 1) for name, node in committee.nodes.items()}
    Make.rotate(committee, "key-1").activate()
    assert all(node.epochs.active("key-1", 1).retired_at for node in committee.nodes.values())
    scene.header = scene.sealed(to=sealing_key_of(committee, epoch=2))
    request, answers, context = asked(scene, scene.job(options={"nodes": 2}, epoch=1), committee.quorum)
    thief = Combiner(committee.quorum, context)
    for name, node in committee.nodes.items():
        answers.take(node.gate.release(request), node.windows.current().statement)
        with stolen[name].lease():
            thief.add(name, contributions(stolen[name], context, None))
    derived, job_key = thief.conclude().key, answers.combination(confirmed=False).key.root
    assert not joins(answers, derived)
    assert not joins(answers, attempt_key(derived, [job_key]))
    assert joins(answers, attempt_key(derived, [job_key, SECRET]))  # only the data's key was missing


def test_a_quorum_of_an_earlier_roster_does_not_choose_the_key(scene):
    """Two of four were a quorum before. They invent a certificate, and one honest answer gives the missing parts."""
    committee = scene.committee
    *liars, _, honest = committee.quorum.ids
    earlier = Quorum({"at_least": 2}, [Custodian(name, "CH") for name in (*liars, honest, "zz-1")])
    request, answers, context = asked(scene, scene.job(options={"nodes": 2}), earlier)
    leaf_hash, public, chosen = answers._leaf[1], scene.worker.public, Combiner(earlier, context)
    for name in (*liars, honest):
        node = committee.nodes[name]
        answer, window = node.gate.release(request), node.windows.current()
        if name in liars:
            share = open_share(answer, scene.worker, leaf_hash, committee.quorum, with_parts=True)  # its own values
            parts = share.parts[len(encode_contributions(share.contributions)) :]
            zeros = dict.fromkeys(earlier.indices_of(name), bytes(CONTRIBUTION_SIZE))
            chosen.add(name, zeros)
            false = encode_share(zeros, share.lease) + encode_contributions(zeros) + parts
            sealed = seal(public, false, share_info(leaf_hash, name, public))
            subject = peek_request(request.manifest).binding().subject
            answer = sign_answer(window.answer_key, subject, leaf_hash, name, "key-1", 1, window.number, sealed)
        answers.take(answer, window.statement)
    assert not committee.quorum.is_qualified(liars)
    assert not joins(answers, chosen.conclude().key)
