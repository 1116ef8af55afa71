"""A running client remembers nothing that a new client would not believe."""

import hashlib
import os
from dataclasses import replace

import pytest

from keyquorum.admin.status import cluster
from keyquorum.cluster.connection import ClientConnection
from keyquorum.secrets.epochs import REGISTER
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE, EpochCertificate
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import sign_many
from keyquorum_custodian.server.calls import description, ledger_copies
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateResponse
from tests.support.bed.cluster import ABOUT, connect, next_roster, running_cluster, scene, without_previous_rules
from tests.support.bed.lies import rewrite_status_statements
from tests.support.jobs.ciphers import CUT, LIARS, five
from tests.support.logs.rewriting import restate

__all__ = ["five", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


def rows(status):
    return [(k.epoch, k.state, k.verified) for k in status.keys if k.key_id == "key-2"]


async def test_an_outdated_statement_no_longer_verifies_an_epoch(five, monkeypatch):
    committee = five.committee
    async with connect(five) as client:
        await client.status()
    told = await five.running.server.status_reporter.status()
    node, listing, state = committee.nodes[CUT], description._epoch_list, ledger_copies.state
    before = listing(node)
    monkeypatch.setattr(description, "_epoch_list", lambda n: before if n.config.id in LIARS else listing(n))
    monkeypatch.setattr(
        ledger_copies,
        "state",
        lambda n, q: replace(state(n, q), history="ab" * 32) if n.config.id in LIARS else state(n, q),
    )
    await five.servers.pop(CUT).stop(0)  # it gets only questions from now on, and answers them honestly
    await five.run(await five.plan(CeremonyKind.ROTATE, "key-2"))
    age = 0

    def show_earlier_epochs(status):
        del status.epochs[:]
        status.epochs.extend(told.epochs)
        status.keys_digest = "same"
        next(x for x in status.custodians if x.health.custodian == CUT).health.circuit = "open"

    def add_old_statement(answer):
        question = next(call.requests[0].question for call in reversed(asked) if call.requests[0].question.status)
        described, digest, listed = description.CustodianDescriber(node).attachments()
        own = hashlib.sha256(described).hexdigest()
        said = replace(state(node, ledger_copies.read_question(question)), description=own, epochs=digest)
        answer.statements[CUT] = replace(said, decided_at=said.decided_at - age).sign(node.identity)
        answer.contents.update({own: described, digest: listed})

    five.wire.rewrite("Cluster/Status", show_earlier_epochs)
    asked = rewrite_status_statements(five, add_old_statement).calls
    async with connect(five) as client:
        first = await client.status()
        assert rows(first) == [(1, "active", True)]
        age = 2 * 86400
        late = await client.status()
    async with connect(five) as client:
        fresh = await client.status()
    assert rows(late) == rows(fresh) != rows(first)
    assert not late.healthy


async def test_an_invented_certificate_ends_with_its_roster(scene, monkeypatch):
    without_previous_rules(monkeypatch)
    committee, liars, hide = scene.committee, ("is-1", "no-1"), True
    plan = committee.plan("key-2", 2, kind=CeremonyKind.ROTATE, certificate="0" * 64, policy=KeyPolicy(canary=True))
    async with connect(scene) as client:
        await next_roster(scene, rule={"at_least": 3})
        plan = replace(plan, roster_digest=committee.roster.digest)
        made = EpochCertificate(plan, tuple(os.urandom(32) for _ in range(plan.quorum.seed_count)), ("ch-1",))
        envelope = sign_many([committee.nodes[x].identity for x in liars], CERTIFICATE_TYPE, made.to_payload())
        honest = ClientConnection.unary

        async def unary(self, method, request, **options):
            if isinstance(request, pb.GetKeyRequest) and request.key_id == "key-2":
                return pb.ListKeysResponse(keys=[pb.Key(key_id="key-2", epoch=2, state="active", certificate=envelope)])
            answer = await honest(self, method, request, **options)
            if isinstance(answer, pb.ClusterStatusResponse):
                answer.keys_digest = ""
                answer.epochs.add(key_id="key-2", epoch=2, state="active", certificate_digest=made.digest)
            if hide and isinstance(answer, StateResponse):
                answer.statements.clear()
            return answer

        monkeypatch.setattr(ClientConnection, "unary", unary)
        await client.status()
        hide = False
        await client.status()
        late = await client.status()
    async with connect(scene) as client:
        fresh = await client.status()
    (kept,), (new,) = ([k for k in x.keys if k.key_id == "key-2"] for x in (late, fresh))
    assert late.roster.digest == committee.roster.digest
    assert late.quorum_reachable
    assert (kept.canary, kept.problem.reason) == (False, new.problem.reason)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("prepares", [False, True])
async def test_a_cipher_forgets_a_false_registration_with_its_roster(scene, prepares):
    """False statements under the first roster stand in for its stolen keys."""
    async with connect(scene) as client:
        cipher = client.cipher("key-1", **ABOUT)
        mark = (source := await cipher._source()).epochs._mark(source.owner, 1)

        def lie(said):
            means = f"1/{REGISTER}"
            false = {"newest": "ab" * 32, "decided": "ab" * 32, "newest_means": means, "decided_means": means}
            return replace(said, topics=tuple(replace(t, **false) if t.tag == mark.tag else t for t in said.topics))

        def registered():
            return scene.committee.nodes["ch-1"].changes.newest(mark) is not None

        with restate(scene, scene.committee.ids, lie):
            await cipher.prepare()
        assert not registered()
        await next_roster(scene)
        await client.status()
        assert client.profile.roster.digest == scene.committee.roster.digest
        await (cipher.prepare() if prepares else cipher.encrypt(b"new"))
        assert registered()


async def test_a_status_has_one_roster_and_the_clients_own_time(scene, monkeypatch):
    real = cluster.unconfirmed_older

    async def after_a_new_roster(changes, *arguments):
        monkeypatch.setattr(cluster, "unconfirmed_older", real)
        await next_roster(scene)
        await changes.ask([], [])
        return await real(changes, *arguments)

    monkeypatch.setattr(cluster, "unconfirmed_older", after_a_new_roster)
    scene.wire.rewrite("Cluster/Status", lambda answer: answer.ClearField("now"))
    async with connect(scene) as client:
        before = client.profile.roster.version
        status = await client.status()
    assert {status.roster.version, *(each.roster_version for each in status.custodians)} == {before + 1}
    assert all(each.verified and each.described_at >= status.now for each in status.custodians)
