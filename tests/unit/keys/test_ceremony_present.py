"""Tests that each ceremony step is checked against the current date, roster, approval and epochs.

A repeated request gets the stored answer, but only under the same roster as the first time.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import APPROVAL_PATIENCE, PLAN_LIFETIME, CeremonyKind
from keyquorum_core.errors import Reason
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, found_committee
from tests.support.ceremonies import Make, Rebuild, certificate_of, derived, leave_behind, refused
from tests.support.custodian import Committee, save_keys

ME = "ch-1"
STEPS = ("propose", "share", "deliver", "confirm")
POLICY = KeyPolicy(rotate_after_seconds=3600, retain_seconds=30 * 86400)


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    built = found_committee(tmp_path_factory.mktemp("present"), clock=Clock())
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


def next_step(make: Make, after: str) -> Callable[[str], object]:
    """Run all custodians through the step ``after``. Return the function for the next step at one custodian."""
    getattr(make, after)()
    return {"propose": make.share_one, "share": make.deliver_one, "deliver": make.confirm_one}[after]


@pytest.mark.parametrize("after", STEPS[:3])
def test_an_old_plan_goes_no_further(committee: Committee, clock: Clock, after: str) -> None:
    make = Make.rotate(committee, "key-1")
    step = next_step(make, after)
    clock.now += PLAN_LIFETIME
    committee.commit()
    step(ME)
    clock.now += 1
    refused(Reason.STALE, step, "no-1")
    assert getattr(make, f"{after}_one")(ME)  # what was answered before is only repeated


@pytest.mark.parametrize("after", STEPS[:3])
def test_a_plan_by_policy_needs_to_be_recent_only_when_it_is_proposed(
    committee: Committee, clock: Clock, after: str
) -> None:
    clock.now += POLICY.rotate_after_seconds
    make = Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY)
    step = next_step(make, after)
    clock.now += 3600
    step(ME)


@pytest.mark.parametrize("after", STEPS)
def test_another_roster_ends_what_was_begun_and_repeats_no_answer(committee: Committee, after: str) -> None:
    make = Make.rotate(committee, "key-1")
    getattr(make, after)()
    change_roster(committee)
    for step in STEPS[: STEPS.index(after) + 2]:
        error = refused(Reason.CEREMONY, getattr(make, f"{step}_one"), ME)
        assert "another roster" in error.message
    make.cancel()
    assert derived(committee, 1)


@pytest.mark.slow
def test_a_whole_certificate_counts_under_the_next_roster_too(committee: Committee) -> None:
    make = Make.rotate(committee, "key-1").confirm()
    committee.ledger.enter(make.certificate)  # no custodian reads it before its restart
    change_roster(committee)
    assert derived(committee, 2)


@pytest.mark.parametrize("after", STEPS[:3])
def test_a_step_waits_for_an_approval_that_was_not_needed_before(committee: Committee, after: str) -> None:
    """The custodian's admin turns ``auto_approve`` off while a rotation runs, and can still decide about it."""
    make = Make.rotate(committee, "key-1")
    step = next_step(make, after)
    file = committee.directory(ME) / "custodian.toml"
    committee.nodes.pop(ME).close()
    file.write_text(re.sub(r"auto_approve = .*", "auto_approve = []", file.read_text()))
    refused(Reason.APPROVAL, step, ME)
    approvals = committee.open(ME).ceremonies.approvals
    (row,) = approvals.pending()
    assert (row.request_id, row.kind, row.asked_by) == (make.id, "rotate", "operators olga")
    refused(Reason.APPROVAL, step, ME)
    approvals.decide(row.request_id, row.subject, approve=True)
    make.activate()
    assert derived(committee, 2)


@pytest.mark.slow
def test_a_rotation_does_not_outlive_the_epoch_that_it_goes_by(committee: Committee) -> None:
    """Two rotations of one epoch under different numbers: the second may not be confirmed once the first is active."""
    first, second = Make.rotate(committee, "key-1"), Make.rotate(committee, "key-1", epoch=3)
    second.deliver()
    first.activate()
    for name in committee.ids:
        refused(Reason.CEREMONY, second.confirm_one, name)
    second.cancel()
    assert derived(committee, 2)


@pytest.mark.slow
def test_repairs_end_with_their_date(committee: Committee, clock: Clock) -> None:
    leave_behind(committee, ME)
    repair = Rebuild(committee, "key-1", 2, ME).give()
    clock.now += PLAN_LIFETIME + 1
    refused(Reason.STALE, repair.restore_one)
    committee.commit()
    again = Rebuild(committee, "key-1", 2, ME).propose()
    clock.now += APPROVAL_PATIENCE
    committee.commit()
    again.propose_one(ME)  # the request is signed with the current time
    again.give()
    again.restore_one()
    assert derived(committee, 2)


# -- weaker policies ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [CeremonyKind.ROTATE, CeremonyKind.GENERATE])
def test_to_protect_a_key_less_takes_as_many_operators_as_a_new_roster(
    committee: Committee, kind: CeremonyKind
) -> None:
    committee.further_operators.append(save_keys(committee.folder, "otto", "operator"))
    change_roster(committee, operator_threshold=2)
    others = committee.further_operators.copy()
    _, before = certificate_of(committee, "key-1", 1)
    weaker = dataclasses.replace(POLICY, lease_seconds=7200, retain_seconds=60)
    stronger = dataclasses.replace(POLICY, lease_seconds=1800, retain_seconds=90 * 86400)

    def order(policy: KeyPolicy) -> Make:
        return Make(committee, committee.plan("key-1", 2, kind=kind, certificate=before.digest, policy=policy))

    committee.further_operators.clear()
    error = refused(Reason.SIGNATURE_MISSING, order(weaker).propose_one, ME)
    assert error.actual == "1 operators; changed: lease_seconds, retain_seconds"
    one = order(stronger)
    if kind is CeremonyKind.ROTATE:
        one.propose_one(ME)
        one.cancel()
    else:
        refused(Reason.APPROVAL, one.propose_one, ME)
        committee.nodes[ME].ceremonies.cancel(one.id)
    committee.further_operators[:] = others
    if kind is CeremonyKind.ROTATE:
        order(weaker).activate()
        assert committee.nodes[ME].epochs.active("key-1", 2).policy == weaker
    else:
        refused(Reason.APPROVAL, order(weaker).propose_one, ME)
