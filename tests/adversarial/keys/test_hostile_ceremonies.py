"""Tests malicious twins in ceremonies: custodians that lie in every way, in every phase of every kind.

The honest parties always name the liar, the step and the cause. Every earlier key derives as before, and the next
honest ceremony succeeds.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from keyquorum_coordinator.admin.ceremonies.manager import CeremonyManager
from keyquorum_core.ceremony.parts import shared_indices
from keyquorum_core.ceremony.rebuild import Gift
from keyquorum_core.ceremony.states import MAKING, PHASES, REBUILDING, CeremonyKind, CeremonyState, CeremonyStep
from keyquorum_core.ceremony.states import phase as phase_of
from keyquorum_core.changes.epochs import erasure_of
from keyquorum_core.crypto.signing import MAX_ENVELOPE
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_protos.v1 import custodian_pb2 as pb
from tests.support.bed.ceremonies import ceremony_engine
from tests.support.bed.committee import commit_roster, found_committee
from tests.support.ceremonies import Make, Rebuild, derived, derived_by_holders, refused
from tests.support.custodian import THREE, Committee
from tests.support.direct import DirectFanout, MortalDatabase, end_of
from tests.support.faults.ceremony_lies import IMPOSSIBLE, LIES, cells
from tests.support.faults.ceremony_twins import LIAR, VICTIM, Behaviour, Lie, Phase, Twin, links_with
from tests.support.scenes.ceremony_kinds import LOST, STAGES, Ordered, coordinator_database

pytestmark = pytest.mark.slow

WHERE_FOUND = {
    CeremonyStep.PROPOSE: ("propose", "give"),
    CeremonyStep.SHARE: ("share", "deliver"),
    CeremonyStep.DELIVER: ("deliver", "confirm"),
    CeremonyStep.GIVE: ("give", "restore"),
}
"""A lie is detected in its own step, or in the step where other custodians use it."""
FOUR = (*THREE, ("se-1", "SE"))
"""Any three of them can decide on an epoch, if any two can use it."""


@pytest.fixture(scope="module")
def templates(tmp_path_factory: pytest.TempPathFactory) -> Callable[[CeremonyKind], Committee]:
    made: dict[CeremonyKind, Committee] = {}

    def template(kind: CeremonyKind) -> Committee:
        if kind not in made:
            members = FOUR if kind is CeremonyKind.ROTATE else THREE
            made[kind] = found_committee(tmp_path_factory.mktemp(str(kind)), members, {"at_least": 2})
            STAGES[kind].prepare(made[kind])
            commit_roster(made[kind])
            made[kind].close()
        return made[kind]

    return template


class ErasureTwin(Twin):
    """Its false consents are signatures on an erasure for the ledger."""

    def __init__(self, committee: Committee, *arguments) -> None:
        super().__init__(committee, *arguments)
        self._nodes = committee.nodes

    def consents(self, custodian: str = "", plan_digest: str = "") -> pb.ProposeResponse:
        node = self._nodes[custodian or self.me]
        honest = erasure_of(self.plan, node.changes)
        false = replace(honest, body={**honest.body, "plan": plan_digest or self.plan.digest})
        return pb.ProposeResponse(statement=sign_bulletin(false, [node.identity]))


@dataclass
class Scene:
    """A committee before a ceremony of a kind, and a coordinator's database."""

    committee: Committee
    database: MortalDatabase

    def ceremonies(self, twin: Twin | None = None) -> CeremonyManager:
        return ceremony_engine(self.committee, self.database, DirectFanout(self.committee, links_with(twin)))


@pytest.fixture
async def scenes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Callable[[Committee], Scene]]:
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver._RETRIES", 0)
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver.APPROVAL_POLL", 0.0)
    # Do not wait for a custodian that goes silent after its admin approved.
    monkeypatch.setattr(
        "keyquorum_coordinator.admin.ceremonies.driver.phase", lambda *which: replace(phase_of(*which), patience=0)
    )
    opened: list[Scene] = []

    def scene(template: Committee) -> Scene:
        committee = template.copy(tmp_path / f"{len(opened)}")
        committee.open_all()
        opened.append(Scene(committee, coordinator_database(committee, tmp_path / f"{len(opened)}.db")))
        return opened[-1]

    yield scene
    for each in opened:
        each.database.close()
        each.committee.close()


@pytest.mark.quick
def test_there_is_a_lie_of_every_kind_in_every_phase_of_every_ceremony_or_a_reason_why_not() -> None:
    assert {(phase.kind, phase.step) for phase in LIES} == {
        (kind, each.step) for kind in CeremonyKind for each in PHASES[kind]
    }
    both = [phase for phase in LIES if phase.kind in REBUILDING and phase.step is CeremonyStep.PROPOSE]
    assert sorted(phase.target for phase in both) == [False, False, True, True]
    for phase, lies in LIES.items():
        assert lies.keys() | IMPOSSIBLE[phase].keys() == set(Behaviour), phase
        assert not lies.keys() & IMPOSSIBLE[phase].keys(), phase
    assert (len(LIES), sum(map(len, LIES.values())), sum(len(cells(phase)) for phase in LIES)) == (20, 118, 154)


def goes_on(phase: Phase, behaviour: Behaviour) -> bool:
    """Whether the ceremony continues without the liar.

    A rotation can do without a silent custodian, and any new epoch can once its certificate is complete.
    """
    unheard = behaviour in (Behaviour.SILENT, Behaviour.LATE)
    return phase.step is CeremonyStep.ACTIVATE or (
        phase.kind is CeremonyKind.ROTATE and phase.step is CeremonyStep.PROPOSE and unheard
    )


def binds(phase: Phase, behaviour: Behaviour) -> bool:
    """Whether the ceremony changes any state."""
    return goes_on(phase, behaviour) or phase.step in (CeremonyStep.RESTORE, CeremonyStep.ERASE)


@pytest.mark.quick
@pytest.mark.sampled(5)
@pytest.mark.parametrize("phase", list(LIES), ids=str)
async def test_a_custodian_that_lies_is_named_with_the_step_and_harms_nothing(
    templates: Callable[[CeremonyKind], Committee], scenes: Callable[[Committee], Scene], phase: Phase
) -> None:
    """One lie after another, as long as they change nothing; then an honest ceremony succeeds."""
    scene, spoilt, ended = scenes(templates(phase.kind)), False, None
    for name, (behaviour, lie) in cells(phase).items():
        if spoilt:
            scene = scenes(templates(phase.kind))
        spoilt = binds(phase, behaviour)
        try:
            ended = await check_lie(scene, phase, behaviour, lie)
            if spoilt and not goes_on(phase, behaviour):
                await check_honest(scene, phase, behaviour, ended)
        except BaseException as error:
            error.add_note(f"{phase}: {name}")
            raise
    if not spoilt:
        assert ended is not None
        await check_honest(scene, phase, behaviour, ended)


async def check_lie(scene: Scene, phase: Phase, behaviour: Behaviour, lie: Lie) -> Ordered:
    committee = scene.committee
    before = {epoch: derived_by_holders(committee, epoch) for epoch in STAGES[phase.kind].epochs}
    ordered = STAGES[phase.kind].order(committee)
    lied = scene.ceremonies(ErasureTwin(committee, ordered.plan, phase, lie))
    if goes_on(phase, behaviour):
        end = await end_of(lied, ordered.envelope)
        assert (end.step, LIAR in end.note) == ("done", behaviour is not Behaviour.EQUIVOCATING)
        check_made_by_the_rest(committee, ordered, phase)
    else:
        with pytest.raises(KeyquorumError) as caught:
            await end_of(lied, ordered.envelope)
        check_named(caught.value, phase)
        record = next(each for each in await lied.records() if each.ceremony_id == ordered.plan.ceremony_id)
        assert record.error is not None
        assert (record.error.message, record.error.details) == (caught.value.message, caught.value.details)
        assert record.step == ("erase" if phase.step is CeremonyStep.ERASE else "cancelled")
        if phase.step is not CeremonyStep.ERASE:
            check_given_up(committee, ordered)
    assert {epoch: derived_by_holders(committee, epoch) for epoch in before} == before
    return ordered


def check_named(error: KeyquorumError, phase: Phase) -> None:
    assert error.details["step"] in WHERE_FOUND.get(phase.step, (str(phase.step),)), error
    assert error.details["custodian"], error
    assert error.details["cause"], error
    assert phase.liar in " ".join([error.message, *error.details.values()]), error


def check_made_by_the_rest(committee: Committee, ordered: Ordered, phase: Phase) -> None:
    plan = ordered.plan
    honest = [name for name in committee.ids if name != phase.liar]
    assert all(committee.open(name).epochs.active(plan.key_id, plan.epoch) for name in honest)
    made = derived_by_holders(committee, plan.epoch, plan.key_id)
    if phase.step is CeremonyStep.ACTIVATE:  # it is told again, by a party that has the certificate
        row = committee.open(VICTIM).keystore.epoch(plan.key_id, plan.epoch)
        assert row is not None
        committee.open(phase.liar).ceremonies.activate(plan.ceremony_id, row.certificate)
    else:
        committee.open(phase.liar).ceremonies.cancel(plan.ceremony_id)
        Rebuild(committee, plan.key_id, plan.epoch, phase.liar).restore()
    assert derived(committee, plan.epoch, plan.key_id) == made


def check_given_up(committee: Committee, ordered: Ordered) -> None:
    """Assert that every custodian that had not done its part has given the ceremony up."""
    plan = ordered.plan
    for node in committee.nodes.values():
        row = node.keystore.ceremony(plan.ceremony_id)
        if plan.kind in MAKING:
            assert row is None or row.state is CeremonyState.CANCELLED
            assert node.keystore.epoch(plan.key_id, plan.epoch) is None
        assert row is None or row.state in (CeremonyState.CANCELLED, CeremonyState.GIVEN, CeremonyState.RESTORED), row


async def check_honest(scene: Scene, phase: Phase, behaviour: Behaviour, lied: Ordered) -> None:
    """Assert that an honest ceremony of the same kind succeeds.

    A destruction that has begun continues, and every other kind starts again.
    """
    plan, honest, committee = lied.plan, scene.ceremonies(), scene.committee
    if phase.step is CeremonyStep.ERASE:
        assert (await end_of(honest, lied.envelope)).step == "done"
        assert {node.keystore.epochs("key-1")[0].state for node in committee.nodes.values()} == {"destroyed"}
        return
    again = STAGES[plan.kind].order(committee)
    if phase.step is CeremonyStep.RESTORE and behaviour is not Behaviour.SILENT:  # whatever it said, it was rebuilt
        with pytest.raises(KeyquorumError) as caught:
            await end_of(honest, again.envelope)
        assert caught.value.reason is Reason.EXISTS
    else:
        assert (await end_of(honest, again.envelope)).step == "done"
    if plan.kind is not CeremonyKind.DESTROY:
        assert derived(committee, again.plan.epoch, plan.key_id)


async def test_a_late_custodian_changes_nothing_once_the_others_gave_up(
    templates: Callable[[CeremonyKind], Committee], scenes: Callable[[Committee], Scene]
) -> None:
    """It answers *deliver* after all others have cancelled. Neither they nor the late custodian continue."""
    committee = scenes(templates(CeremonyKind.ROTATE)).committee
    make, others = Make.rotate(committee, "key-1").share(), [name for name in committee.ids if name != LIAR]
    for name in others:
        make.deliver_one(name)
        committee.open(name).ceremonies.cancel(make.id)
    make.deliver_one(LIAR)
    for name in others:
        refused(Reason.STATE, make.confirm_one, name)
    refused(Reason.CEREMONY, committee.open(LIAR).ceremonies.confirm, make.id, [make.commitments[LIAR]])
    committee.open(LIAR).ceremonies.cancel(make.id)
    Make.rotate(committee, "key-1").activate()


# -- co-holders that lie where there are others ------------------------------------------------------------------------

GIVING = Phase(CeremonyKind.REPAIR, CeremonyStep.GIVE)


def _of_another_epoch(twin: Twin, answer: object) -> object:
    return twin.gives_seeds(twin.seeds(1))


GIFTS: dict[str, Lie] = {
    "wrong seeds": LIES[GIVING][Behaviour.EQUIVOCATING]["wrong seeds"],
    "seeds of another epoch": _of_another_epoch,
    "a short list": LIES[GIVING][Behaviour.SHORT_LIST][""],
    "a long list": LIES[GIVING][Behaviour.LONG_LIST][""],
    "an index twice": LIES[GIVING][Behaviour.DUPLICATE_INDEX][""],
    "silence": LIES[GIVING][Behaviour.SILENT][""],
}


@pytest.fixture(scope="module")
def five(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """Three of five: every seed of the stale one has two holders among the rest."""
    custodians = ((VICTIM, "CH"), ("de-1", "DE"), (LIAR, "IS"), ("jp-1", "JP"), (LOST, "NO"))
    built = found_committee(tmp_path_factory.mktemp("five"), custodians, {"at_least": 3})
    STAGES[CeremonyKind.REPAIR].prepare(built)
    built.close()
    return built


@pytest.mark.sampled(5)
@pytest.mark.parametrize("what", list(GIFTS))
async def test_a_co_holder_that_gives_wrong_seeds_is_named_and_the_others_suffice(
    five: Committee, scenes: Callable[[Committee], Scene], what: str
) -> None:
    scene = scenes(five)
    repair = Rebuild(scene.committee, "key-1", 2, LOST)
    assert len(shared_indices(repair.plan.quorum, LIAR, LOST)) > 1
    twin = Twin(scene.committee, repair.plan, GIVING, GIFTS[what])
    end = await end_of(scene.ceremonies(twin), repair.envelope)
    accused = [each.custodian for each in scene.committee.open(LOST).keystore.accusations()]
    assert (LIAR in end.note, accused) == ((False, []) if what == "silence" else (True, [LIAR]))
    assert derived(scene.committee, 2)


def raising(error: KeyquorumError) -> Lie:
    def lie(twin: Twin, answer: object) -> object:
        raise error

    return lie


def _huge(twin: Twin, answer: object) -> object:
    blob = bytes(3 << 20)
    return twin.gives(Gift(twin.plan.digest, LIAR, LOST, hashlib.sha256(blob).hexdigest()), blob)


def _padded(twin: Twin, answer: pb.GiveResponse) -> object:
    return pb.GiveResponse(statement=answer.statement + b" " * MAX_ENVELOPE, sealed=answer.sealed)


OBSTACLES: dict[str, tuple[CeremonyStep, Lie]] = {
    "refuses the plan": (CeremonyStep.PROPOSE, raising(RefusedError(Reason.POLICY, "no"))),
    "refuses to give": (CeremonyStep.GIVE, raising(RefusedError(Reason.POLICY, "no"))),
    "waits for its admin to give": (CeremonyStep.GIVE, raising(StateError(Reason.APPROVAL, "soon"))),
    "signs nothing": (CeremonyStep.GIVE, lambda *_: pb.GiveResponse()),
    "names another blob": (
        CeremonyStep.GIVE,
        lambda _, answer: pb.GiveResponse(statement=answer.statement, sealed=b"x"),
    ),
    "pads its statement": (CeremonyStep.GIVE, _padded),
    "fills the message": (CeremonyStep.GIVE, _huge),
}


async def rebuilt_despite(scene: Scene, kind: CeremonyKind, step: CeremonyStep, lie: Lie) -> str:
    """Returns the note for the operator."""
    ordered = STAGES[kind].order(scene.committee)
    twin = Twin(scene.committee, ordered.plan, Phase(kind, step), lie)
    end = await asyncio.wait_for(end_of(scene.ceremonies(twin), ordered.envelope), 20)
    assert derived(scene.committee, ordered.plan.epoch)
    return end.note


@pytest.fixture(scope="module")
def replaced(five: Committee, tmp_path_factory: pytest.TempPathFactory) -> Committee:
    custodians = tuple((each.id, each.jurisdiction) for each in five.roster.custodians)
    built = found_committee(tmp_path_factory.mktemp("replaced"), custodians, {"at_least": 3})
    STAGES[CeremonyKind.REPLACE].prepare(built)
    commit_roster(built)
    built.close()
    return built


@pytest.mark.sampled(5)
@pytest.mark.parametrize("kind", sorted(REBUILDING))
@pytest.mark.parametrize("what", list(OBSTACLES))
async def test_one_co_holder_stops_no_rebuild(five, replaced, scenes, what, kind) -> None:
    scene = scenes(five if kind is CeremonyKind.REPAIR else replaced)
    assert LIAR in await rebuilt_despite(scene, kind, *OBSTACLES[what])
    assert not scene.committee.open(LOST).keystore.accusations()


@pytest.mark.parametrize("error", [StateError, RefusedError], ids=["waits", "rejects"])
async def test_one_co_holders_admin_stops_no_repair(five, scenes, error) -> None:
    lie = raising(error(Reason.APPROVAL, "my admin"))
    assert LIAR in await rebuilt_despite(scenes(five), CeremonyKind.REPAIR, CeremonyStep.PROPOSE, lie)


async def test_a_repair_waits_for_an_admin_if_the_other_gifts_are_wrong(five, scenes, monkeypatch) -> None:
    scene = scenes(five)
    monkeypatch.setattr(scene.committee.open(VICTIM).ceremonies.approvals, "automatic", lambda _: False)
    note = await rebuilt_despite(scene, CeremonyKind.REPAIR, CeremonyStep.GIVE, _of_another_epoch)
    assert (LIAR in note, VICTIM in note) == (True, False)


@pytest.mark.quick
async def test_an_admin_that_a_repair_did_not_need_is_no_longer_asked(five, scenes, monkeypatch) -> None:
    scene = scenes(five)
    approvals = scene.committee.open(VICTIM).ceremonies.approvals
    monkeypatch.setattr(approvals, "automatic", lambda _: False)
    monkeypatch.setattr(approvals, "decide", lambda *_, **__: None)
    assert VICTIM in await rebuilt_despite(scene, CeremonyKind.REPAIR, CeremonyStep.GIVE, lambda _, answer: answer)
    assert not approvals.pending()


@pytest.mark.quick
async def test_an_admins_rejection_stops_a_replacement(replaced, scenes) -> None:
    """That admin may be the only one who has compared the new fingerprint."""
    scene = scenes(replaced)
    with pytest.raises(RefusedError, match="rejected"):
        await rebuilt_despite(
            scene, CeremonyKind.REPLACE, CeremonyStep.PROPOSE, raising(RefusedError(Reason.APPROVAL, "rejected"))
        )
    assert not scene.committee.open(LOST).keystore.epochs()


@pytest.mark.parametrize("needed", [LOST, VICTIM])
async def test_a_repair_that_needs_one_admin_does_not_wait_for_a_liars_too(five, scenes, monkeypatch, needed) -> None:
    scene = scenes(five)
    monkeypatch.setattr(scene.committee.open(needed).ceremonies.approvals, "automatic", lambda _: False)
    note = await rebuilt_despite(
        scene, CeremonyKind.REPAIR, CeremonyStep.PROPOSE, raising(StateError(Reason.APPROVAL, "my admin"))
    )
    assert (LIAR in note, needed in note) == (True, False)


async def test_a_liar_that_approves_first_does_not_end_the_wait_for_an_honest_admin(five, scenes, monkeypatch) -> None:
    scene = scenes(five)
    for name in (LIAR, VICTIM):
        monkeypatch.setattr(scene.committee.open(name).ceremonies.approvals, "automatic", lambda _: False)
    with monkeypatch.context() as honest_admin_is_away:
        honest_admin_is_away.setattr(scene.committee.open(VICTIM).ceremonies.approvals, "decide", lambda *_, **__: None)

        def lie(twin: Twin, answer: object) -> object:
            honest_admin_is_away.undo()
            return _of_another_epoch(twin, answer)

        note = await rebuilt_despite(scene, CeremonyKind.REPAIR, CeremonyStep.GIVE, lie)
    assert (LIAR in note, VICTIM in note) == (True, False)


@pytest.mark.quick
async def test_a_repair_ends_when_the_time_for_approvals_is_over(five, scenes, monkeypatch) -> None:
    scene = scenes(five)
    monkeypatch.setattr("keyquorum_coordinator.admin.ceremonies.driver.APPROVAL_PATIENCE", -3600)
    approvals = scene.committee.open(LOST).ceremonies.approvals
    monkeypatch.setattr(approvals, "automatic", lambda _: False)
    monkeypatch.setattr(approvals, "decide", lambda *_, **__: None)
    with pytest.raises(StateError, match=f"{LOST}: APPROVAL"):
        await rebuilt_despite(scene, CeremonyKind.REPAIR, CeremonyStep.GIVE, lambda _, answer: answer)
