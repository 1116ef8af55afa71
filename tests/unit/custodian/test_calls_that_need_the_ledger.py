"""What a custodian requires before it endorses a key, gives a receipt, or takes a list from the coordinator."""

from dataclasses import replace
from functools import reduce
from unittest.mock import Mock

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.legacy.grant_revocation import GrantRevocation
from keyquorum_custodian.decide.release.new_data import for_new_data
from keyquorum_custodian.legacy.protocol import protocol_of
from keyquorum_custodian.legacy.revoking import Revoking

REVOCATION = GrantRevocation("demo", "alice", "ab" * 16)
OLDER, PRESENT = protocol_of(Mock(cluster_id="")), protocol_of(Mock(cluster_id="cd" * 32))


def reason_of(call, *arguments, **named):
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments, **named)
    return caught.value.reason


def let_refuse(part, path):
    reduce(getattr, path.split("."), part).side_effect = RefusedError(Reason.STALE, "refused")


def signed(revocation=REVOCATION):
    return revocation.sign(Identity.generate())


@pytest.fixture
def revoking():
    made = Revoking(Mock(add=Mock(return_value=REVOCATION)), Mock(), Mock())
    made.checks.control.sources.roster.cluster = "demo"
    return made


@pytest.mark.parametrize("fact", ["restored.require_proved", "require_current", "require_confirmed"])
def test_an_endorsement_needs(fact):
    checks = Mock()
    epoch = checks.own.epochs.active.return_value
    epoch.policy.canary = False
    assert for_new_data(checks, "key-1", 1, 0) is epoch
    let_refuse(checks.own, fact)
    assert reason_of(for_new_data, checks, "key-1", 1, 0) is Reason.STALE


@pytest.mark.parametrize(
    "fact", ["checks.own.restored.require_proved", "checks.own.require_current", "withdrawn.require_signer"]
)
def test_a_revocation_is_stored_only_after(revoking, fact):
    let_refuse(revoking, fact)
    assert reason_of(revoking.take_grant, signed(), 0) is Reason.STALE
    revoking.grants.add.assert_not_called()


def test_a_receipt_is_for_a_decided_revocation_in_this_cluster(revoking):
    assert revoking.take_grant(signed(), 0) == REVOCATION
    assert reason_of(revoking.take_grant, signed(replace(REVOCATION, cluster="pilot")), 0) is Reason.ROSTER
    revoking.checks.control.sources.views().newest.decided.return_value = None
    assert reason_of(revoking.take_grant, signed(), 0) is Reason.LEDGER_UNWITNESSED


def test_each_protocol_refuses_the_calls_of_the_other():
    assert reason_of(PRESENT.revoking(None, None, None).require_relayed) is Reason.ROSTER
    assert reason_of(OLDER.reader.require_deciding) is Reason.ROSTER
    assert reason_of(OLDER.check_slots, None, None, 1, with_data=False) is Reason.UNSUPPORTED
