"""Ceremonies without a minimum cluster version: a whole certificate activates, and the consents of all erase."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.ceremony import make as ceremony
from keyquorum_core.ceremony.plan import new_ceremony_id
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyStep
from keyquorum_core.crypto.signing import sign_many
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_custodian.server.calls.services import CeremoniesService
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support import policies
from tests.support.bed.clock import Clock
from tests.support.ceremonies import Destroy, Make, Rebuild, certificate_of, derived, refused
from tests.support.custodian import Committee, build_committee
from tests.support.direct import DirectFanout, ceremonies_of, end_of, open_database
from tests.support.faults.ceremony_lies import LIES
from tests.support.faults.ceremony_twins import LIAR, Behaviour, Phase, Twin, links_with

ME = "ch-1"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    built = build_committee(tmp_path_factory.mktemp("older"), clock=Clock())
    built.generate()
    built.close()
    return built


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def committee(template: Committee, tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    copied = template.copy(tmp_path, clock)
    copied.open_all()
    yield copied
    copied.close()


async def test_a_coordinator_of_the_first_release_is_told_to_upgrade(committee: Committee) -> None:
    node, make = committee.open(ME), Make(committee, committee.plan("key-2"))
    service = CeremoniesService(node)
    with pytest.raises(RefusedError) as caught:
        await service.Propose(pb.ProposeRequest(plan=make.envelope), None)
    assert caught.value.reason is Reason.UNSUPPORTED
    assert "the coordinator's version is too old" in caught.value.message
    assert caught.value.next_step == "Upgrade the coordinator, then start the ceremony again."
    assert node.keystore.ceremony(make.id) is None
    answer = await service.Propose(pb.ProposeRequest(plan=make.envelope, ceremony_keys=True), None)
    assert answer.ceremony_keys
    assert node.keystore.ceremony(make.id).state == "proposed"


async def test_a_coordinator_of_the_first_release_still_has_epochs_destroyed(committee: Committee) -> None:
    request = pb.ProposeRequest(plan=Destroy(committee, "key-1", 1).approve().envelope)
    assert (await CeremoniesService(committee.open(ME)).Propose(request, None)).statement


def test_rotated_seeds_do_not_depend_on_the_headers(committee: Committee) -> None:
    """Custodians of release 0.2 derive them in this way, and can take part."""
    stores = {name: node.keystore for name, node in committee.nodes.items()}
    before = stores[ME].seeds(stores[ME].epoch("key-1", 1))
    make = Make.rotate(committee, "key-1").share()
    given = {name: store.parts(store.ceremony(make.id)) for name, store in stores.items()}
    make.activate()
    after = stores[ME].seeds(stores[ME].epoch("key-1", 2))
    assert after.keys() == before.keys()
    for index, old in before.items():
        parts = {name: given[name][index] for name in committee.quorum.holders(index)}
        assert after[index] == ceremony.seed(make.id, index, parts, old)


@pytest.mark.slow
def test_a_certificate_that_comes_after_a_newer_epoch_is_entered_as_retired(committee: Committee, clock: Clock) -> None:
    make = Make.rotate(committee, "key-1").confirm()
    make.cancel()
    clock.now += 60
    Make.rotate(committee, "key-1", epoch=3).activate()
    newer = derived(committee, 3)
    clock.now += 60
    for name in committee.ids:
        make.activate_one(name)
        held = committee.nodes[name].epochs.active("key-1", 2)
        assert (held.state, held.retired_at) == ("retired", clock.now - 60)
        assert committee.nodes[name].epochs.active("key-1", 3).state == "active"
    assert derived(committee, 3) == newer
    assert derived(committee, 2) != newer
    _, newest = certificate_of(committee, "key-1", 3)
    assert Make.rotate(committee, "key-1").plan.certificate == newest.digest
    Make.rotate(committee, "key-1").activate()
    committee.close()
    assert [row.state for row in committee.open(ME).keystore.epochs("key-1")] == [*["retired"] * 3, "active"]


@pytest.mark.slow
def test_an_epoch_is_retired_since_the_next_one_became_active_here(committee: Committee, clock: Clock) -> None:
    make = Make.rotate(committee, "key-1").confirm()
    for name in committee.ids:
        clock.now += 4000
        make.activate_one(name)
        assert committee.open(name).epochs.active("key-1", 1).retired_at == clock.now


def test_policies_are_asked_again_before_seeds_are_erased(committee: Committee, clock: Clock) -> None:
    destroy, node = Destroy(committee, "key-1", 1).approve().propose(), committee.open(ME)
    text = '@id("own.rotate") permit(principal, action == Action::"rotate", resource);'
    signers = [committee.operator.identity]
    node.bulletins.accept(policies.bundle(signers, text=text, custodians=[ME], version=2, issued_at=clock.now))
    refused(Reason.POLICY, destroy.erase_one, ME)
    assert node.epochs.active("key-1", 1).contributions(bytes(32))


def test_nobody_erases_before_everyone_agreed(committee: Committee) -> None:
    destroy = Destroy(committee, "key-1", 1).approve().propose()
    missing = dict(destroy.consents)
    del missing["no-1"]
    cases: list[tuple[list[bytes], Reason]] = [
        ([], Reason.CEREMONY),
        (list(missing.values()), Reason.CEREMONY),
        ([*missing.values(), missing["ch-1"]], Reason.CEREMONY),
        ([*destroy.consents.values()] * 2, Reason.CEREMONY),
        ([*missing.values(), b"{}"], Reason.MALFORMED),
    ]
    other = Destroy(committee, "key-1", 1).approve()
    other.propose()
    cases.append(([*missing.values(), other.consents["no-1"]], Reason.CEREMONY))
    for consents, reason in cases:
        refused(reason, committee.open("ch-1").ceremonies.erase, destroy.id, consents)
    assert committee.open("ch-1").epochs.active("key-1", 1).contributions(bytes(32))


def test_a_destroyed_epoch_is_not_brought_back(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 1, "no-1")
    Destroy(committee, "key-1", 1).approve().erase()
    for name in ("no-1", ME):
        assert "was destroyed" in refused(Reason.KEY_STATE, repair.propose_one, name).message


def test_a_consent_is_worth_nothing_once_it_is_withdrawn_or_old(committee: Committee, clock: Clock) -> None:
    destroy = Destroy(committee, "key-1", 1).approve().propose()
    committee.open("ch-1").ceremonies.cancel(destroy.id)
    refused(Reason.STATE, destroy.erase_one, "ch-1")
    clock.now += 9 * 86400
    refused(Reason.STALE, destroy.erase_one, "no-1")
    assert committee.open("no-1").epochs.active("key-1", 1).indices


def test_a_full_disk_erases_nothing_and_the_epoch_serves_on(
    committee: Committee, monkeypatch: pytest.MonkeyPatch
) -> None:
    destroy = Destroy(committee, "key-1", 1).approve().propose()
    node = committee.open("ch-1")
    before = node.epochs.active("key-1", 1).contributions(bytes(32))

    def full(self: object) -> None:
        raise UnavailableError(Reason.STORAGE, "the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(type(node.keystore), "_commit", full)
        refused(Reason.STORAGE, destroy.erase_one, "ch-1")
    assert node.epochs.active("key-1", 1).contributions(bytes(32)) == before
    destroy.erase_one("ch-1")


@pytest.mark.parametrize(("target", "message"), [(ME, "the epoch was made twice"), ("no-1", "has another certificate")])
def test_a_repair_with_a_certificate_that_this_custodian_does_not_hold(committee, target, message):
    _, real = certificate_of(committee, "key-1", 1)
    other = replace(real, plan=replace(real.plan, ceremony_id=new_ceremony_id()))
    signers = [node.keystore.identity() for node in committee.nodes.values()]
    plan = committee.sign_plan(committee.plan(kind=CeremonyKind.REPAIR, certificate=other.digest, target=target))
    envelope = sign_many(signers, ceremony.CERTIFICATE_TYPE, other.to_payload())
    assert message in refused(Reason.CEREMONY, committee.open(ME).ceremonies.propose, plan, envelope).message


@pytest.mark.slow
async def test_a_coordinator_rotates_and_destroys_and_names_a_false_consent(committee, tmp_path, monkeypatch):
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver.APPROVAL_POLL", 0.0)

    async def run(ordered, twin=None):
        return await end_of(ceremonies_of(database, DirectFanout(committee, links_with(twin))), ordered.envelope)

    phase = Phase(CeremonyKind.DESTROY, CeremonyStep.PROPOSE)
    with closing(open_database(tmp_path / "coordinator.db")) as database:
        assert (await run(Make.rotate(committee, "key-1"))).step == "done"
        for behaviour in (Behaviour.EQUIVOCATING, Behaviour.REPLAYING, Behaviour.WRONG_EPOCH):
            destroy = Destroy(committee, "key-1", 1)
            with pytest.raises(KeyquorumError) as caught:
                await run(destroy, Twin(committee, destroy.plan, phase, LIES[phase][behaviour][""]))
            assert (caught.value.details["step"], caught.value.details["custodian"]) == ("propose", LIAR)
        assert (await run(Destroy(committee, "key-1", 1))).step == "done"
    assert {node.keystore.epoch("key-1", 1).state for node in committee.nodes.values()} == {"destroyed"}
    assert derived(committee, 2)
