"""A cluster that has grown, and what its first quorum can still forge."""

import hashlib
import json
import os
import re
import tempfile
import time
from base64 import b64decode
from dataclasses import asdict, replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

import keyquorum
import keyquorum.aio
from keyquorum.sharing.reviews.methods import ReviewMethods
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.statement import LedgerStatement
from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.crypto.signing import Identity, sign_many
from keyquorum_core.datasets.review import ReviewDecision
from keyquorum_core.derivation import Combiner, encode_contributions, key_check, purpose_key, root
from keyquorum_core.job import manifest as m
from keyquorum_core.ledger.tlog_proof import TlogProof
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_core.policy.bundle import PolicyBundle
from keyquorum_core.release.ciphertext import NONCE_BYTES, SlotKey
from keyquorum_core.release.key_request import KeyRequest, SignedRequest
from keyquorum_core.release.protocol import _TERMS, ReleaseEntry, share_info, sign_answer, sign_receipts
from keyquorum_core.release.slots import SLOT_BYTES, encode_columns
from keyquorum_custodian.trust.data_notices import dependents
from keyquorum_gpu_worker.jobs.outcome import JobOutcome
from keyquorum_gpu_worker.sharing.held_results import HeldResultWriter
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1 import reviews_pb2
from tests.support.bed import cluster as stated
from tests.support.bed.cluster import cluster_after, connect, next_roster
from tests.support.bed.lies import (
    rewrite_stored_data_sets,
)
from tests.support.custodian import PASSPHRASE
from tests.support.fake_coordinator import share
from tests.support.keys.erasures import approved
from tests.support.ledger import MemoryLog

LIARS = ("is-1", "no-1")


def resign(scene, answer, liar, member, kind, change):
    said = LedgerStatement.peek(answer.statements[liar])
    message = kind.FromString(answer.contents[getattr(said, member)])
    change(message)
    digest = hashlib.sha256(data := message.SerializeToString()).hexdigest()
    answer.contents[digest] = data
    answer.statements[liar] = replace(said, **{member: digest}).sign(scene.committee.nodes[liar].keystore.identity())


def give_policy(scene, more="", version=50):
    committee, now = scene.committee, int(time.time())
    text = '@id("all") permit (principal, action, resource);' + more
    body = PolicyBundle.make("custodian", committee.ids, {"t.cedar": text}).body()
    made = Bulletin("demo", "policy", version, now - 1, now + 9_000_000, body, cluster_id=committee.roster.cluster_id)
    for node in committee.nodes.values():
        node.bulletins.accept(sign_bulletin(made, [committee.operator.identity]))


async def add_two_custodians(scene):
    """From "2 of 3" to "3 of 5"."""
    await scene.running.server.changes.take_offers(decide=True)
    await next_roster(scene, add=("jp-1", "JP"), rule={"at_least": 3})
    await next_roster(scene, add=("de-1", "DE"))
    give_policy(scene)


async def grow(scene, epoch=2):
    """From "2 of 3" to "3 of 5". key-1 gets this epoch under the new rule."""
    await add_two_custodians(scene)
    async with connect(scene) as client:
        assert (await approved(scene, client.key_rotate("key-1", renew=True))).epoch == epoch
    assert not scene.committee.quorum.is_qualified(LIARS)


@pytest.fixture
async def grown(tmp_path, monkeypatch):
    """A running cluster after :func:`grow`. bob is an owner too."""
    monkeypatch.setattr(stated, "FURTHER_OWNERS", ("bob",))
    async with cluster_after(grow, tmp_path, monkeypatch) as scene:
        yield scene


def first_roster(scene):
    """The roster with "2 of 3"."""
    committee = scene.committee
    earlier = committee.folder / "rosters/1.json"
    return peek_roster(earlier.read_bytes()) if earlier.exists() else committee.roster


def text_of(page):
    return " ".join(re.sub(r"<[^>]*>", " ", page.body.decode()).split())


def caller(client):
    return Mock(client=AsyncMock(return_value=client))


class ForgedStream:
    """The answers of a streaming call that the coordinator has not performed."""

    def __init__(self, events):
        self._events = iter(events)

    async def read(self):
        return next(self._events, None)

    def cancel(self):
        self._events = iter(())


def zeros(scene, keys, rule, epoch):
    """Only the liars answer for this epoch, with zeros. Returns the keys that the attacker computes."""
    c, honest, known = scene.committee, keys.Derive, []

    def derive(message, **options):
        payload = b64decode(json.loads(message.request)["payload"])
        request = KeyRequest.parse(payload)
        if request.epoch != epoch:
            return honest(message, **options)
        binding, to = SignedRequest(request, payload).binding(), request.owner_hpke
        named = (
            binding.job_id,
            binding.subject.hex(),
            hashlib.sha256(to).hexdigest(),
            ReleaseEntry.NO_EVIDENCE,
            "key-1",
            epoch,
        )
        leaf = ReleaseEntry(*named, int(time.time()), "owner", slots=request.slot_count)
        events = [pb.AnswerEvent(leaf=leaf.to_bytes(), leaf_proof=MemoryLog(c.log, time.time).shown(leaf.to_bytes()))]
        own = Combiner(rule, binding.context())
        for name in LIARS:
            window = c.nodes[name].windows.current()
            parts = dict.fromkeys(rule.indices_of(name), bytes(32))
            own.add(name, parts)
            if request.slot_count:
                plain = encode_columns(dict.fromkeys(parts, bytes(32 * request.slot_count)))
            else:
                plain = bytes(_TERMS.size) + encode_contributions(parts)
            sealed = seal(to, plain, share_info(leaf.hash(), name, to))
            made = sign_answer(
                window.answer_key, binding.subject, leaf.hash(), name, "key-1", epoch, window.number, sealed
            )
            events.append(share(made, window.statement))
        known.append(own.result().key)
        return ForgedStream(events)

    keys.Derive = derive
    return known


def stub(client):
    return client._session.connection("owner").keys


def forge(scope, epoch, plaintext):
    slot = os.urandom(SLOT_BYTES)
    (context,) = scope.contexts(epoch, [slot])
    secret = root({0: bytes(32)}, context)
    key = SlotKey(scope.digest, epoch, slot, key_check(secret, context), purpose_key(secret, context, "data"))
    return key.encrypt(os.urandom(NONCE_BYTES), plaintext, b"")


async def push(scene, client, folder):
    (folder / "plain").write_text("x")
    owner = {"identity": scene.committee.folder / "alice.key.json", "passphrase": PASSPHRASE}
    to = await client.key_export("key-1")
    keyquorum.seal(folder / "plain", folder / "d.kqs", to=to, name="d", classification="personal", **owner)
    await client.data_push(folder / "d.kqs")


def identity(scene, name):
    return scene.committee.nodes[name].keystore.identity()


def invent(scene, epoch, **policy):
    """A certificate under the roster "2 of 3". It needs only the liars' keys, so they can sign it at any time."""
    first, policy = first_roster(scene), KeyPolicy(absent_at_most=1, **policy)
    terms = {"roster_digest": first.digest, "quorum": first.quorum_of(), "policy": policy}
    plan = scene.committee.plan("key-1", epoch, kind=CeremonyKind.ROTATE, certificate="0" * 64, **terms)
    made = EpochCertificate(plan, tuple(os.urandom(32) for _ in range(plan.quorum.seed_count)), ("ch-1",))
    return made.digest, sign_many([identity(scene, x) for x in LIARS], CERTIFICATE_TYPE, made.to_payload())


def bobs_profile(scene, more=""):
    c = scene.committee
    scene.running.caller("owner", "bob")
    text = (c.folder / "profile.toml").read_text().partition("[operator]")[0].replace("alice", "bob")
    (c.folder / "bob.toml").write_text(text + more)
    return keyquorum.aio.connect(c.folder / "bob.toml", passphrase=PASSPHRASE)


@pytest.fixture(autouse=True)
def with_bob(monkeypatch):
    monkeypatch.setattr(stated, "FURTHER_OWNERS", ("bob",))


def held(job, manifest, reviewers, text):
    """What a worker makes: the artifact, and its keys."""
    worker = SimpleNamespace(recipient=RecipientKey.generate(), identity=Identity.generate())
    end = JobOutcome(job, worker, int(time.time()), ())
    end.outcome, end.exit_code, end.log = "completed", 0, bytearray(text)
    with tempfile.TemporaryFile() as file:
        HeldResultWriter(job, manifest, reviewers, {}, file).seal(end, {})
        file.seek(0)
        return file.read(), worker, end


async def forged_outcome(scene, manifest, signer, artifact, worker, end):
    """The coordinator adds a leaf to the real ledger, and only the liars sign receipts."""
    c, server = scene.committee, scene.running.server
    data, envelope = m.payload(manifest), m.sign_manifest(manifest, signer)
    job, evidence = m.job_id(data), c.evidence(worker.recipient, worker.identity, measurement=bytes(48))
    digests = [hashlib.sha256(x).hexdigest() for x in (worker.recipient.public, evidence)]
    leaf = ReleaseEntry(
        job, m.subject(data).hex(), *digests, "key-1", manifest.epoch, int(time.time()), "worker", development=True
    )
    index = (await server.sequencer.append(leaf.to_bytes(), os.urandom(16))).index
    await server.witnesses.cosigned(index + 1)
    await server.changes.take_offers(decide=True)
    signed = server.sequencer.witnessed
    path = await server.sequencer.inclusion(index, signed.checkpoint.size)
    end.artifacts = dict.fromkeys(
        ("log", "result"), m.ArtifactDigest(hashlib.sha256(artifact).hexdigest(), len(artifact))
    )
    end.sign(leaf.time)
    receipts = []
    for name in LIARS:
        w = c.nodes[name].windows.current()
        a = sign_answer(
            w.answer_key, m.subject(data), leaf.hash(), name, "key-1", manifest.epoch, w.number, bytes(2000)
        )
        (a,) = sign_receipts([(a, m.subject(data), leaf.hash())], c.nodes[name].identity)
        receipts.append(pb.Receipt(**asdict(a.receipt()), window_statement=w.statement))
    opening = m.KeyCommitment(job, "0" * 32, "0" * 64, 1024, True).sign(signer)
    state = pb.Job(job_id=job, state="completed", owner=manifest.owner, key_id="key-1", epoch=manifest.epoch)
    state.manifest, state.opening = envelope, opening
    proof = TlogProof(index=index, proof=path, checkpoint=signed.encode()).encode()
    return pb.Outcome(
        job=state, leaf=leaf.to_bytes(), leaf_proof=proof, evidence=evidence, statement=end.statement, receipts=receipts
    )


def serve_review(monkeypatch, outcome, artifact):
    """The coordinator's service Reviews. Returns the decisions that it gets."""
    got = []

    async def decide(request, **_):
        got.append(ReviewDecision.peek(request.envelope))
        return request

    async def read(request, **_):
        return reviews_pb2.ReviewPart(data=artifact[request.offset :])

    service = SimpleNamespace(GetHeld=AsyncMock(return_value=outcome), ReadPart=read, Decide=decide)
    monkeypatch.setattr(ReviewMethods, "_reviews", service)
    return got


def kept(scene, epoch):
    return [bool(dependents(each.keystore, "key-1", epoch)) for each in scene.committee.nodes.values()]


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "keyquorum" and each.levelno >= 30]


async def member(scene, alice, bob, *, removed=True):
    await alice.team_add("bob", until="1d", identity=scene.committee.folder / "bob.pub.json")
    if removed:
        await alice.team_remove("bob")
    return (await bob._session.unlocked("owner")).identity


def show_header(scene, header, *, once=False):
    """The coordinator shows this header as the stored one."""
    shown = []

    def edit(stored):
        if not (once and shown):
            stored.header = header.encoded
            shown.append(stored)

    return rewrite_stored_data_sets(scene, edit)


def find_header(scene, header):
    """The coordinator answers each search for a data set with this header."""
    return scene.wire.rewrite("Sealing/FindData", lambda found: setattr(found, "header", header.encoded))
