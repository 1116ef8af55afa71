"""Tests data notices: a policy cannot destroy an epoch with registered files. Only the owner can lift that."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.changes.owners import Notice
from keyquorum_core.crypto.signing import Identity, PublicIdentity, open_envelope, sign
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER, DataNotice
from keyquorum_core.migration.signed_notices import NOTICE_TYPE
from keyquorum_custodian.trust.data_notices import RegisteredOwner, dependents
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.custodian import Committee
from tests.support.samples import signed_vectors
from tests.support.scenes.changes import owners_change

POLICY = KeyPolicy(retain_seconds=600)
FILES = tuple(f"{n:064x}" for n in range(1, 4))
VECTORS = signed_vectors.load("data-notice")["vectors"]


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """Epoch 1 is retired, epoch 2 active."""
    built = found_committee(tmp_path_factory.mktemp("notices"), clock=Clock())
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
    copied.open_all()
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


def give(committee: Committee, made: DataNotice, signer: Identity | None = None) -> None:
    signer = signer or committee.owner.identity
    value = Notice(owner=made.owner, identity=signer.public, notice=made)
    committee.commit(owners_change(committee, signer, value, replaces=""))


def found(committee: Committee, name: str = "ch-1") -> tuple[RegisteredOwner, ...]:
    return dependents(committee.open(name).keystore)


@pytest.mark.slow
def test_a_notice_stops_the_policy_but_not_the_operators(committee: Committee, clock: Clock) -> None:
    give(committee, notice(committee, REGISTER, FILES[:2]))
    clock.now += POLICY.retain_seconds
    by_policy = Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY)
    error = refused(Reason.STATE, by_policy.propose_one, "no-1")
    assert "2 files of alice" in str(error.actual)
    assert "key destroy" in error.next_step
    by_hand = Destroy(committee, "key-1", 1)
    refused(Reason.APPROVAL, by_hand.propose_one, "no-1")
    (row,) = committee.open("no-1").ceremonies.approvals.pending()
    assert "! still registered: 2 files of alice" in row.difference
    by_hand.approve().erase()
    assert found(committee, "no-1") == ()


def test_a_deregistration_starts_the_retention_again(committee: Committee, clock: Clock) -> None:
    give(committee, notice(committee, REGISTER, FILES[:1]))
    clock.now += 2 * POLICY.retain_seconds
    # The coordinator can hold a notice back, so its own date does not count.
    give(committee, notice(committee, DEREGISTER, FILES[:1], number=1000 * (clock.now - POLICY.retain_seconds)))
    committee.close()
    clock.now += POLICY.retain_seconds - 1
    committee.open_all()
    error = refused(Reason.STATE, Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    assert "does not allow this yet" in error.message
    clock.now += 1
    Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one("ch-1")


def test_custodians_refuse_a_scheduled_erasure_by_default(committee: Committee, clock: Clock) -> None:
    committee.generate("default")
    Make.rotate(committee, "default").activate()
    clock.now += 31 * 86400
    committee.commit()
    error = refused(Reason.STATE, Destroy(committee, "default", 1, ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    assert "does not erase retired epochs" in error.message


def test_a_postponement_ends_on_its_date_or_when_it_is_withdrawn(committee: Committee, clock: Clock) -> None:
    until = clock.now + 2000
    give(committee, notice(committee, POSTPONE, until=until))
    assert found(committee) == (RegisteredOwner("key-1", 1, "alice", 0, until),)
    clock.now += 1999
    refused(Reason.STATE, Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one, "ch-1")
    clock.now += 1
    Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY).propose_one("ch-1")
    give(committee, notice(committee, POSTPONE))
    assert found(committee, "is-1") == ()


def test_only_the_owner_can_deregister_its_files(committee: Committee, clock: Clock) -> None:
    give(committee, notice(committee, REGISTER, FILES))
    clock.now += 1
    give(committee, notice(committee, DEREGISTER), signer=Identity.generate())
    assert found(committee) == (RegisteredOwner("key-1", 1, "alice", 3, 0),)
    give(committee, notice(committee, DEREGISTER, FILES[:1]))
    assert found(committee) == (RegisteredOwner("key-1", 1, "alice", 2, 0),)


@pytest.mark.parametrize("vector", VECTORS, ids=lambda each: each["name"])
def test_vectors(vector: signed_vectors.Vector) -> None:
    def replay() -> DataNotice:
        if vector["operation"] == "parse":
            return DataNotice.parse(vector["payload"])
        owner = PublicIdentity.from_bytes(vector["owner"])
        return DataNotice.parse(open_envelope(vector["envelope"], NOTICE_TYPE, owner, "data notice"))

    if vector["expect"] == "ok":
        assert replay().payload() == vector.get("payload", replay().payload())
        return
    with pytest.raises(KeyquorumError) as caught:
        replay()
    assert caught.value.reason == vector["expect"]


def test_bytes_are_pinned() -> None:
    made = DataNotice("demo", "chem-2027", 3, "alice", 1_800_000_000_123, REGISTER, FILES[:1])
    assert made.payload() == (
        b'{"change":"register","cluster":"demo","epoch":3,"files":["' + b"0" * 63 + b'1"],"key_id":"chem-2027",'
        b'"number":1800000000123,"owner":"alice","until":0}'
    )
    with pytest.raises(MalformedError):
        DataNotice.parse(sign(Identity.generate(), NOTICE_TYPE, made.payload()))
