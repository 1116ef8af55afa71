"""Tests rotation at custodians.

The next epoch is made from the current one and fresh parts. An absent custodian does not block it. The old epoch still
serves the jobs that began on it. Only operators or the key's policy can order it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.ceremony import make as ceremony
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.plan import PLAN_TYPE, OrderedBy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import peek_payload, sign
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.quorum import Quorum
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Make, Rebuild, certificate_of, derived, refused
from tests.support.custodian import Committee
from tests.support.scenes.transitions import FIVE

HOURLY = KeyPolicy(rotate_after_seconds=3600, retain_seconds=600)
FOUR = ("ch-1", "ch-2", "jp-1", "no-1")
"""All but is-1."""


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    built = found_committee(tmp_path_factory.mktemp("rotation"), clock=Clock())
    built.generate(policy=HOURLY)
    built.close()
    return built


@pytest.fixture(scope="module")
def template_of_five(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """Three of five: any four can make an epoch."""
    built = found_committee(tmp_path_factory.mktemp("five"), FIVE, {"at_least": 3}, clock=Clock())
    built.generate(policy=KeyPolicy(absent_at_most=2))
    built.close()
    return built


@pytest.fixture
def five(template_of_five: Committee, tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    copied = template_of_five.copy(tmp_path, clock)
    copied.open_all()
    yield copied
    copied.close()


@pytest.fixture
def committee(template: Committee, tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    copied = template.copy(tmp_path, clock)
    copied.open_all()
    yield copied
    copied.close()


def test_g5_the_next_epoch_takes_every_seed_of_the_present_one_and_fresh_parts(committee: Committee) -> None:
    store = committee.open("ch-1").keystore
    before = store.seeds(store.epochs("key-1")[0])
    make = Make.rotate(committee, "key-1").share()
    given = {
        name: committee.nodes[name].keystore.parts(committee.nodes[name].keystore.ceremony(make.id))  # type: ignore[arg-type]
        for name in committee.ids
    }
    make.activate()
    after = store.seeds(store.epochs("key-1")[1])
    headers = [ceremony.PartsHeader.parse(peek_payload(each, ceremony.PARTS_TYPE, "header")) for each in make.headers]
    bound = ceremony.headers_digest({header.custodian: header.digest for header in headers})
    for index, old in before.items():
        parts = {name: given[name][index] for name in committee.quorum.holders(index)}
        assert after[index] == ceremony.seed(make.id, index, parts, old, bound)
        assert after[index] != ceremony.seed(make.id, index, parts, bound=bound)
    assert derived(committee, 1) != derived(committee, 2)
    assert committee.open("ch-1").epochs.active("key-1", 2).policy == HOURLY


@pytest.mark.slow
def test_every_earlier_epoch_still_derives_after_rotations_and_restarts(committee: Committee) -> None:
    keys = [derived(committee, 1)]
    for epoch in (2, 3):
        Make.rotate(committee, "key-1").activate()
        keys.append(derived(committee, epoch))
    committee.close()
    committee.open_all()
    assert [derived(committee, epoch) for epoch in (1, 2, 3)] == keys
    states = [row.state for row in committee.nodes["ch-1"].keystore.epochs("key-1")]
    assert states == ["retired", "retired", "active"]


@pytest.mark.slow
def test_a_rotation_runs_without_an_absent_custodian_and_says_so(five: Committee) -> None:
    certificate = Make.rotate(five, "key-1", present=FOUR).activate()
    payload = peek_payload(certificate, ceremony.CERTIFICATE_TYPE, "it")
    assert EpochCertificate.parse(payload).absent == ("is-1",)
    assert b'"absent":["is-1"]' in payload
    assert derived(five, 2, by=FOUR)
    refused(Reason.EPOCH, five.open("is-1").epochs.active, "key-1", 2)
    assert five.open("is-1").epochs.active("key-1", 1).state == "retired"  # it has read the certificate
    five.close()
    assert derived(five, 2, by=FOUR)


@pytest.mark.slow
def test_a_stale_custodian_is_no_part_of_the_next_rotation_until_it_is_repaired(five: Committee) -> None:
    Make.rotate(five, "key-1", present=FOUR).activate()
    make = Make.rotate(five, "key-1")
    error = refused(Reason.KEY_STATE, make.propose_one, "is-1")
    assert error.details["stale"] == "is-1"
    assert "key repair" in error.next_step
    make.cancel()
    Rebuild(five, "key-1", 2, "is-1").restore()
    assert derived(five, 2) == derived(five, 2, by=FOUR)
    Make.rotate(five, "key-1").activate()
    assert derived(five, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("absent", "absent_at_most", "message"),
    [
        (2, 2, "may not make the epoch without the absent"),
        (1, 1, "too few custodians are present to decide"),
        (1, 0, "too many custodians are absent"),
    ],
    ids=["no quorum", "a quorum that cannot decide", "policy"],
)
def test_too_few_cannot_make_an_epoch(
    tmp_path: Path, clock: Clock, absent: int, absent_at_most: int, message: str
) -> None:
    committee = found_committee(tmp_path, clock=clock)
    committee.generate(policy=KeyPolicy(absent_at_most=absent_at_most))
    make = Make.rotate(committee, "key-1", present=committee.ids[absent:]).propose()
    for name in make.present:
        assert message in refused(Reason.CEREMONY, make.share_one, name).message
    assert len(committee.open("no-1").keystore.epochs("key-1")) == 1
    committee.close()


def test_all_have_to_be_there_for_a_first_epoch(committee: Committee) -> None:
    make = Make(committee, committee.plan("key-2"), present=("ch-1", "no-1"))
    make.propose()
    error = refused(Reason.CEREMONY, make.share_one, "ch-1")
    assert error.details["custodians"] == "is-1"


def test_a_custodian_shares_and_delivers_nothing_in_a_ceremony_that_leaves_it_out(five: Committee) -> None:
    make = Make.rotate(five, "key-1").propose()
    everyone = make.present
    make.present = FOUR
    assert "the ceremony key of is-1 is missing" in refused(Reason.CEREMONY, make.share_one, "is-1").message
    make.present = everyone
    make.share()
    make.present = FOUR
    error = refused(Reason.CEREMONY, five.open("is-1").ceremonies.deliver, make.id, make.headers, [])
    assert error.details["custodians"] == "is-1"


def test_custodians_that_were_told_of_different_participants_derive_nothing(five: Committee) -> None:
    """The coordinator tells one custodian that another is absent, and tells the others that all are present."""
    make = Make.rotate(five, "key-1").propose()
    everyone = make.present
    make.present = FOUR
    make.share_one("ch-1")
    make.present = everyone
    make.share()
    for present, told in ((everyone, "ch-1"), (FOUR, "ch-1"), (everyone, "ch-2")):
        make.present = present
        refused(Reason.CEREMONY, make.deliver_one, told)
    make.cancel()
    assert derived(five, 1)
    Make.rotate(five, "key-1").activate()


@pytest.mark.slow
def test_a_cancelled_rotation_leaves_the_old_epoch_as_it_was(committee: Committee) -> None:
    before = derived(committee, 1)
    for step in ("propose", "share", "deliver", "confirm"):
        make = Make.rotate(committee, "key-1")
        getattr(make, step)()
        make.cancel()
        assert derived(committee, 1) == before
        assert committee.open("ch-1").epochs.active("key-1", 1).state == "active"
    Make.rotate(committee, "key-1", epoch=3).activate()  # certificates for epoch 2 were signed


@pytest.mark.slow
def test_an_epoch_is_retired_since_the_next_certificate_was_read_here(committee: Committee, clock: Clock) -> None:
    """Each custodian's own clock counts, and not the date of the plan."""
    make = Make.rotate(committee, "key-1").confirm()
    committee.ledger.enter(make.certificate)
    dates = {}
    for name in committee.ids:
        clock.now += 4000
        committee.ledger.bring(committee.open(name).witness)
        dates[name] = clock.now
    for _ in range(2):
        for name in committee.ids:
            held = committee.open(name).epochs.active("key-1", 1)
            assert (held.state, held.retired_at) == ("retired", dates[name])
            assert committee.open(name).epochs.active("key-1", 2).retired_at is None
        committee.close()


def test_the_policy_rotates_when_the_epoch_is_old_enough_and_never_before(committee: Committee, clock: Clock) -> None:
    def attempt(**changes: Any) -> Make:
        return Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY, **changes)

    clock.now += HOURLY.rotate_after_seconds - 1
    error = refused(Reason.STATE, attempt().propose_one, "ch-1")
    assert isinstance(error, StateError)
    clock.now += 1
    refused(Reason.STALE, attempt(created_at=clock.now - 301).propose_one, "ch-1")
    refused(Reason.STALE, attempt(created_at=clock.now + 301).propose_one, "ch-1")
    changed = dataclasses.replace(HOURLY, rotate_after_seconds=60)
    refused(Reason.CEREMONY, attempt(policy=changed).propose_one, "ch-1")
    attempt().activate()
    refused(Reason.STATE, attempt().propose_one, "ch-1")  # a coordinator cannot rotate as often as it likes
    clock.now += HOURLY.rotate_after_seconds
    attempt().activate()
    assert derived(committee, 3)


def test_without_a_schedule_only_operators_rotate(tmp_path: Path, clock: Clock) -> None:
    committee = found_committee(tmp_path, clock=clock)
    committee.generate()
    clock.now = committee.roster.expires_at - 1
    make = Make.rotate(committee, "key-1", ordered_by=OrderedBy.POLICY)
    refused(Reason.STATE, make.propose_one, "ch-1")
    signed = sign(committee.operator.identity, PLAN_TYPE, make.plan.to_payload())
    refused(Reason.SIGNATURE_EXTRA, committee.open("ch-1").ceremonies.propose, signed)
    committee.close()


def test_an_operator_may_change_the_policy_with_a_rotation(committee: Committee) -> None:
    policy = KeyPolicy(lease_seconds=30, reattest_seconds=10)
    Make.rotate(committee, "key-1", policy=policy).activate()
    assert committee.open("no-1").epochs.active("key-1", 2).policy == policy


@pytest.mark.parametrize("what", ["certificate", "epoch", "quorum", "stale plan"])
def test_a_rotation_of_something_else_is_refused(committee: Committee, clock: Clock, what: str) -> None:
    _, before = certificate_of(committee, "key-1", 1)
    other = Quorum({"at_least": 3}, before.plan.quorum.committee)
    changes: dict[str, dict[str, Any]] = {
        "certificate": {"certificate": "0" * 64},
        "epoch": {"epoch": 1002},
        "quorum": {"quorum": other},
        "stale plan": {"created_at": clock.now - 9 * 86400},
    }
    plan = dataclasses.replace(Make.rotate(committee, "key-1").plan, **changes[what])
    reason = {"certificate": Reason.KEY_STATE, "stale plan": Reason.STALE}.get(what, Reason.CEREMONY)
    for name in committee.ids:
        refused(reason, Make(committee, plan).propose_one, name)


@pytest.mark.slow
def test_a_new_key_version_follows_the_old_one_and_takes_nothing_from_it(committee: Committee) -> None:
    """A change of committee or rule leads to a fresh epoch under the same key id, which waits for operators."""
    _, before = certificate_of(committee, "key-1", 1)
    plan = committee.plan("key-1", 2, certificate=before.digest, policy=HOURLY)
    assert plan.kind is CeremonyKind.GENERATE
    make = Make(committee, plan)
    for name in committee.ids:
        error = refused(Reason.APPROVAL, make.propose_one, name)
        approvals = committee.open(name).ceremonies.approvals
        (row,) = approvals.pending()
        assert row.kind == "renew"
        assert any(line.startswith("- key key-1 epoch 1") for line in row.difference)
        assert error.details["request"] == row.request_id
        approvals.decide(row.request_id, row.subject, approve=True)
    make.activate()
    assert derived(committee, 1) != derived(committee, 2)
    assert committee.open("ch-1").epochs.active("key-1", 1).state == "retired"
    refused(Reason.EXISTS, Make(committee, committee.plan("key-1", 2, certificate=before.digest)).propose_one, "ch-1")


@pytest.mark.slow
@pytest.mark.parametrize("absent", [name for name, _ in FIVE])
def test_of_five_any_one_may_be_absent_and_no_two(five: Committee, absent: str) -> None:
    rest = [name for name in five.ids if name != absent]
    make = Make.rotate(five, "key-1", present=rest).propose()
    make.present = tuple(rest[1:])  # the key's policy allows two
    assert "too few custodians are present to decide" in refused(Reason.CEREMONY, make.share_one, rest[1]).message
    make.present = tuple(rest)
    make.activate()
    whole = derived(five, 2, by=make.present)
    Rebuild(five, "key-1", 2, absent).restore()
    assert derived(five, 2) == whole
    assert derived(five, 2, by=(absent, *rest[:2])) == whole
