"""Ceremonies that a single operator orders."""

from contextlib import closing

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import PLAN_TYPE
from keyquorum_core.crypto.signing import sign_many
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, committee_with_key, copy_of_committee
from tests.support.ceremonies import Make
from tests.support.custodian import THREE, save_keys
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import FIVE


def _found(folder, size):
    custodians, needed = (THREE, 2) if size == 3 else (FIVE, 3)
    with closing(committee_with_key(folder, custodians, {"at_least": needed}, clock=Clock())) as c:
        c.further_operators.append(save_keys(folder, "per", "operator"))
        change_roster(c, operator_threshold=2)
        finish(Make(c, c.plan("real")))
        finish(Make(c, c.plan("canary", policy=KeyPolicy(canary=True))))
    return c


def cluster(folder, size):
    """Two of two operators must sign."""
    with closing(copy_of_committee(_found, folder, size)) as c:
        yield c


@pytest.fixture
def c(tmp_path):
    yield from cluster(tmp_path, 3)


def finish(make):
    enter(make.committee, make.confirm().certificate)
    return make


def by_one(make):
    make.envelope = sign_many([make.committee.operator.identity], PLAN_TYPE, make.plan.to_payload())
    return make
