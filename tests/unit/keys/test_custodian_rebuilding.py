"""Tests repair and replacement at custodians.

The certificate decides which seeds are right. Liars are named, with what they signed. Nothing is stored partially. A
replacement waits for the approval of every custodian's admin.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from keyquorum_core.ceremony.parts import SealedPart
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.rebuild import (
    GIFT_TYPE,
    REBUILD_RECEIPT_TYPE,
    REBUILD_REQUEST_TYPE,
    REQUEST_LIFETIME,
    Gift,
    RebuildReceipt,
    RebuildRequest,
    seal_gift,
)
from keyquorum_core.ceremony.states import PLAN_SKEW, CeremonyKind
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.signing import Identity, open_envelope, peek_payload, sign
from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import sign_roster
from keyquorum_custodian.node import open_node
from tests.support.bed.committee import change_roster, found_committee
from tests.support.ceremonies import Destroy, Make, Rebuild, approve, derived, refused
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.scenes.transitions import FIVE

ME = "no-1"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Committee:
    """Three of five; no-1 was absent when epoch 2 was made."""
    built = found_committee(tmp_path_factory.mktemp("rebuilding"), FIVE, {"at_least": 3})
    built.generate()
    Make.rotate(built, "key-1", present=[name for name in built.ids if name != ME]).activate()
    built.close()
    return built


@pytest.fixture
def committee(template: Committee, tmp_path: Path) -> Iterator[Committee]:
    copied = template.copy(tmp_path)
    copied.open_all()
    yield copied
    copied.close()


def receipt_of(committee: Committee, envelope: bytes, name: str = ME) -> RebuildReceipt:
    identity = committee.roster.custodian(name).identity
    return RebuildReceipt.parse(open_envelope(envelope, REBUILD_RECEIPT_TYPE, identity, "receipt"))


def request_of(repair: Rebuild) -> RebuildRequest:
    return RebuildRequest.parse(peek_payload(repair.request, REBUILD_REQUEST_TYPE, "request"))


def lying(committee: Committee, repair: Rebuild, name: str, wrong: dict[int, bytes] | None = None) -> None:
    """Let ``name`` give wrong seeds, all of them or those in ``wrong``, under a gift it signs."""
    node = committee.open(name)
    row = node.keystore.epoch("key-1", 2)
    assert row is not None
    seeds = node.keystore.seeds(row)
    seeds |= {index: bytes(31) + b"x" for index in seeds} if wrong is None else wrong
    gift, sealed = seal_gift(repair.plan, name, seeds, request_of(repair).hpke)
    statement = sign(node.keystore.identity(), GIFT_TYPE, gift.to_payload())
    repair.gifts = [
        (statement, SealedPart(name, ME, sealed)) if part.sender == name else (said, part)
        for said, part in repair.gifts
    ]


def test_g7_a_stale_custodian_gets_its_seeds_back_and_serves_again(committee: Committee) -> None:
    receipt = receipt_of(committee, Rebuild(committee, "key-1", 2, ME).restore())
    assert receipt.seeds == len(committee.quorum.indices_of(ME))
    assert receipt.wrong == {}
    before = derived(committee, 2, by=("ch-1", "ch-2", "is-1"))
    assert derived(committee, 2, by=("jp-1", "ch-1", ME)) == before
    held = committee.open(ME).epochs
    assert (held.active("key-1", 1).state, held.active("key-1", 2).state) == ("retired", "active")
    committee.close()
    assert derived(committee, 2, by=("jp-1", "ch-1", ME)) == before


@pytest.mark.parametrize("liars", [("ch-1",), ("ch-1", "ch-2"), ("ch-1", "ch-2", "is-1")], ids=len)
def test_the_certificate_outweighs_a_majority_of_liars_and_names_them(
    committee: Committee, liars: tuple[str, ...]
) -> None:
    """Two of the other four also hold each seed of no-1. With three liars, some seeds have no honest giver."""
    repair = Rebuild(committee, "key-1", 2, ME).give()
    for name in liars:
        lying(committee, repair, name)
    store = committee.open(ME).keystore
    if len(liars) < 2:
        assert set(receipt_of(committee, repair.restore_one()).wrong) == set(liars)
        assert derived(committee, 2, by=("jp-1", "ch-1", ME)) == derived(committee, 2, by=("ch-1", "ch-2", "is-1"))
    else:
        error = refused(Reason.CEREMONY, repair.restore_one)
        assert set(error.details["custodians"].split(",")) == set(liars)
        assert store.epoch("key-1", 2) is None
    evidence = store.accusations()
    assert {each.custodian for each in evidence} == set(liars)
    for each in evidence:
        identity = committee.roster.custodian(each.custodian).identity
        gift = Gift.parse(open_envelope(each.statement, GIFT_TYPE, identity, "gift"))
        assert gift.sealed_sha256 == hashlib.sha256(each.sealed).hexdigest()
    if len(liars) >= 2:  # with everyone honest, the same ceremony still ends well
        repair.gifts = [repair.give_one(name) for name in repair.previous_owners]
        repair.restore_one()


@pytest.mark.slow
def test_one_wrong_seed_of_many_is_found(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).give()
    index = next(i for i in committee.quorum.indices_of(ME) if "ch-1" in committee.quorum.holders(i))
    lying(committee, repair, "ch-1", {index: bytes(32)})
    assert receipt_of(committee, repair.restore_one()).wrong == {"ch-1": 1}


@pytest.mark.slow
def test_a_blob_that_cannot_be_opened_counts_as_wrong_and_others_make_up_for_it(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).give()
    identity = committee.open("ch-1").keystore.identity()
    garbage = b"\1" * 2000
    gift = Gift(repair.plan.digest, "ch-1", ME, hashlib.sha256(garbage).hexdigest())
    made = (sign(identity, GIFT_TYPE, gift.to_payload()), SealedPart("ch-1", ME, garbage))
    repair.gifts = [made if part.sender == "ch-1" else (said, part) for said, part in repair.gifts]
    assert set(receipt_of(committee, repair.restore_one()).wrong) == {"ch-1"}


@pytest.mark.parametrize("what", ["swapped", "another's", "twice", "forged", "another plan's", "not addressed"])
def test_gifts_that_are_not_what_their_giver_signed_are_refused(committee: Committee, what: str) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).give()
    (said, part), (other_said, other) = repair.gifts[:2]
    identity = committee.open(part.sender).keystore.identity()
    good = Gift(repair.plan.digest, part.sender, ME, hashlib.sha256(part.sealed).hexdigest())
    bad: dict[str, tuple[bytes, SealedPart]] = {
        "swapped": (said, dataclasses.replace(part, sealed=other.sealed)),
        "another's": (other_said, part),
        "twice": (other_said, other),
        "forged": (sign(Identity.generate(), GIFT_TYPE, good.to_payload()), part),
        "another plan's": (
            sign(identity, GIFT_TYPE, dataclasses.replace(good, plan_digest="0" * 64).to_payload()),
            part,
        ),
        "not addressed": (sign(identity, GIFT_TYPE, dataclasses.replace(good, to="ch-2").to_payload()), part),
    }
    repair.gifts[0] = bad[what]
    refused(Reason.SIGNATURE if what in ("another's", "forged") else Reason.CEREMONY, repair.restore_one)
    assert committee.open(ME).keystore.epoch("key-1", 2) is None
    repair.gifts[0] = (said, part)
    repair.restore_one()


def test_only_the_target_s_own_recent_request_is_answered(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).propose()
    honest, now = request_of(repair), int(committee.clock())
    own, mallory = (committee.open(name).keystore.identity() for name in (ME, "ch-1"))
    for reason, identity, changes in (
        (Reason.SIGNATURE, mallory, {}),
        (Reason.CEREMONY, own, {"plan_digest": "0" * 64}),
        (Reason.CEREMONY, own, {"custodian": "ch-1"}),
        (Reason.CEREMONY, own, {"hpke": RecipientKey.generate(Suite.MLKEM1024_P384).public}),
        (Reason.CEREMONY, own, {"hpke": b"no key"}),
        (Reason.STALE, own, {"time": now - REQUEST_LIFETIME - 60}),
        (Reason.STALE, own, {"time": now + PLAN_SKEW + 60}),
    ):
        request = sign(identity, REBUILD_REQUEST_TYPE, dataclasses.replace(honest, **changes).to_payload())  # type: ignore[arg-type]
        refused(reason, committee.open("ch-2").ceremonies.give, repair.id, request)
    repair.give_one("ch-2")


def test_a_co_holder_gives_once_in_a_ceremony_and_to_one_key(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).propose()
    given = repair.give_one("ch-2")
    thief = dataclasses.replace(request_of(repair), hpke=RecipientKey.generate().public)
    request = sign(committee.open(ME).keystore.identity(), REBUILD_REQUEST_TYPE, thief.to_payload())
    refused(Reason.CEREMONY, committee.open("ch-2").ceremonies.give, repair.id, request)
    assert repair.give_one("ch-2") == given


def test_a_repair_is_repeatable_at_every_step(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 2, ME).propose()
    first = request_of(repair)
    repair.give()
    gifts = repair.gifts
    assert request_of(repair) == dataclasses.replace(first, time=request_of(repair).time)
    assert repair.give().gifts == gifts
    receipt = repair.restore_one()
    assert repair.restore_one() == receipt
    repair.gifts = []
    assert repair.restore_one() == receipt
    refused(Reason.STATE, committee.open(ME).ceremonies.cancel, repair.id)


def test_the_policy_has_a_stale_custodian_repaired_without_an_operator(committee: Committee) -> None:
    Rebuild(committee, "key-1", 2, ME, ordered_by=OrderedBy.POLICY).restore()
    assert derived(committee, 2, by=("jp-1", "ch-1", ME))


def test_there_is_nothing_to_repair_where_nothing_lacks(committee: Committee) -> None:
    refused(Reason.EXISTS, Rebuild(committee, "key-1", 2, "ch-1").propose)
    refused(Reason.EXISTS, Rebuild(committee, "key-1", 1, ME).propose)


@pytest.mark.slow
def test_a_repair_by_another_certificate_is_refused(committee: Committee) -> None:
    repair = Rebuild(committee, "key-1", 2, ME)
    repair.certificate = Rebuild(committee, "key-1", 1, ME).certificate
    refused(Reason.CEREMONY, repair.propose)
    repair = Rebuild(committee, "key-1", 2, ME)
    repair.propose()
    repair.certificate = Rebuild(committee, "key-1", 1, ME).certificate
    refused(Reason.CEREMONY, repair.restore)


def test_a_destroyed_epoch_is_not_brought_back(committee: Committee) -> None:
    Rebuild(committee, "key-1", 2, ME).restore()
    repair = Rebuild(committee, "key-1", 1, ME)
    Destroy(committee, "key-1", 1).approve().erase()
    for name in (ME, "ch-1"):
        refused(Reason.KEY_STATE, repair.propose_one, name)


@pytest.mark.slow
def test_an_older_epoch_is_repaired_as_retired(committee: Committee) -> None:
    """The custodian lost everything but its identity.

    Every epoch comes back, the old one for jobs that still use it.
    """
    store = committee.open(ME).keystore
    with store.transaction():
        for table in ("seeds", "parts", "epochs", "ceremonies", "ceremony_steps"):
            store._db.execute(f"DELETE FROM {table}")  # noqa: S608
    committee.nodes.pop(ME).close()
    began = int(committee.clock())
    for epoch in (2, 1):
        Rebuild(committee, "key-1", epoch, ME).restore()
    held = committee.open(ME).epochs
    assert (held.active("key-1", 1).state, held.active("key-1", 2).state) == ("retired", "active")
    assert began <= (held.active("key-1", 1).retired_at or 0) <= int(committee.clock())
    assert derived(committee, 1, by=("ch-1", "ch-2", ME)) == derived(committee, 1, by=("ch-1", "ch-2", "jp-1"))


# -- replace -----------------------------------------------------------------------------------------------------------


def test_g7_a_replaced_custodian_gets_the_seeds_of_its_place_once_every_operator_agrees(committee: Committee) -> None:
    Rebuild(committee, "key-1", 2, ME).restore()
    before = derived(committee, 2, by=("jp-1", "ch-1", "ch-2"))
    old = committee.roster_envelope
    change_roster(committee, replace="jp-1")
    change = Rebuild(committee, "key-1", 2, "jp-1", kind=CeremonyKind.REPLACE)
    change.rosters = [old]
    for name in ("jp-1", *change.previous_owners):
        refused(Reason.APPROVAL, change.propose_one, name)
        approvals = committee.open(name).ceremonies.approvals
        (row,) = approvals.pending()
        assert row.kind == "replace"
        assert any(line.startswith("+ custodian jp-1 (JP)") for line in row.difference)
        if name != "jp-1":
            assert any(line.startswith("- custodian jp-1 (JP)") for line in row.difference)
        approvals.decide(row.request_id, row.subject, approve=True)
    change.restore()
    assert derived(committee, 2, by=("jp-1", "ch-1", "ch-2")) == before
    # After the next rotation, the knowledge of the custodian that left is useless.
    Make.rotate(committee, "key-1").activate()
    assert derived(committee, 3, by=("jp-1", "ch-1", "ch-2")) != before


def test_another_custodian_in_the_place_is_never_repaired_as_if_it_were_the_same(committee: Committee) -> None:
    Rebuild(committee, "key-1", 2, ME).restore()
    change_roster(committee, replace="jp-1")
    repair = Rebuild(committee, "key-1", 2, "jp-1")
    refused(Reason.CEREMONY, repair.propose_one, "ch-1")
    same = Rebuild(committee, "key-1", 2, ME, kind=CeremonyKind.REPLACE)
    refused(Reason.CEREMONY, same.propose_one, "ch-1")


def test_a_rejected_replacement_goes_nowhere(committee: Committee) -> None:
    Rebuild(committee, "key-1", 2, ME).restore()
    change_roster(committee, replace="jp-1")
    change = Rebuild(committee, "key-1", 2, "jp-1", kind=CeremonyKind.REPLACE)
    refused(Reason.APPROVAL, change.propose_one, "ch-1")
    approvals = committee.open("ch-1").ceremonies.approvals
    (row,) = approvals.pending()
    approvals.decide(row.request_id, row.subject, approve=False)
    error = refused(Reason.APPROVAL, change.propose_one, "ch-1")
    assert error.actual == "rejected"
    other = RebuildRequest(change.plan.digest, "jp-1", RecipientKey.generate().public, int(committee.clock()))
    request = sign(committee.open("jp-1").keystore.identity(), REBUILD_REQUEST_TYPE, other.to_payload())
    refused(Reason.STATE, committee.open("ch-1").ceremonies.give, change.id, request)


@pytest.mark.slow
def test_earlier_rosters_must_hang_together(committee: Committee) -> None:
    Rebuild(committee, "key-1", 2, ME).restore()
    old = committee.roster_envelope
    change_roster(committee, replace="jp-1")
    change = Rebuild(committee, "key-1", 2, "jp-1", kind=CeremonyKind.REPLACE)
    refused(Reason.ROSTER, change.propose_one, "jp-1")  # it has never seen the roster of the certificate
    stranger = dataclasses.replace(committee.roster, version=1, previous="", first_roster="", committee="other")
    change.rosters = [sign_roster(stranger, [committee.operator.identity])]
    refused(Reason.ROSTER, change.propose_one, "jp-1")
    change.rosters = [old]
    approve(committee, "ch-1", change.envelope, change.certificate)
    change.propose_one("ch-1")


@pytest.mark.slow
def test_a_custodian_follows_its_roster_only_by_succession(committee: Committee) -> None:
    roster = committee.roster
    committee.close()
    folder = committee.directory("ch-1")
    for change in ({"previous": "0" * 64, "version": 2}, {"previous": roster.digest, "version": 3}):
        other = dataclasses.replace(roster, first_roster=roster.digest, **change)  # type: ignore[arg-type]
        (folder / "roster.json").write_bytes(sign_roster(other, [committee.operator.identity]))
        refused(Reason.ROSTER if change["version"] == 2 else Reason.NOT_FOUND, open_node, folder, PASSPHRASE)
    second = dataclasses.replace(roster, version=2, previous=roster.digest, first_roster=roster.digest)
    third = dataclasses.replace(second, version=3, previous=second.digest)
    (folder / "rosters").mkdir()
    (folder / "rosters" / "2.json").write_bytes(sign_roster(second, [committee.operator.identity]))
    (folder / "roster.json").write_bytes(sign_roster(third, [committee.operator.identity]))
    open_node(folder, PASSPHRASE).close()
    (folder / "roster.json").write_bytes(committee.roster_envelope)
    refused(Reason.ROSTER, open_node, folder, PASSPHRASE)
