"""Promise: agents and commands follow transfers as the custodians' gate does. The ledger and statements are real."""

import os
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.admin.transfers import TransferMethods
from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum.data.small.epochs import Epochs
from keyquorum_coordinator.api.acting import Acting
from keyquorum_core.changes.owners import CipherValue, ListedService, ServiceValue, Withdrawal, ended, service_topic
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.transfers import Transfer
from keyquorum_core.changes.waiting import Waited
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_core.legacy.grant_revocation import GrantRevocation
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.release.rights import Rights
from keyquorum_custodian.release.services import require_in_force
from keyquorum_custodian.server.calls.statements import state
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_gpu_worker.agent.standing import require_standing
from keyquorum_protos.v1.changes_pb2 import StateRequest
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.claimed import to_verify
from tests.adversarial.promises.test_keys_as_stated import connect, fails, next_roster, older
from tests.adversarial.promises.test_real_epochs import WorkerLink
from tests.adversarial.transitions.test_overlapping_commands import delay
from tests.support.scenes.changes import acceptance, owners_change

__all__ = ["older"]


class Owners:
    """Alice is the present owner. The custodians' keys end each waiting period at once."""

    def __init__(self, scene):
        self.scene, self.committee, self.alice = scene, scene.committee, scene.committee.owner
        self._revocations = None

    def new(self, name):
        return replace(self.alice, name=name, identity=Identity.generate())

    async def enter(self, *contents):
        for each in contents:
            await self.scene.running.server.changes.enter(each)
        await self.scene.running.server.changes.take_offers(decide=True)

    async def transfer(self, giver, heir, *, by_operators=False):
        committee, now = self.committee, int(time.time())
        value = Transfer(giver.name, giver.identity.public, heir.name, heir.identity.public.fingerprint, by_operators)
        signer = committee.operator if by_operators else giver
        content = sign_bulletin(value.change(committee.roster, now), [signer.identity])
        digest, quorum = name_of(content).digest, [node.identity for node in committee.nodes.values()][:2]
        words = [Waited(digest, each.public.fingerprint).sign(each, committee.roster, now) for each in quorum]
        await self.enter(content, acceptance(committee, heir, content), *words)

    async def revoke(self, keys, how="revoked"):
        now, before = int(time.time()), self._revocations
        entry = {"target": "owner", "subject": keys.identity.public.fingerprint, "reason": "stolen", "at": now}
        body = {"revoked": [], "lifted": [], how: [entry]}
        place = {"cluster_id": self.committee.roster.cluster_id, "replaces": before.digest if before else ""}
        self._revocations = Bulletin("demo", "revocations", 2 if before else 1, now, now + 9999, body, **place)
        await self.enter(sign_bulletin(self._revocations, [self.committee.operator.identity]))

    async def service(self, signer, owner="alice", *, listed=True, entered=True, name="model"):
        now, subject, identity = int(time.time()), os.urandom(32), signer.identity.public
        if listed and entered:
            services = (ListedService(revocation_id(subject), now + 9999),)
            value = ServiceValue(owner=owner, identity=identity, name=name, services=services)
            await self.enter(owners_change(self.committee, signer.identity, value))
        service = SimpleNamespace(name=name, listed=listed)
        return SimpleNamespace(owner=owner, owner_identity=identity, issued_at=now, service=service), subject

    def gate_serves(self, service):
        node, manifest = self.committee.nodes["ch-1"], service[0]
        try:
            node.control.require_signature(manifest.owner, manifest.owner_identity, node.withdrawn.current())
            require_in_force(*service, Rights(node.changes, node.gate.revoked_grants), node.control)
        except KeyquorumError:
            return False
        return True

    async def expect(self, service, *, runs):
        assert self.gate_serves(service) is runs
        asked = require_standing(WorkerLink(self.scene), self.committee.roster, *service)
        await (asked if runs else fails(Reason.NO_QUORUM, asked))


@pytest.fixture
async def owners(older):
    await next_roster(older, oldest_release=RELEASE)
    return Owners(older)


@pytest.mark.parametrize("by_operators", [(False, False), (True, False), (False, True)])
async def test_a_revoked_signer_counts_only_if_owners_have_signed_every_step(owners, by_operators):
    first, second = owners.new("alice"), owners.new("alice")
    service = await owners.service(first)
    await owners.transfer(first, second, by_operators=by_operators[0])
    await owners.transfer(second, owners.alice, by_operators=by_operators[1])
    await owners.expect(service, runs=True)
    await owners.revoke(first)
    await owners.expect(service, runs=not any(by_operators))
    await owners.revoke(first, "lifted")
    await require_standing(WorkerLink(owners.scene), owners.committee.roster, *service)


async def test_what_an_heir_has_signed_for_a_name_passes_to_the_next_heir(owners):
    dora, bob, erin = map(owners.new, ("dora", "bob", "erin"))
    await owners.transfer(dora, bob)
    service, strangers = await owners.service(bob, "dora"), await owners.service(erin, "dora")
    await owners.transfer(bob, owners.alice)
    await owners.transfer(erin, owners.alice)
    await owners.expect(service, runs=True)
    await owners.expect(strangers, runs=False)
    await owners.expect(await owners.service(dora, "dora", listed=False), runs=False)
    await owners.revoke(owners.alice)
    await owners.expect(service, runs=False)


async def test_a_later_owner_of_a_name_gets_no_services_of_the_earlier_ones(owners):
    first = owners.new("alice")
    service = await owners.service(first)
    await owners.transfer(first, owners.new("alice"))
    await owners.expect(service, runs=False)


async def test_a_service_of_the_last_release_runs_unless_it_was_revoked_then(older):
    owners = Owners(older)
    kept, revoked = [await owners.service(owners.alice, listed=False) for _ in range(2)]
    revocation = GrantRevocation("demo", "alice", revocation_id(revoked[1])).sign(owners.alice.identity)
    for node in older.committee.nodes.values():
        node.gate.revoked_grants.add(revocation, int(time.time()))
    await next_roster(older, oldest_release=RELEASE)
    await owners.enter()
    await owners.expect(kept, runs=True)
    await owners.expect(revoked, runs=False)


async def test_the_coordinator_cannot_make_a_caller_take_itself_for_an_heir(owners, monkeypatch):
    """Alice would sign under her own identity, and report the change as one of the lab."""
    lab = owners.new("lab")
    public = PublicKeys("lab", "owner", lab.identity.public, lab.recipient.public).to_bytes()
    for name in owners.committee.ids:
        add_owner(owners.committee.directory(name) / "owners", public)
    monkeypatch.setenv("KEYQUORUM_FOR", "lab")

    async def as_heir(self, peer, name):
        return replace(peer, name=name, actor=peer.name)

    async with connect(owners.scene) as client:
        error = await fails(Reason.UNKNOWN_OWNER, client.team_add("alice", until="1h"))
        assert "may not act for lab" in error.message
        monkeypatch.setattr(Acting, "_owner", as_heir)
        await fails(Reason.DELEGATION, client.team_add("alice", until="1h"))
        await fails(Reason.DELEGATION, client.grant_revoke("a" * 32))


async def test_an_heir_revokes_under_every_identity_that_it_has_inherited(owners):
    """The operators recover three keys that Alice has lost. Each transfer begins a chain of its own."""
    earlier = [owners.new("alice") for _ in range(3)]
    disputed = [await owners.service(each) for each in earlier]
    services = [await owners.service(each, name=f"model-{number}") for number, each in enumerate(earlier)]
    for each in earlier:
        recovery = Transfer("alice", each.identity.public, "alice", owners.alice.identity.public.fingerprint, True)
        owners.committee.nodes["ch-1"].control.require_credible(recovery)
        await owners.transfer(each, owners.alice, by_operators=True)
    for each in (*disputed, *services):
        await owners.expect(each, runs=each in services)
    async with connect(owners.scene) as client:
        for name in ("model", "model-0", "model-1", "model-2"):
            await client.service_revoke(name)
    for each in (*disputed, *services):
        await owners.expect(each, runs=False)


@pytest.mark.parametrize("command", ["revoke the name", "revoke the id", "create", "create after the recovery"])
async def test_an_agent_runs_only_what_a_recovery_passes_on(owners, command):
    lost = owners.new("alice")
    service, other = await owners.service(lost), await owners.service(lost, name="other")
    if command == "create":
        await owners.service(owners.alice)
    elif command.startswith("revoke"):
        ending = {"service": "model"} if "name" in command else {"ends": (revocation_id(service[1]),)}
        value = Withdrawal(owner="alice", identity=owners.alice.identity.public, **ending)
        await owners.enter(owners_change(owners.committee, owners.alice.identity, value))
    await owners.transfer(lost, owners.alice, by_operators=True)
    if "after" in command:
        await owners.service(owners.alice)
    await owners.expect(service, runs="after" in command)
    await owners.expect(other, runs=True)


async def test_a_custodian_states_an_inherited_service_only_to_a_caller_that_knows_its_id(owners):
    lost = owners.new("alice")
    own_id, identity = revocation_id((await owners.service(lost))[1]), lost.identity.public
    await owners.transfer(lost, owners.alice)

    def stated(*ids):
        topics = service_topic(identity, "alice", "model"), *(ended(identity, each) for each in ids)
        question = Question("00" * 16, tuple(sorted(each.tag for each in topics)), owner="alice")
        return state(owners.committee.nodes["ch-1"], question).passed_on

    assert [stated(own_id), stated(), stated("a" * 32), stated(own_id, "a" * 32)] == [own_id, "", "", ""]


async def test_a_second_recovery_keeps_what_an_earlier_heir_has_signed(owners, monkeypatch):
    bob = owners.new("bob")
    await owners.transfer(owners.new("dora"), bob)
    service = await owners.service(bob, "dora")
    await owners.transfer(bob, owners.alice)
    await owners.transfer(owners.new("dora"), owners.alice, by_operators=True)
    await owners.expect(service, runs=True)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(owners.scene) as client:
        await client.service_revoke("model")
    await owners.expect(service, runs=False)


async def test_after_a_second_recovery_a_client_shows_the_highest_limit_and_can_lower_it(owners):
    scope = SimpleNamespace(owner="alice", key_id="key-1", name="secrets")
    for oldest in (2, 1):
        lost = owners.new("alice")
        value = CipherValue(**vars(scope), identity=lost.identity.public, oldest=oldest)
        await owners.enter(owners_change(owners.committee, lost.identity, value))
        await owners.transfer(lost, owners.alice, by_operators=True)
    async with connect(owners.scene) as client:
        epochs = Epochs(client._session, scope, owners.alice.identity.public)
        assert (await epochs.state()).oldest == 2
        await epochs.keep(1)
        assert await epochs.release() == ()
        await epochs.set_oldest(1)
        assert (await epochs.state()).oldest == 1


async def test_an_agent_runs_only_what_the_ledger_lists(owners, monkeypatch):
    first = owners.new("alice")
    await owners.service(first)
    await owners.transfer(first, owners.alice)
    await owners.expect(await owners.service(owners.alice, entered=False), runs=False)
    late = await owners.service(first, entered=False)
    await owners.expect(late, runs=False)
    services = (ListedService(revocation_id(late[1]), 2**32),)
    value = ServiceValue(owner="alice", identity=first.identity.public, name="model", services=services)

    async def with_another_list(self, method, request):
        answer = await method(request)
        answer.contents.update(dict.fromkeys(answer.contents, owners_change(owners.committee, first.identity, value)))
        return answer

    monkeypatch.setattr(WorkerLink, "unary", with_another_list)
    await owners.expect(late, runs=False)


@pytest.mark.parametrize("guess", ["", "alice"])
async def test_a_worker_gets_no_list_of_services_for_the_tag_in_a_leaf(owners, guess):
    """The list has the owner's name and identity, and the service's name."""
    await owners.expect(await owners.service(owners.alice), runs=True)
    tag = ServiceValue(owner="alice", identity=owners.alice.identity.public, name="model").topic.tag
    link, question = WorkerLink(owners.scene), question_message(Question("00" * 16, (tag,), owner=guess))
    answer = to_verify(await link.unary(link.changes.State, StateRequest(question=question, contents=True)))
    assert answer.statements
    assert not list(answer.contents)


async def test_a_transfer_that_ends_during_the_question_is_shown(owners, monkeypatch):
    delay(monkeypatch, TransferMethods, "_fingerprint_of", lambda: owners.transfer(owners.new("dora"), owners.alice))
    async with connect(owners.scene) as client:
        found = await client.owner("dora")
    assert (found.controller, [each.state for each in found.transfers]) == ("alice", ["done"])
