"""Tests that a custodian's own Cedar policies have the final say in ceremonies.

They override operators' orders, the approval of its own operator, and a key's schedule. They are evaluated when a
ceremony is proposed, and again before the binding step.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind, CeremonyState
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.policy.bundle import PolicyBundle
from tests.support import policies
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, found_committee
from tests.support.ceremonies import Destroy, Make, Rebuild, certificate_of, derived, leave_behind, refused
from tests.support.custodian import Committee
from tests.support.scenes.transitions import approve

KEY = "key-1"
POLICY = KeyPolicy(rotate_after_seconds=3600, retain_seconds=600)
ME = "ch-1"
Install = Callable[[str], None]


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """Epoch 1 is retired, epoch 2 active."""
    built = found_committee(tmp_path_factory.mktemp("policy"), clock=Clock())
    built.generate(policy=POLICY)
    Make.rotate(built, KEY).activate()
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


@pytest.fixture
def install(committee: Committee) -> Install:
    """Install these policies at ch-1."""

    def accept(text: str) -> None:
        node = committee.open(ME)
        version = next(each.version for name, each, _ in node.bulletins.states() if name == "policy" and each)
        node.bulletins.accept(
            policies.bundle(
                [committee.operator.identity],
                text=text,
                custodians=[ME],
                version=version + 1,
                issued_at=int(committee.clock()) - 10,
                cluster_id=committee.roster.cluster_id,
            )
        )

    return accept


def denied(call: Any, *arguments: Any) -> KeyquorumError:
    return refused(Reason.POLICY, call, *arguments)


def rules(action: str, when: str) -> str:
    return f'@id("own.{action}") permit(principal, action == Action::"{action}", resource) when {{ {when} }};'


@pytest.mark.slow
def test_a_rotation_that_no_policy_permits_is_refused_and_leaves_nothing(
    committee: Committee, install: Install
) -> None:
    install(rules("rotate", 'context.operators.contains("nobody")'))
    make = Make.rotate(committee, KEY)
    error = denied(make.propose_one, ME)
    assert error.details["policy_version"] == "2"
    assert len(error.details["decision_sha256"]) == 64
    assert "context.operators" in error.details["field"]
    assert error.next_step
    store = committee.open(ME).keystore
    assert store.ceremony(make.id) is None
    assert not committee.open(ME).ceremonies.approvals.pending()
    assert [row.state for row in store.epochs(KEY)] == ["retired", "active"]
    install(rules("rotate", f'context.operators.contains("{committee.operator.name}")'))
    make.activate()
    assert committee.open(ME).epochs.active(KEY, 3).state == "active"


def test_what_a_policy_permits_of_the_routine_is_not_put_before_the_operator(
    committee: Committee, install: Install
) -> None:
    """Cedar permits it and the operator approved rotations in advance, so no approval is requested."""
    install(rules("rotate", "resource.age_seconds == 0"))
    Make.rotate(committee, KEY).propose()
    assert not committee.open(ME).ceremonies.approvals.pending()


def test_the_age_is_that_of_the_present_epoch(committee: Committee, install: Install, clock: Clock) -> None:
    install(rules("rotate", 'resource.age_seconds >= 100 && resource.name == "key-1" && resource.epoch == 2'))
    denied(Make.rotate(committee, KEY).propose_one, ME)
    clock.now += 100
    Make.rotate(committee, KEY).propose_one(ME)


def test_a_schedule_is_permitted_as_such_and_by_no_operator(
    committee: Committee, install: Install, clock: Clock
) -> None:
    clock.now += 3600
    install(rules("rotate", "context.operator_count >= 1"))
    scheduled = Make.rotate(committee, KEY, ordered_by=OrderedBy.POLICY)
    denied(scheduled.propose_one, ME)
    install(rules("rotate", "context.scheduled"))
    denied(Make.rotate(committee, KEY).propose_one, ME)  # an operator's order does not count as scheduled
    scheduled.propose_one(ME)


def test_a_new_epoch_for_another_rule_is_a_rotation_too(committee: Committee, install: Install) -> None:
    install(rules("destroy", "true"))
    _, present = certificate_of(committee, KEY, 2)
    anew = Make(
        committee, committee.plan(KEY, 3, kind=CeremonyKind.GENERATE, certificate=present.digest, policy=POLICY)
    )
    denied(anew.propose_one, ME)
    # A key's first epoch replaces no epoch, so it is not a rotation.
    Make(committee, committee.plan("key-2", policy=POLICY)).propose_one(ME)


def test_no_operator_s_approval_makes_up_for_a_policy_that_denies(committee: Committee, install: Install) -> None:
    destroy = Destroy(committee, KEY, 1)
    install(rules("rotate", "true"))
    denied(destroy.propose_one, ME)
    assert not committee.open(ME).ceremonies.approvals.pending()
    install(rules("destroy", "true"))
    destroy.approve()
    install(rules("rotate", "true"))
    error = denied(destroy.propose_one, ME)  # approved meanwhile, and denied all the same
    assert error.expected
    install(rules("destroy", "true"))
    destroy.propose_one(ME)


@pytest.mark.slow
def test_only_a_canary_is_erased_on_schedule_without_a_permit(
    committee: Committee, install: Install, clock: Clock
) -> None:
    committee.generate("drills", policy=KeyPolicy(canary=True))
    Make.rotate(committee, "drills").activate()
    clock.now += POLICY.retain_seconds
    install(rules("destroy", "context.operator_count >= 2"))
    denied(Destroy(committee, KEY, 1, ordered_by=OrderedBy.POLICY).propose_one, ME)
    denied(Destroy(committee, "drills", 1).propose_one, ME)
    Destroy(committee, "drills", 1, ordered_by=OrderedBy.POLICY).propose_one(ME)


@pytest.mark.slow
def test_consents_under_earlier_policies_erase_nothing(committee: Committee) -> None:
    destroy = Destroy(committee, KEY, 1).approve().propose()
    first = (committee.folder / "policy.json").read_bytes()
    body = PolicyBundle.make("custodian", committee.ids, {"a.cedar": rules("rotate", "true")}).body()
    stricter = dataclasses.replace(peek_bulletin(first), version=2, body=body, replaces=name_of(first).digest)
    committee.commit(sign_bulletin(stricter, [committee.operator.identity]), destroy.erasure)
    denied(destroy.erase_one, ME)
    assert committee.open(ME).keystore.ceremony(destroy.id).state is CeremonyState.PROPOSED
    assert derived(committee, 1)


@pytest.mark.slow
def test_a_receipt_is_repeated_under_a_policy_that_forbids_the_erasure(committee: Committee, install: Install) -> None:
    destroy = Destroy(committee, KEY, 1).approve()
    receipts = destroy.erase()
    install(rules("rotate", "true"))
    assert destroy.erase_one(ME) == receipts[ME]


def test_policies_are_asked_again_at_every_step_of_a_making(committee: Committee, install: Install) -> None:
    make = Make.rotate(committee, KEY)
    for before, step, after in (
        (make.propose, make.share_one, make.share),
        (make.share, make.deliver_one, make.deliver),
        (make.deliver, make.confirm_one, make.confirm),
    ):
        before()
        install(rules("destroy", "true"))
        denied(step, ME)
        install(rules("rotate", "true"))
        after()


@pytest.mark.slow
def test_policies_are_asked_again_before_a_certificate_is_signed(committee: Committee, install: Install) -> None:
    make = Make.rotate(committee, KEY).deliver()
    install(rules("destroy", "true"))
    denied(make.confirm_one, ME)
    row = committee.open(ME).keystore.ceremony(make.id)
    assert row is not None
    assert row.state is CeremonyState.DELIVERED
    install(rules("rotate", "true"))
    make.confirm()
    install(rules("destroy", "true"))
    make.activate()  # it is certified: nothing to decide any more
    assert committee.open(ME).epochs.active(KEY, 3).state == "active"


def test_nothing_is_rotated_or_destroyed_without_a_policy_in_date(committee: Committee, clock: Clock) -> None:
    make, destroy = Make.rotate(committee, KEY), Destroy(committee, KEY, 1)
    clock.now += 5 * 86400
    node = committee.open(ME)
    (expires,) = {each.expires_at for name, each, _ in node.bulletins.states() if name == "policy" and each}
    clock.now = max(clock.now, expires + 1)
    for plan in (make, destroy):
        with pytest.raises(KeyquorumError) as caught:
            node.ceremonies._own_policy.check(plan.plan, ["olga"])
        assert caught.value.reason is Reason.EXPIRED


NORDIC = 'principal is Custodian && ["IS", "NO"].contains(principal.jurisdiction)'


@pytest.mark.slow
def test_nobody_takes_another_s_place_whom_a_policy_does_not_enrol(committee: Committee, install: Install) -> None:
    earlier = committee.roster_envelope
    change_roster(committee, replace="no-1")
    replace = Rebuild(committee, KEY, 2, "no-1", kind=CeremonyKind.REPLACE)
    replace.rosters = [earlier]
    install(rules("rotate", "true"))
    error = denied(replace.propose_one, ME)
    assert error.details["policy_version"] == "2"
    assert not committee.open(ME).ceremonies.approvals.pending()
    install(rules("enrol", f'{NORDIC} && resource.name == "{committee.roster.cluster}" && context.operator_count > 1'))
    denied(replace.propose_one, ME)
    install(rules("enrol", f"{NORDIC} && context.operator_count == 1"))
    replace.propose_one(ME)  # its admin has approved the replacement together with the roster
    refused(Reason.APPROVAL, replace.propose_one, "no-1")
    approve(committee.open("no-1"), "replace")
    replace.propose()
    install(rules("rotate", "true"))
    denied(replace.give_one, ME)  # asked again before seeds leave
    row = committee.open(ME).keystore.ceremony(replace.id)
    assert row is not None
    assert row.state is CeremonyState.PROPOSED
    install(rules("enrol", NORDIC))
    given = replace.give_one(ME)
    install(rules("rotate", "true"))
    assert replace.give_one(ME) == given  # already done: a repeat is not decided again


@pytest.mark.parametrize(
    "change", [{"add": ("us-1", "US")}, {"replace": "no-1"}], ids=["one more", "other keys under a known name"]
)
def test_nobody_gets_a_key_by_a_new_epoch_whom_a_policy_does_not_enrol(
    committee: Committee, install: Install, change: dict[str, Any]
) -> None:
    change_roster(committee, **change)
    (name,) = {"us-1", "no-1"} & ({each[0] for each in change.values()} | set(change.values()))
    _, present = certificate_of(committee, KEY, 2)
    members: dict[str, Any] = {"certificate": present.digest, "policy": POLICY, "quorum": committee.quorum}
    anew = Make(committee, committee.plan(KEY, 3, kind=CeremonyKind.GENERATE, **members))
    rotates = rules("rotate", "true")
    for enrols in (rules("enrol", f'principal is Custodian && principal.id != "{name}"'), rules("destroy", "true")):
        install(f"{rotates}\n{enrols}")
        denied(anew.propose_one, ME)
    install(f"{rotates}\n{rules('enrol', f'principal is Custodian && principal.id == {chr(34)}{name}{chr(34)}')}")
    with pytest.raises(KeyquorumError) as caught:
        anew.propose_one(ME)
    assert caught.value.reason is Reason.APPROVAL  # the others are not new, so no policy applied to them


def test_a_committee_that_stays_as_it_is_enrols_nobody(committee: Committee, install: Install) -> None:
    change_roster(committee, rule={"at_least": 3})
    install(rules("rotate", "true"))
    _, present = certificate_of(committee, KEY, 2)
    members: dict[str, Any] = {"certificate": present.digest, "policy": POLICY, "quorum": committee.quorum}
    with pytest.raises(KeyquorumError) as caught:
        Make(committee, committee.plan(KEY, 3, kind=CeremonyKind.GENERATE, **members)).propose_one(ME)
    assert caught.value.reason is Reason.APPROVAL


@pytest.mark.slow
def test_repair_is_asked_of_no_policy(committee: Committee, install: Install) -> None:
    leave_behind(committee, ME)
    install(rules("destroy", "true"))
    Rebuild(committee, KEY, 3, ME).propose()
