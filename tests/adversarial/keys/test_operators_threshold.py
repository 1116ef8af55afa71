"""Promise: fewer operators than the threshold cannot shorten a key's life, nor weaken what protects it."""

from __future__ import annotations

import dataclasses
from contextlib import closing

import pytest

from keyquorum_core.ceremony.key_policy import STRICTER, KeyPolicy
from keyquorum_core.ceremony.plan import PLAN_TYPE, CeremonyPlan
from keyquorum_core.ceremony.single_operator_changes import GUARDED, HARMLESS
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity, sign, sign_many
from keyquorum_core.errors import Reason
from tests.support.bed.committee import change_roster, copy_of_committee
from tests.support.ceremonies import Destroy, Make, approve, refused
from tests.support.scenes.promises import open_committee

pytestmark = pytest.mark.slow


def with_two_operators(folder):
    with open_committee(folder) as (committee, _):
        committee.further_operators = [LoadedKeys("per", "operator", Identity.generate(), RecipientKey.generate())]
        change_roster(committee, operator_threshold=2)
    return committee


@pytest.fixture
def committee(tmp_path):
    """A committee with two operators, olga and per. Both must sign a roster."""
    with closing(copy_of_committee(with_two_operators, tmp_path)) as committee:
        yield committee


def by_olga_alone(committee, make):
    make.envelope = sign(committee.operator.identity, PLAN_TYPE, make.plan.to_payload())
    return make


def test_one_of_two_operators_destroys_nothing(committee):
    plan = by_olga_alone(committee, Destroy(committee, "key-1", 1))
    refused(Reason.SIGNATURE_MISSING, plan.propose_one, "ch-1")


def test_weakening_a_policy_takes_both(committee):
    weaker = {"retain_seconds": 0, "absent_at_most": 2, "lease_seconds": 7200, "reattest_seconds": 3600}
    present = KeyPolicy(retain_seconds=30 * 86400)
    for field, value in weaker.items():
        policy = dataclasses.replace(present, **{field: value})
        for kind in (CeremonyKind.ROTATE, CeremonyKind.GENERATE):
            alone = by_olga_alone(committee, Make.rotate(committee, "key-1", policy=policy, kind=kind))
            for name in committee.ids:
                assert f"changed: {field}" in refused(Reason.SIGNATURE_MISSING, alone.propose_one, name).actual
    assert Make.rotate(committee, "key-1", policy=KeyPolicy(**weaker)).activate(), "both operators may"


@pytest.mark.parametrize(
    ("before", "after", "kind"),
    [
        (Suite.MLKEM1024_P384, Suite.MLKEM768_X25519, CeremonyKind.ROTATE),
        (Suite.MLKEM1024_P384, Suite.MLKEM768_X25519, CeremonyKind.GENERATE),
        (Suite.MLKEM768_X25519, Suite.MLKEM1024_P384, CeremonyKind.ROTATE),
    ],
    ids=["lower", "lower in a renewal", "higher, which locks the owners out"],
)
def test_another_suite_takes_both(committee, before, after, kind):
    committee.generate("other", suite=before)
    alone = by_olga_alone(committee, Make.rotate(committee, "other", suite=after, kind=kind))
    for name in committee.ids:
        assert "changed: suite" in refused(Reason.SIGNATURE_MISSING, alone.propose_one, name).actual
    if kind is CeremonyKind.ROTATE:
        assert Make.rotate(committee, "other", suite=after).activate(), "both operators may"


def test_very_short_times_take_both(committee):
    shortest = KeyPolicy(lease_seconds=60, reattest_seconds=30, rotate_after_seconds=3600)
    by_olga_alone(committee, Make.rotate(committee, "key-1", policy=shortest)).activate()
    for name, value in {"lease_seconds": 59, "reattest_seconds": 29, "rotate_after_seconds": 3599}.items():
        policy = dataclasses.replace(shortest, **{name: value})
        alone = by_olga_alone(committee, Make.rotate(committee, "key-1", policy=policy))
        assert f"changed: {name}" in refused(Reason.SIGNATURE_MISSING, alone.propose_one, "ch-1").actual
    Make.rotate(committee, "key-1", policy=policy).activate()
    assert by_olga_alone(committee, Make.rotate(committee, "key-1", policy=policy)).activate(), "one may keep them"


def test_every_member_of_a_plan_is_known_to_be_harmless_or_guarded():
    members = {each.name for each in dataclasses.fields(CeremonyPlan) if each.compare}
    assert members == HARMLESS.keys() | GUARDED
    assert not HARMLESS.keys() & GUARDED
    assert {each.name for each in dataclasses.fields(KeyPolicy)} == STRICTER.keys() | {"canary", "recoverable"}
    assert KeyPolicy().weakened_by(KeyPolicy(canary=True)) == ("canary",)


def test_one_operator_rotates_and_protects_more(committee):
    stronger = KeyPolicy(lease_seconds=600, reattest_seconds=300, rotate_after_seconds=86400, absent_at_most=0)
    make = by_olga_alone(committee, Make.rotate(committee, "key-1", policy=stronger))
    assert make.activate()
    # Undoing a stricter policy requires both operators.
    back = by_olga_alone(committee, Make.rotate(committee, "key-1", policy=KeyPolicy()))
    refused(Reason.SIGNATURE_MISSING, back.propose_one, "ch-1")


def test_a_signature_counts_once(committee):
    policy = KeyPolicy(retain_seconds=0)
    make = Make.rotate(committee, "key-1", policy=policy)
    olga = committee.operator.identity
    make.envelope = sign_many([olga, olga], PLAN_TYPE, make.plan.to_payload())
    assert refused_for(make) in {Reason.SIGNATURE_MISSING, Reason.SIGNATURE_EXTRA, Reason.MALFORMED}


def refused_for(make):
    from keyquorum_core.errors import KeyquorumError

    with pytest.raises(KeyquorumError) as caught:
        make.propose_one("ch-1")
    return caught.value.reason


def test_a_renewed_epoch_still_waits_for_each_custodian_s_operator(committee):
    make = Make.rotate(committee, "key-1", kind=CeremonyKind.GENERATE)
    refused(Reason.APPROVAL, make.propose_one, "ch-1")
    for name in committee.ids:
        approve(committee, name, make.envelope)
    assert make.activate()


@pytest.mark.parametrize("before", [False, True])
def test_no_change_of_recoverable_is_harmless(before):
    assert KeyPolicy(recoverable=before).weakened_by(KeyPolicy(recoverable=not before)) == ("recoverable",)
