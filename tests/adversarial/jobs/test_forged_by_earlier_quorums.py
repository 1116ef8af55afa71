"""After the growth from "2 of 3" to "3 of 5", two liars forge files, results and identities under the old rule."""

import hashlib
import io
import json
import time
from base64 import b64decode
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.sealing import Sealer
from keyquorum_core.changes.epochs import key_topic
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.datasets.parts import DataInput, encode_parts, inputs_digest
from keyquorum_core.datasets.review import ReviewDecision, Reviewer, read_start, write_start
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.derivation import encode_contributions
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job import manifest as m
from keyquorum_core.job.options import JobOptions
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_core.release.key_request import KeyRequest, SignedRequest
from keyquorum_core.release.protocol import _TERMS, ReleaseEntry, share_info, sign_answer
from keyquorum_gpu_worker.cluster.epochs import confirm, rules_of
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_protos.v1 import coordinator_pb2 as pb
from tests.support.bed.cluster import ABOUT, connect, next_roster, running_cluster, scene
from tests.support.bed.lies import (
    rewrite_statements,
)
from tests.support.fake_coordinator import share
from tests.support.keys.earlier_quorums import (
    LIARS,
    ForgedStream,
    approved,
    bobs_profile,
    first_roster,
    forged_outcome,
    grow,
    grown,
    held,
    identity,
    invent,
    serve_review,
    stub,
    with_bob,
)
from tests.support.keys.invented_epochs import agents_config
from tests.support.ledger import MemoryLog

__all__ = ["grown", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


def only_liars(scene, answer, roster, change):
    said = {x: LedgerStatement.peek(answer.statements[x]) for x in LIARS}
    answer.statements.clear()
    for name, s in said.items():
        answer.statements[name] = change(replace(s, roster=roster, ledger_roster=roster)).sign(identity(scene, name))


def liars_open(scene, client, rule, header, parts, grant=b""):
    c = scene.committee

    def derive(message, **_):
        payload = b64decode(json.loads(message.request)["payload"])
        request = KeyRequest.parse(payload)
        b, to = SignedRequest(request, payload).binding(), request.owner_hpke
        named = b.job_id, b.subject.hex(), hashlib.sha256(to).hexdigest(), ReleaseEntry.NO_EVIDENCE, "key-1", 1
        leaf = ReleaseEntry(*named, int(time.time()), "owner")
        events = [pb.AnswerEvent(leaf=leaf.to_bytes(), leaf_proof=MemoryLog(c.log, time.time).shown(leaf.to_bytes()))]
        for name in LIARS:
            w, own = c.nodes[name].windows.current(), rule.indices_of(name)
            plain = bytes(_TERMS.size) + encode_contributions(dict.fromkeys(own, bytes(32)))
            plain += encode_parts(inputs_digest([DataInput(header.encoded, grant)]), [{i: parts[i] for i in own}])
            sealed = seal(to, plain, share_info(leaf.hash(), name, to))
            made = sign_answer(w.answer_key, b.subject, leaf.hash(), name, "key-1", 1, w.number, sealed)
            events.append(share(made, w.statement))
        return ForgedStream(events)

    stub(client).Derive = derive


def forged_file(roster, path, owner, owner_identity, signer):
    keys = {i: RecipientKey.generate() for i in range(3)}
    to = SealingKey("key-1", 1, 2**40, (), True, roster, [x.public for x in keys.values()], b"")
    about = DataSetDescription("demo", owner, owner_identity, "d", "internal")
    header = Sealer(about, to, signer, silent).seal(io.BytesIO(b"forged"), path)
    return header, header.open_parts(keys)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("claim", ["signer", "owner", "nothing"])
async def test_a_grantee_decrypts_only_the_owners_files(grown, tmp_path, claim):
    c, stranger = grown.committee, Identity.generate()
    roster = first_roster(grown)
    owner = stranger if claim == "owner" else c.owner.identity
    header, parts = forged_file(roster, tmp_path / "f", "alice", owner.public, stranger if claim == "signer" else owner)
    now = int(time.time())
    terms = {
        "issued_at": now,
        "not_after": now + 99,
        "nonce": "0" * 32,
        "to_identity": "0" * 64,
        "decrypt": True,
        "listed": True,
    }
    grant = Grant(data_sha256=header.digest, to="bob", **terms).sign(stranger)
    grown.wire.rewrite("Sealing/ListGrants", lambda answer: answer.grants.add(grant=grant))
    async with bobs_profile(grown) as bob:
        liars_open(grown, bob, roster.quorum_of(), header, parts, grant)
        if claim == "nothing":
            assert (await bob.decrypt(tmp_path / "f", io.BytesIO())).owner == "alice"
            return
        with pytest.raises(KeyquorumError, match="stranger"):
            await bob.decrypt(tmp_path / "f", io.BytesIO())


@pytest.fixture
async def destroyed(grown):
    """The epoch with "2 of 3" is destroyed."""
    async with connect(grown) as client:
        await approved(grown, client.key_destroy("key-1", 1))
    return grown


async def test_a_forged_lock_gets_no_share_of_a_held_result(destroyed, monkeypatch):
    c, carol, mine = destroyed.committee, Identity.generate(), RecipientKey.generate()
    manifest = c.manifest(owner="carol", owner_identity=carol.public, options=JobOptions(data={"/data": "a" * 64}))
    job = m.job_id(m.payload(manifest))
    async with connect(destroyed) as alice, bobs_profile(destroyed) as bob:
        keys = [await x._session.unlocked("owner") for x in (alice, bob)]
        reviewers = [Reviewer(x.name, x.identity.public, x.recipient.public) for x in keys]
        real, *_ = held(job, manifest, reviewers, b"PATIENT RECORDS")
        lock = read_start(io.BytesIO(real))
        for client, (own, other) in ((alice, lock.reviewers), (bob, lock.reviewers[::-1])):
            # The same sealed shares. The other reviewer is always last, and has the attacker's key.
            false = write_start(replace(lock, reviewers=(own, replace(other, hpke=mine.public))))
            outcome = await forged_outcome(destroyed, manifest, carol, false, *held(job, manifest, reviewers, b"")[1:])
            got = serve_review(monkeypatch, outcome, false)
            with pytest.raises(KeyquorumError, match="UNSEAL"):
                await client.grant_show(job, to=other.name)
            assert not got


async def test_no_review_of_an_invented_job_under_a_destroyed_epoch(destroyed, monkeypatch):
    c, stranger = destroyed.committee, Identity.generate()
    async with connect(destroyed) as alice, bobs_profile(destroyed) as bob:
        real_bob = (await bob._session.unlocked("owner")).identity.public
        options = JobOptions(delegate=Delegate("x", stranger.public))
        manifest = c.manifest(owner="bob", owner_identity=real_bob, options=options)
        job, me = m.job_id(m.payload(manifest)), Reviewer("alice", c.owner.identity.public, c.owner.recipient.public)
        made = held(job, manifest, [me], b"invented")
        serve_review(monkeypatch, await forged_outcome(destroyed, manifest, stranger, *made), made[0])
        with pytest.raises(KeyquorumError, match="never acted for bob"):
            await alice.grant_review(job)


async def test_no_result_of_an_invented_delegate_under_a_destroyed_epoch(destroyed):
    c, stranger = destroyed.committee, Identity.generate()
    manifest = c.manifest(options=JobOptions(delegate=Delegate("ci", stranger.public, "github")))
    job, key = m.job_id(m.payload(manifest)), RecipientKey.generate()
    made = held(job, manifest, [Reviewer("x", stranger.public, key.public)], b"invented")
    outcome = await forged_outcome(destroyed, manifest, stranger, *made)
    part = read_start(io.BytesIO(made[0])).shares(stranger.public, key)["alice"]
    decision = ReviewDecision(hashlib.sha256(made[0]).hexdigest(), "x", "alice", True)
    outcome.decisions.append(decision.carrying(part, c.owner.recipient.public).sign(stranger))
    outcome.artifacts["result"] = made[0]
    async with connect(destroyed) as alice:
        alice._session.connection("owner").jobs.GetOutcome = AsyncMock(return_value=outcome)
        with pytest.raises(KeyquorumError, match="never acted for alice"):
            await alice.result(job)


async def test_a_false_team_identity_ends_with_its_roster(scene, tmp_path):
    c, stranger = scene.committee, Identity.generate()
    rule, old = c.quorum, c.roster
    async with connect(scene) as alice:
        await alice.team_add("bob", until="1d", identity=c.folder / "bob.pub.json")

    def edit(answer):
        answer.team = stranger.public.to_bytes()
        only_liars(scene, answer, old.digest, lambda s: replace(s, owner_fingerprint=stranger.public.fingerprint))

    async with bobs_profile(scene, 'acts_for = "alice"\n') as bob:
        await grow(scene)
        with rewrite_statements(scene, edit):
            await bob._session.unlocked("owner")
        await bob.key("key-1")
        assert bob.profile.roster.digest == c.roster.digest
        assert len(await bob.team()) == 1
        liars_open(scene, bob, rule, *forged_file(old, tmp_path / "f", "alice", stranger.public, stranger))
        with pytest.raises(KeyquorumError, match="another owner"):
            await bob.decrypt(tmp_path / "f", io.BytesIO())


async def test_an_invented_epoch_number_ends_with_its_roster(scene):
    old, (digest, envelope) = scene.committee.roster.digest, invent(scene, 99)

    def state(s):
        tag = key_topic("key-1").tag
        topics = tuple(replace(t, newest=digest, decided=digest) if t.tag == tag else t for t in s.topics)
        return replace(s, applied=s.asked, decided=s.asked, topics=topics)

    def invent_epoch(key):
        key.certificate, key.epoch = envelope, 99

    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse=60, **ABOUT)
        await grow(scene)
        with (
            scene.wire.rewrite("Keys/Get", invent_epoch),
            rewrite_statements(scene, lambda answer: only_liars(scene, answer, old, state)),
            pytest.raises(KeyquorumError),
        ):
            await cipher.prepare()
        assert await cipher.prepare() == 2  # all are honest from here on
        assert (epoch_of(await cipher.encrypt(b"x")), await cipher.prepare()) == (2, 2)


async def test_a_worker_forgets_an_invented_certificate(scene, tmp_path):
    c = scene.committee
    _, envelope = invent(scene, 2)
    await next_roster(scene)  # a plain renewal
    hidden = c.roster
    await grow(scene)
    rosters = [x.read_bytes() for x in (c.folder / "rosters").iterdir()]
    agent, job = Leasing(agents_config(scene, tmp_path / "a"), "a"), SimpleNamespace(key_id="key-1", epoch=2)
    link = agent.link

    def lie(answer):
        only_liars(scene, answer, hidden.digest, lambda s: replace(s, applied=s.asked, decided=s.asked))

    try:
        today = rules_of(pb.Job(certificate=envelope, rosters=rosters), job, c.roster)
        with pytest.raises(KeyquorumError):
            await confirm(link, today, c.roster, patience=0)
        link.follow(hidden)
        with rewrite_statements(scene, lie):
            await confirm(link, rules_of(pb.Job(certificate=envelope), job, hidden), hidden, patience=0)
        link.follow(c.roster)
        with pytest.raises(KeyquorumError, match="no quorum"):
            await confirm(link, today, c.roster, patience=0)
    finally:
        await agent.close()
