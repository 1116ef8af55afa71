"""Tests what a renewal card may change in a roster, and how operators sign the change in turn."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from keyquorum.admin.revocations.lists import HeldRevocations, successor
from keyquorum.admin.rosters.editing import change_roster
from keyquorum.admin.rosters.rekeying import (
    missing_signatures,
    new_since,
    next_roster,
    open_change,
    remaining,
    signers_of,
)
from keyquorum_core.changes.agreement import ChangeOutcome, Confirmation
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.enrolment import EnrolmentCard, make_card
from keyquorum_core.operators.roster import peek_roster
from keyquorum_core.operators.roster_entries import Operator, RosterCustodian
from keyquorum_core.operators.succession import open_successor
from keyquorum_core.revocations import Revocation
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import refused
from tests.support.custodian import Committee
from tests.support.renewing import prepared

ME = "no-1"
NOW = 1_800_000_000
YEAR = 365 * 86400


@pytest.fixture(scope="module")
def committee(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Committee]:
    made = found_committee(tmp_path_factory.mktemp("renewing"), clock=lambda: NOW)
    made.open_all()
    yield made
    made.close()


@pytest.fixture(scope="module")
def card(committee: Committee) -> bytes:
    return prepared(committee, ME).envelope


def signed(entry: RosterCustodian, identity: Identity) -> bytes:
    return make_card(EnrolmentCard("demo", entry, NOW), identity)


def test_only_new_keys_of_every_kind_for_a_known_custodian_are_a_renewal(committee: Committee, card: bytes) -> None:
    roster, node = committee.roster, committee.nodes[ME]
    before, change = roster.custodian(ME), open_change(card, roster)
    assert (change.before, change.is_done) == (before, False)
    after, new = change.after, node.keystore.identity("next-")
    refused(Reason.UNKNOWN_CUSTODIAN, open_change, card, dataclasses.replace(roster, custodians=roster.custodians[:2]))
    moved = refused(Reason.ROSTER, open_change, signed(dataclasses.replace(after, jurisdiction="SE"), new), roster)
    assert (moved.expected, moved.actual) == ("NO", "SE")
    for name in ("hpke", "tls_certificate", "witness_key"):
        kept = dataclasses.replace(after, **{name: getattr(before, name)})
        assert "contains old keys" in refused(Reason.ROSTER, open_change, signed(kept, new), roster).message
    old = node.keystore.identity()
    kept_identity = dataclasses.replace(after, identity=old.public)
    assert "identity" in str(refused(Reason.ROSTER, open_change, signed(kept_identity, old), roster).actual)


def test_each_operator_signs_the_same_roster_which_then_counts(committee: Committee, card: bytes) -> None:
    olga, per = committee.operator.identity, Identity.generate()
    operators = (Operator("olga", olga.public), Operator("per", per.public))
    current = dataclasses.replace(committee.roster, operators=operators, operator_threshold=2)
    first = next_roster(current, card, None, [olga], NOW)
    assert (missing_signatures(first), signers_of(first.envelope, first.roster)) == (1, ("olga",))
    refused(Reason.SIGNATURE_MISSING, open_successor, first.envelope, current)
    assert next_roster(current, card, first.envelope, [olga], NOW + 9).envelope == first.envelope
    both = next_roster(current, card, first.envelope, [per], NOW + 9)
    assert missing_signatures(both) == 0
    assert open_successor(both.envelope, current).custodian(ME) == open_change(card, current).after


@pytest.mark.slow
def test_nothing_else_slips_into_the_roster_that_another_operator_made(committee: Committee, card: bytes) -> None:
    olga, current = committee.operator.identity, committee.roster
    stranger = Identity.generate()

    def made(**changes: object) -> bytes:
        members = {"issued_at": NOW, "expires_at": NOW + YEAR, "cards": [card], "signers": [olga], **changes}
        return change_roster(current, **members).envelope  # type: ignore[arg-type]

    assert next_roster(current, card, made(), [olga], NOW).roster.expires_at == NOW + YEAR
    other = prepared(committee, "ch-1").envelope
    for envelope in (
        made(cards=[card, other]),
        made(cards=[]),
        made(drop=["is-1"]),
        made(rule={"at_least": 3}),
        made(operators={"olga": olga.public, "mallory": stranger.public}),
    ):
        error = refused(Reason.ROSTER, next_roster, current, card, envelope, [olga], NOW)
        assert "contains other changes" in error.message
    # The command does not show the dates. With these, the cluster would stop, or the roster would never end.
    for envelope in (made(expires_at=NOW + 9), made(issued_at=NOW + YEAR // 2), made(expires_at=NOW + 100 * YEAR)):
        assert "dates" in refused(Reason.ROSTER, next_roster, current, card, envelope, [olga], NOW).message
    later = peek_roster(made())
    refused(Reason.ROSTER, next_roster, later, card, made(), [olga], NOW)


@pytest.mark.parametrize("outcome", [ChangeOutcome.UNKNOWN, ChangeOutcome.DECIDED, ChangeOutcome.IN_FORCE])
def test_the_old_roster_is_a_task_until_its_revocation_is_decided(
    committee: Committee, card: bytes, outcome: ChangeOutcome
) -> None:
    """The coordinator could keep the signed list from the ledger, report a failure, and show it as the newest."""
    old, signers = committee.roster, [committee.operator.identity]
    entry = Revocation("roster", old.digest, "old keys", NOW)
    document, _ = successor(None, old.cluster, entry, lift=False, now=NOW, expires_at=NOW + YEAR, signers=signers)
    client = Mock(profile=Mock(roster=next_roster(old, card, None, signers, NOW).roster, earlier={old.digest: old}))
    client.keys.return_value = ()
    client.revocations.return_value = HeldRevocations(document, (), confirmation=Confirmation(outcome, {}))
    assert [old.digest in each.command for each in remaining(client, ME, NOW)] == [True] * (
        outcome is ChangeOutcome.UNKNOWN
    )


def test_keys_are_new_only_if_the_custodian_had_others(committee: Committee, card: bytes) -> None:
    first, signers = committee.roster, [committee.operator.identity]
    second = next_roster(first, card, None, signers, NOW).roster
    third = change_roster(second, issued_at=NOW + 9, expires_at=NOW + YEAR, signers=signers).roster
    profile = Mock(roster=third, earlier={each.digest: each for each in (first, second)})
    assert new_since(profile, ME) == second
    refused(Reason.ROSTER, new_since, profile, "ch-1")
    assert new_since(Mock(roster=third, earlier={}), "ch-1") == third, "this operator has joined later"
