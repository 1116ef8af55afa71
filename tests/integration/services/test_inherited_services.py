"""Promise: agents and commands follow transfers as the custodians' gate does. The ledger and statements are real."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.cluster.files.keyfiles import PublicKeys
from keyquorum.secrets.epochs import SecretEpochs
from keyquorum.sharing.transfers import TransferMethods
from keyquorum_coordinator.api.acting import Acting
from keyquorum_core.changes.owners import CipherValue, ListedService, ServiceValue, Withdrawal, ended, service_topic
from keyquorum_core.changes.statement import Question
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.errors import Reason
from keyquorum_core.job.service import revocation_id
from keyquorum_custodian.server.calls.statements import state
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_gpu_worker.services.lease_confirmation import require_standing
from keyquorum_protos.v1.changes_pb2 import StateRequest
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.unverified import to_verify
from tests.support.bed.cluster import connect, fails, running_cluster
from tests.support.keys.held_requests import delay
from tests.support.keys.invented_epochs import WorkerLink
from tests.support.rights.services import owners
from tests.support.scenes.changes import owners_change

__all__ = ["owners", "running_cluster"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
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


@pytest.mark.quick
async def test_a_later_owner_of_a_name_gets_no_services_of_the_earlier_ones(owners):
    first = owners.new("alice")
    service = await owners.service(first)
    await owners.transfer(first, owners.new("alice"))
    await owners.expect(service, runs=False)


@pytest.mark.quick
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
        recovery = OwnerTransfer("alice", each.identity.public, "alice", owners.alice.identity.public.fingerprint, True)
        owners.committee.nodes["ch-1"].vouching.require_credible(recovery)
        await owners.transfer(each, owners.alice, by_operators=True)
    for each in (*disputed, *services):
        await owners.expect(each, runs=each in services)
    async with connect(owners.scene) as client:
        for name in ("model", "model-0", "model-1", "model-2"):
            await client.service_revoke(name)
    for each in (*disputed, *services):
        await owners.expect(each, runs=False)


@pytest.mark.quick
@pytest.mark.sampled(2)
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
        epochs = SecretEpochs(client._session, scope, owners.alice.identity.public)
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
