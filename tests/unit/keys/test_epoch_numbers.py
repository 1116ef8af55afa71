"""Epoch numbers: a custodian signs one certificate for each, skips few, and never uses one again."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import MAX_SKIPPED, NO_EPOCH, CeremonyPlan, new_ceremony_id, renumbered
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, found_committee
from tests.support.ceremonies import Make, Rebuild, approve, derived, leave_behind, refused
from tests.support.custodian import Committee
from tests.support.policies import ALLOW_ALL
from tests.support.vendor import bulletin

pytestmark = pytest.mark.slow

POLICY = KeyPolicy(retain_seconds=600)
ME = "ch-1"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    built = found_committee(tmp_path_factory.mktemp("numbers"), clock=Clock())
    built.generate(policy=POLICY)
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


def given_up(committee: Committee, plan: CeremonyPlan | None = None) -> Make:
    """A ceremony that all signed a certificate for, and that was cancelled everywhere before it was active."""
    make = Make(committee, plan) if plan else Make.rotate(committee, "key-1")
    make.confirm()
    make.cancel()
    return make


def following(make: Make) -> Make:
    """The same order under the number that a custodian asks for."""
    plan = dataclasses.replace(make.plan, ceremony_id=new_ceremony_id())
    again = renumbered(plan, refused(Reason.EXISTS, Make(make.committee, plan).propose_one, ME))
    assert again is not None
    return Make(make.committee, again)


def sealed_seeds(committee: Committee, make: Make) -> list[bytes]:
    rows = committee.nodes[ME].keystore.select("SELECT sealed FROM seeds WHERE ceremony_id = ?", make.id)
    return [bytes(sealed) for (sealed,) in rows]  # type: ignore[arg-type]


def on_disk(committee: Committee) -> bytes:
    return b"".join(path.read_bytes() for path in committee.directory(ME).glob("keystore*"))


# -- one certificate for each number -----------------------------------------------------------------------------------


def test_the_number_of_a_ceremony_that_was_given_up_late_is_skipped(committee: Committee) -> None:
    make = given_up(committee)
    again = dataclasses.replace(make.plan, ceremony_id=new_ceremony_id())
    for name in committee.ids:
        error = refused(Reason.EXISTS, Make(committee, again).propose_one, name)
        assert (error.details["next_epoch"], error.expected, error.actual) == ("3", "epoch 3 or later", "2")
    later = following(make)
    assert (later.plan.epoch, later.plan.certificate) == (3, make.plan.certificate)
    later.activate()
    assert [row.epoch for row in committee.nodes[ME].keystore.epochs("key-1")] == [1, 3]
    assert derived(committee, 3) != derived(committee, 1)


@pytest.mark.parametrize("step", ["propose", "share", "deliver"])
def test_the_number_of_a_ceremony_that_was_given_up_early_is_free(committee: Committee, step: str) -> None:
    make = Make.rotate(committee, "key-1")
    getattr(make, step)()
    make.cancel()
    Make.rotate(committee, "key-1").activate()
    assert derived(committee, 2)


def test_one_custodian_that_signed_is_enough_to_skip_a_number(committee: Committee) -> None:
    make = Make.rotate(committee, "key-1").deliver()
    make.confirm_one(ME)
    make.cancel()
    again = Make.rotate(committee, "key-1")
    again.propose_one("no-1")
    refused(Reason.EXISTS, again.propose_one, ME)
    again.cancel()
    following(make).activate()
    assert derived(committee, 3)


@pytest.mark.quick
def test_the_keystore_has_room_for_one_certificate_of_each_number(committee: Committee) -> None:
    store = committee.nodes[ME].keystore
    with store.transaction():
        store.sign_epoch("key-1", 7, "a" * 32)
    with pytest.raises(StateError) as caught, store.transaction():
        store.sign_epoch("key-1", 7, "b" * 32)
    assert caught.value.reason is Reason.STATE
    assert store.signed_epoch("key-1") == 7


@pytest.mark.quick
def test_a_rebuilt_epoch_uses_its_number(committee: Committee) -> None:
    """A custodian that lost its keystore's records does not sign for a number that it was given seeds of."""
    store = committee.nodes[ME].keystore
    with store.transaction():
        for table in ("seeds", "epochs", "ceremonies", "ceremony_steps", "signed_epochs"):
            store.change(f"DELETE FROM {table}")  # noqa: S608
    assert store.signed_epoch("key-1") == 0
    Rebuild(committee, "key-1", 1, ME).restore()
    assert store.signed_epoch("key-1") == 1


# -- first epochs ------------------------------------------------------------------------------------------------------


def test_a_first_epoch_takes_a_later_number_after_one_was_given_up(committee: Committee) -> None:
    make = given_up(committee, committee.plan("key-2", policy=POLICY))
    first = following(make)
    assert (first.plan.epoch, first.plan.certificate, first.plan.is_first) == (2, NO_EPOCH, True)
    first.activate()
    assert derived(committee, 2, "key-2")
    Make.rotate(committee, "key-2").activate()
    assert derived(committee, 3, "key-2") != derived(committee, 2, "key-2")


@pytest.mark.quick
def test_a_key_that_exists_gets_no_second_first_epoch(committee: Committee) -> None:
    plan = committee.plan("key-1", 2, certificate=NO_EPOCH)
    error = refused(Reason.EXISTS, Make(committee, plan).propose_one, ME)
    assert error.expected == "a new key id"
    assert renumbered(plan, error) is None


# -- how many may be skipped -------------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize("key_id", ["key-1", "key-2"])
def test_a_plan_skips_at_most_a_thousand_numbers(committee: Committee, key_id: str) -> None:
    newest = 1 if key_id == "key-1" else 0

    def make(epoch: int) -> Make:
        if key_id == "key-1":
            return Make.rotate(committee, key_id, epoch=epoch)
        return Make(committee, committee.plan(key_id, epoch, certificate=NO_EPOCH))

    too_far = make(newest + MAX_SKIPPED + 1)
    for name in committee.ids:
        error = refused(Reason.CEREMONY, too_far.propose_one, name)
        assert error.expected == f"{newest + 1}…{newest + MAX_SKIPPED}"
    make(newest + MAX_SKIPPED).activate()
    assert derived(committee, newest + MAX_SKIPPED, key_id)


def test_a_new_custodian_takes_part_in_a_key_with_a_thousand_epochs(committee: Committee) -> None:
    Make.rotate(committee, "key-1", epoch=MAX_SKIPPED).activate()
    change_roster(committee, add=("jp-1", "JP"), rule={"at_least": 3})
    policy = PolicyBundle.make("custodian", committee.ids, {"a.cedar": ALLOW_ALL}).body()
    committee.nodes["jp-1"].bulletins.accept(
        sign_bulletin(bulletin("policy", policy, 2), [committee.operator.identity])
    )
    too_far = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE, epoch=2 * MAX_SKIPPED + 1)
    refused(Reason.CEREMONY, too_far.propose_one, "jp-1")
    fresh = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE)
    for name in committee.ids:
        approve(committee, name, fresh.envelope)
    fresh.activate()
    assert derived(committee, MAX_SKIPPED + 1)


def test_operators_can_lead_a_custodian_to_a_number_that_is_too_far(committee: Committee) -> None:
    """Liars can make a restored custodian count such a number as used."""
    store = committee.nodes[ME].keystore
    with store.transaction():
        store.take_epoch("key-1", MAX_SKIPPED + 1, "")
    error = refused(Reason.CEREMONY, Make.rotate(committee, "key-1", epoch=MAX_SKIPPED + 2).propose_one, "is-1")
    assert f"--epoch {MAX_SKIPPED + 1}" in error.next_step
    step = Make.rotate(committee, "key-1", epoch=MAX_SKIPPED + 1, present=["is-1", "no-1"]).propose()
    step.cancel()
    Make.rotate(committee, "key-1", epoch=MAX_SKIPPED + 2).activate()


# -- certificates that come late ---------------------------------------------------------------------------------------


def test_a_certificate_that_comes_after_a_newer_epoch_is_void(committee: Committee) -> None:
    make = given_up(committee)
    following(make).activate()
    committee.commit(make.certificate)
    assert refused(Reason.LEDGER_UNWITNESSED, make.activate_one, ME).actual == "not a valid change here"
    assert [row.epoch for row in committee.nodes[ME].keystore.epochs("key-1")] == [1, 3]


@pytest.mark.quick
def test_seeds_of_a_ceremony_that_was_given_up_late_are_kept_for_the_retention_time(
    committee: Committee, clock: Clock
) -> None:
    make = given_up(committee)
    sealed = sealed_seeds(committee, make)
    assert len(sealed) == 2
    clock.now += POLICY.retain_seconds
    following(make).activate()
    assert sealed_seeds(committee, make) == sealed
    clock.now += 1
    Make.rotate(committee, "key-1").activate()
    assert sealed_seeds(committee, make) == []
    files = on_disk(committee)
    assert not any(each in files for each in sealed)


@pytest.mark.quick
def test_a_committed_certificate_whose_seeds_are_gone_calls_for_a_repair(committee: Committee) -> None:
    error = refused(Reason.KEY_STATE, leave_behind(committee, ME).activate_one, ME)
    assert error.details["stale"] == ME
    assert "key repair" in error.next_step


# -- the number that a refusal names -----------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize(
    ("reason", "details"),
    [
        (Reason.EXISTS, {}),
        (Reason.EXISTS, {"next_epoch": "1"}),
        (Reason.EXISTS, {"next_epoch": "0"}),
        (Reason.EXISTS, {"next_epoch": "-2"}),
        (Reason.EXISTS, {"next_epoch": "\u0663"}),
        (Reason.EXISTS, {"next_epoch": "9" * 16}),
        (Reason.STATE, {"next_epoch": "3"}),
    ],
    ids=str,
)
def test_only_a_later_number_in_a_refusal_leads_to_another_order(
    committee: Committee, reason: Reason, details: dict[str, str]
) -> None:
    assert renumbered(committee.plan("key-2"), RefusedError(reason, "no", details=details)) is None
