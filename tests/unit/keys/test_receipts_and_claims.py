"""What a rebuild receipt may claim, and what is checked of a certificate before its quorum rule is parsed."""

from dataclasses import replace

import pytest

from keyquorum_core.ceremony.certified import peek_certificate, require_quorum
from keyquorum_core.ceremony.make import CERTIFICATE_TYPE
from keyquorum_core.ceremony.rebuild import RebuildReceipt, check_rebuilt
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.epochs import key_topic, name_certificate
from keyquorum_core.crypto.signing import peek_payload, sign_many
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import loads
from keyquorum_core.errors import Reason
from scripts.vectors.cluster.make_change_vectors import FIRST
from scripts.vectors.cluster.make_epoch_vectors import EVERYONE, certificate
from scripts.vectors.vector_files import identity
from tests.support.ceremonies import refused

DIGEST, OTHER = "cd" * 32, "ef" * 32
TARGET, HELPER, _ = EVERYONE
CERTIFICATE = certificate(4, DIGEST)


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ({"custodian": HELPER}, "receipt in another custodian's name"),
        ({"plan_digest": OTHER}, "receipt for another plan"),
        ({"certificate": OTHER}, "receipt for another certificate"),
        ({"seeds": 1}, "receipt for only some of its seeds"),
        ({"wrong": {HELPER: 2}}, f"receipt blames {HELPER} for seeds that it does not share"),
        ({"wrong": {"xx-9": 1}}, "receipt blames xx-9 for seeds that it does not share"),
    ],
    ids=["custodian", "plan", "certificate", "seeds", "too much blame", "blame of a stranger"],
)
def test_a_false_rebuild_receipt_is_refused_in_the_name_of_the_target(fault, words):
    plan = replace(peek_certificate(CERTIFICATE).plan, kind=CeremonyKind.REPAIR, target=TARGET)
    # With two of three, each custodian has two seeds, and shares one with each of the others.
    receipt = RebuildReceipt(plan.digest, TARGET, DIGEST, 2, {HELPER: 1})
    check_rebuilt(plan, receipt)
    error = refused(Reason.CEREMONY, check_rebuilt, plan, replace(receipt, **fault))
    assert error.message == f"{words}: {TARGET}"


def with_plan(**members):
    document = loads(peek_payload(CERTIFICATE, CERTIFICATE_TYPE, "certificate"), "certificate", max_bytes=1 << 16)
    document["plan"] |= members
    return sign_many([identity(TARGET)], CERTIFICATE_TYPE, jcs.dumps(document))


@pytest.mark.parametrize(
    ("members", "what"),
    [
        ({"custodians": [{"id": TARGET, "jurisdiction": "CH"}]}, "committee"),
        ({"quorum": {"at_least": 3}}, "quorum rule"),
    ],
    ids=["committee", "rule"],
)
def test_a_certificate_must_name_the_committee_and_the_rule_of_the_roster(members, what):
    require_quorum(with_plan(), FIRST)
    error = refused(Reason.CEREMONY, require_quorum, with_plan(**members), FIRST)
    assert error.message == f"the epoch certificate is for another {what}"


def test_a_certificate_with_a_bad_key_id_has_no_topic():
    assert name_certificate(with_plan())[0] == key_topic("demo")
    assert refused(Reason.MALFORMED, name_certificate, with_plan(key_id="demo/4")).message == "bad key id"
