"""What a custodian requires before it endorses a key."""

from functools import reduce
from unittest.mock import Mock

import pytest

from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_custodian.decide.release.new_data import for_new_data, permit_endorsement
from keyquorum_custodian.decide.views import Sources
from tests.support.fakes import views


def reason_of(call, *arguments, **named):
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments, **named)
    return caught.value.reason


def let_refuse(part, path):
    reduce(getattr, path.split("."), part).side_effect = RefusedError(Reason.STALE, "refused")


@pytest.fixture
def checks():
    made = Mock()
    made.own.epochs.active.return_value.policy.canary = False
    return made


@pytest.mark.parametrize(
    "fact",
    [
        "own.restored.require_proved",
        "own.restored.require_served",
        "own.require_current",
        "own.require_confirmed",
        "require_roster",
    ],
)
def test_an_endorsement_needs(checks, fact):
    assert for_new_data(checks, "key-1", 1, 0) is checks.own.epochs.active.return_value
    let_refuse(checks, fact)
    assert reason_of(for_new_data, checks, "key-1", 1, 0) is Reason.STALE


def test_no_data_is_sealed_to_a_canary(checks):
    checks.own.epochs.active.return_value.policy.canary = True
    assert reason_of(for_new_data, checks, "key-1", 1, 0) is Reason.CANARY


def test_an_endorsement_needs_a_known_suite_and_the_rule_of_the_ledgers_roster(checks):
    rule, other = (Quorum({"at_least": 2}, [Custodian(name, "CH") for name in names]) for names in ("abc", "abd"))
    installed = Mock(version=1, quorum_of=lambda: rule)
    log = views.log(roster=installed, later_committed_roster=lambda: None)
    checks.control.sources = Sources(log, None, installed)
    epoch = Mock(suite=next(iter(Suite)), policy=Mock(retain_seconds=86400))
    assert permit_endorsement(checks, epoch, rule, 0).epoch is epoch
    assert reason_of(permit_endorsement, checks, Mock(suite="unknown"), rule, 0) is Reason.UNSUPPORTED
    log.roster = Mock(version=2, previous="", quorum_of=lambda: other)
    assert reason_of(permit_endorsement, checks, epoch, rule, 0) is Reason.QUORUM_RULE
