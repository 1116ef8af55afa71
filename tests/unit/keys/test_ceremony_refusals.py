"""Each rule for a ceremony's messages refuses by itself. Every case is wrong in one point only."""

import hashlib
from dataclasses import replace

import pytest

from keyquorum_core.ceremony import make
from keyquorum_core.ceremony.certified import open_certificate
from keyquorum_core.ceremony.checks import check_signed, check_signers
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.make import EpochCertificate, PartsHeader
from keyquorum_core.ceremony.plan import OrderedBy, check_order
from keyquorum_core.ceremony.rebuild import Gift, RebuildReceipt, check_gift, check_rebuilt
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.errors import Reason
from keyquorum_core.quorum import MAX_CUSTODIANS, Quorum
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.cluster.make_epoch_vectors import certificate
from tests.support.ceremonies import refused
from tests.support.keys.plans import ID, PLAN, QUORUM
from tests.support.samples.quorums import committee

DIGEST = "cd" * 32
OTHER_SUITE = next(str(each) for each in Suite if each is not Suite.MLKEM768_X25519)
A, B, C = QUORUM.ids
ALL_THREE = Quorum({"at_least": 3}, committee(3))
ROTATION = replace(PLAN, kind=CeremonyKind.ROTATE, epoch=2, certificate=DIGEST, policy=KeyPolicy(absent_at_most=2))
REPAIR = replace(PLAN, kind=CeremonyKind.REPAIR, certificate=DIGEST, target=A)
COMMITMENTS = (bytes(32),) * QUORUM.seed_count


@pytest.mark.parametrize(
    ("quorum", "present"),
    [(ALL_THREE, 2), (Quorum({"at_least": 2}, committee(4)), 2)],
    ids=["those present are no quorum", "the absent ones are a quorum"],
)
def test_signers_that_could_not_make_the_epoch_alone(quorum, present):
    error = refused(Reason.CEREMONY, check_signers, replace(ROTATION, quorum=quorum), quorum.ids[:present])
    assert "may not make the epoch without the absent ones" in error.message


def test_a_certificate_cannot_call_a_custodian_absent_from_a_first_epoch():
    error = refused(Reason.CEREMONY, check_signed, EpochCertificate(PLAN, COMMITMENTS, (C,)), PLAN, QUORUM, (A, B))
    assert "too many custodians are absent" in error.message


@pytest.mark.parametrize("absent", [(B, A), (A, A), ("stranger",)])
def test_a_certificate_names_absent_custodians_in_one_way_only(absent):
    payload = EpochCertificate(ROTATION, COMMITMENTS, (A, B)).to_payload()
    changed = payload.replace(
        f'["{A}","{B}"]'.encode(), str(list(absent)).replace("'", '"').replace(" ", "").encode(), 1
    )
    assert "absent custodians" in refused(Reason.CEREMONY, EpochCertificate.parse, changed).message


def test_a_certificate_counts_only_under_its_roster_and_with_that_rosters_rule():
    assert open_certificate(certificate(4, DIGEST), [FIRST]).plan.epoch == 4
    refused(Reason.ROSTER, open_certificate, certificate(4, DIGEST, roster_digest=DIGEST), [FIRST])
    other_rule = replace(FIRST, quorum={"at_least": 3}).quorum_of()
    refused(Reason.QUORUM_RULE, open_certificate, certificate(4, DIGEST, quorum=other_rule), [FIRST])


@pytest.mark.parametrize("change", [{"suite": OTHER_SUITE}, {"quorum": ALL_THREE}], ids=lambda each: min(each))
def test_a_plan_that_nobody_signs_changes_nothing_of_the_key(change):
    before = replace(PLAN, policy=KeyPolicy(rotate_after_seconds=60))
    plan = replace(ROTATION, policy=before.policy, ordered_by=OrderedBy.POLICY)

    def check(plan):
        check_order(plan, before, 60, activated_at=0, retired_at=None)

    check(plan)
    assert min(change) in refused(Reason.CEREMONY, check, replace(plan, **change)).message


def test_the_target_of_a_plan_is_a_custodians_id():
    refused(Reason.MALFORMED, lambda: replace(REPAIR, target="Not an id"))


@pytest.mark.parametrize(
    ("derive", "message"),
    [
        (lambda: make.seed(ID, 0, {A: bytes(32)}, before=b"short"), "bad seed size"),
        (lambda: make.seed(ID, 1 << 63, {A: bytes(32)}), "bad seed index"),
        (lambda: make.derive_seeds(QUORUM, ID, A, {}, present=()), "bad seed parts"),
        (lambda: make.derive_seeds(QUORUM, ID, A, {}, present=(), before={}), "seeds of the previous epoch"),
    ],
)
def test_no_seed_is_derived_from_incomplete_input(derive, message):
    assert message in refused(Reason.CEREMONY, derive).message


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        (PartsHeader(DIGEST, A, {f"c-{n}": DIGEST for n in range(MAX_CUSTODIANS + 1)}, {}), Reason.TOO_LARGE),
        (PartsHeader(DIGEST, A, {"Not an id": DIGEST}, {}), Reason.MALFORMED),
        (RebuildReceipt(DIGEST, A, DIGEST, 2, {"Not an id": 1}), Reason.MALFORMED),
    ],
)
def test_a_statement_names_only_possible_custodians(statement, reason):
    refused(reason, type(statement).parse, statement.to_payload())


def test_a_gift_is_in_its_senders_name():
    gift = Gift(REPAIR.digest, B, A, hashlib.sha256(b"blob").hexdigest())
    check_gift(REPAIR, gift, B, b"blob")
    assert refused(Reason.CEREMONY, check_gift, REPAIR, gift, C, b"blob").details["custodians"] == C


def test_a_repaired_custodian_cannot_blame_itself():
    receipt = RebuildReceipt(REPAIR.digest, A, DIGEST, len(QUORUM.indices_of(A)), {B: 1})
    check_rebuilt(REPAIR, receipt)
    refused(Reason.CEREMONY, check_rebuilt, REPAIR, replace(receipt, wrong={A: 1}))


@pytest.mark.parametrize("digest", [DIGEST[:-2], DIGEST.upper(), 7], ids=["short", "upper case", "a number"])
def test_a_bad_digest_in_a_statement_is_refused_and_not_left_out(digest):
    payload = PartsHeader(DIGEST, A, {A: DIGEST, B: digest}, {}).to_payload()
    assert "bad field 'keys'" in refused(Reason.MALFORMED, PartsHeader.parse, payload).message
