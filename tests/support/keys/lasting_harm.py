"""Ceremonies that a single operator orders."""

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import PLAN_TYPE
from keyquorum_core.crypto.signing import sign_many
from tests.support.ceremonies import Make
from tests.support.custodian import save_keys
from tests.support.scenes.changes import enter, let_ledger_decide, show
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import enter_offers, next_roster


def cluster(folder, size):
    """The ledger decides, and two of two operators must sign."""
    with open_committee(folder, size) as (c, _):
        c.further_operators.append(save_keys(folder, "per", "operator"))
        let_ledger_decide(c)
        next_roster(c, operator_threshold=2)
        for _ in range(2):
            show(c)
            enter_offers(c, *c.ids)
        show(c)
        finish(Make(c, c.plan("real")))
        finish(Make(c, c.plan("canary", policy=KeyPolicy(canary=True))))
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
