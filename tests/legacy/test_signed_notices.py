"""Without a minimum cluster version, owners send signed notices and revocations to each custodian."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from keyquorum_core.legacy.grant_revocation import GrantRevocation

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job import data_notice as notices
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER, DataNotice
from keyquorum_core.migration.signed_notices import sign_notice
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.revocations import REVOCATIONS, Revocations
from keyquorum_custodian.migration import revoked_grants
from keyquorum_custodian.trust.data_notices import RegisteredOwner, dependents
from tests.support.bed.clock import START, Clock
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.custodian import Committee, build_committee
from tests.support.scenes.changes import let_ledger_decide

POLICY = KeyPolicy(retain_seconds=600)
FILES = tuple(f"{n:064x}" for n in range(1, 4))
NOTICE = DataNotice("demo", "key-1", 1, "alice", 1000 * START, REGISTER, FILES[:1])


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """Epoch 1 is retired, epoch 2 active."""
    built = build_committee(tmp_path_factory.mktemp("notices"), clock=Clock())
    built.generate(policy=POLICY)
    Make.rotate(built, "key-1").activate()
    built.close()
    return built


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def committee(template: Committee, tmp_path: Path, clock: Clock) -> Iterator[Committee]:
    copied = template.copy(tmp_path, clock)
    yield copied
    copied.close()


def notice(committee: Committee, change: str, files: Any = (), **members: Any) -> DataNotice:
    values = {
        "cluster": committee.cluster,
        "key_id": "key-1",
        "epoch": 1,
        "owner": "alice",
        "number": int(committee.clock()) * 1000,
        "change": change,
        "files": tuple(files),
    }
    return DataNotice(**(values | members))


def give(committee: Committee, made: DataNotice, *names: str, signer: Identity | None = None) -> dict[str, bytes]:
    envelope = notices.sign_notice(made, signer or committee.owner.identity)
    return {name: committee.open(name).data_notices.keep(envelope) for name in names or committee.ids}


def found(committee: Committee, name: str = "ch-1") -> tuple[RegisteredOwner, ...]:
    return dependents(committee.open(name).keystore)


@pytest.mark.slow
def test_one_custodian_with_a_notice_stops_the_policy_but_not_the_operators(committee: Committee, clock: Clock) -> None:
    """The coordinator withholds the notice from two of three custodians."""
    give(committee, notice(committee, REGISTER, FILES[:2]), "no-1")
    clock.now += POLICY.retain_seconds
    by_policy = Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY)
    by_policy.propose_one("ch-1")
    error = refused(Reason.STATE, by_policy.propose_one, "no-1")
    assert "2 files of alice" in str(error.actual)
    assert "key destroy" in error.next_step
    for name in committee.ids:
        committee.open(name).ceremonies.cancel(by_policy.id)
    by_hand = Destroy(committee, "key-1", 1)
    refused(Reason.APPROVAL, by_hand.propose_one, "no-1")
    (row,) = committee.open("no-1").ceremonies.approvals.pending()
    assert "! still registered: 2 files of alice" in row.difference
    by_hand.approve().erase()
    assert found(committee, "no-1") == ()


def test_a_postponement_ends_on_its_date_or_when_it_is_withdrawn(committee: Committee, clock: Clock) -> None:
    until = clock.now + 2000
    give(committee, notice(committee, POSTPONE, until=until))
    assert found(committee) == (RegisteredOwner("key-1", 1, "alice", 0, until),)
    clock.now += 1999
    refused(Reason.STATE, Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    clock.now += 1
    Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one("ch-1")
    refused(Reason.KEY_STATE, give, committee, notice(committee, REGISTER, FILES), "ch-1")  # it agreed to erase it
    give(committee, notice(committee, POSTPONE), "is-1")
    assert found(committee, "is-1") == ()


@pytest.mark.slow
def test_notices_give_the_same_result_in_any_order(committee: Committee) -> None:
    now = int(committee.clock()) * 1000
    sent = [
        notice(committee, REGISTER, FILES, number=now),
        notice(committee, DEREGISTER, FILES[:1], number=now + 1),
        notice(committee, DEREGISTER, number=now + 2),
        notice(committee, REGISTER, FILES[1:], number=now + 3),
        notice(committee, DEREGISTER, FILES[2:], number=now + 4),
    ]
    for each in sent:
        give(committee, each, "ch-1")
    for each in reversed(sent + sent):
        give(committee, each, "is-1")
    for number in (2, 0, 4, 3, 1, 0):
        give(committee, sent[number], "no-1")
    for name in committee.ids:
        assert found(committee, name) == (RegisteredOwner("key-1", 1, "alice", 1, 0),)


def test_only_the_owner_can_end_it_and_only_for_known_epochs(committee: Committee, clock: Clock) -> None:
    give(committee, notice(committee, REGISTER, FILES), "ch-1")
    later = int(clock()) * 1000 + 1
    cases = [
        (notice(committee, DEREGISTER, number=later), Identity.generate(), Reason.SIGNATURE),
        (notice(committee, DEREGISTER, number=later, owner="mallory"), None, Reason.UNKNOWN_OWNER),
        (notice(committee, DEREGISTER, number=later, cluster="other"), None, Reason.UNKNOWN_KEY),
        (notice(committee, REGISTER, FILES, key_id="key-2"), None, Reason.UNKNOWN_KEY),
        (notice(committee, REGISTER, FILES, epoch=5000), None, Reason.UNKNOWN_KEY),
        (notice(committee, DEREGISTER, number=later + 301_000), None, Reason.NOT_YET_VALID),
    ]
    for made, signer, reason in cases:
        with pytest.raises(KeyquorumError) as caught:
            give(committee, made, "ch-1", signer=signer)
        assert caught.value.reason is reason
    assert found(committee) == (RegisteredOwner("key-1", 1, "alice", 3, 0),)
    assert dependents(committee.open("ch-1").keystore, "key-1", 2) == ()


def test_a_client_counts_only_receipts_that_custodians_signed(committee: Committee) -> None:
    made = notice(committee, REGISTER, FILES)
    receipts = give(committee, made)
    identities = {each.id: each.identity for each in committee.roster.custodians}
    assert notices.open_receipts(made, receipts, identities) == committee.ids
    other = dataclasses.replace(made, number=made.number + 1)
    assert notices.open_receipts(other, receipts, identities) == ()
    swapped = {"ch-1": receipts["is-1"], "is-1": b"", "no-1": receipts["no-1"]}
    assert notices.open_receipts(made, swapped, identities) == ("no-1",)


def test_notices_that_a_custodian_gives_no_receipt_for(committee, monkeypatch):
    node, envelope = committee.open("ch-1"), sign_notice(NOTICE, committee.owner.identity)
    with monkeypatch.context() as patch:
        patch.setattr("keyquorum_custodian.legacy.notices._MAX_FILES", 0)
        refused(Reason.QUOTA, node.data_notices.keep, envelope)
    assert dependents(node.keystore, "key-1") == ()
    Destroy(committee, "key-1", 1).approve().erase()
    committee.clock.now += 30 * 86400  # the consent is too old to count
    assert "too late" in refused(Reason.KEY_STATE, node.data_notices.keep, envelope).message
    let_ledger_decide(committee)
    refused(Reason.UNSUPPORTED, committee.open("ch-1").data_notices.keep, envelope)


def test_a_revoked_key_gets_no_receipt(committee, monkeypatch):
    node, alice = committee.open("ch-1"), committee.owner.identity
    entry = {"target": "owner", "subject": alice.public.fingerprint, "reason": "stolen", "at": 1}
    revocations = Revocations.read(Bulletin("demo", REVOCATIONS.name, 1, 1, 2, {"revoked": [entry], "lifted": []}))
    withdrawn = node.data_notices._withdrawn
    monkeypatch.setattr(withdrawn, "current", lambda: revocations)
    monkeypatch.setattr(withdrawn, "require_unlisted", revocations.require_standing)
    refused(Reason.REVOKED, node.data_notices.keep, sign_notice(NOTICE, alice))


def test_an_owner_cannot_fill_the_disk_with_revocations(committee, monkeypatch):
    monkeypatch.setattr(revoked_grants, "_MAX_REVOKED", 0)
    revocation = GrantRevocation("demo", "alice", "11" * 16).sign(committee.owner.identity)
    refused(Reason.QUOTA, committee.open("ch-1").revoked_grants.add, revocation, START)
