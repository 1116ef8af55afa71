"""A document with an invented quorum rule is cheap to read."""

import sys
from contextlib import suppress

import pytest

from keyquorum_core import quorum
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError
from tests.support.logs.large_contents import BEGINNING, any_leaf, large_certificate, large_roster
from tests.support.logs.vectors import Ledger
from tests.support.outside.verifier import leaf_for


@pytest.mark.parametrize("kind", ["certificate", "roster", "first"])
def test_an_invented_quorum_rule_uses_no_memory(kind, monkeypatch):
    ledger = Ledger()
    if kind != "first":
        ledger.enter(leaf_for(BEGINNING, any_leaf(b"")), BEGINNING)
    rule = {"at_least": 21}
    content = large_certificate(kind, "ch-1") if kind == "certificate" else large_roster(kind, 24, rule, "ch-1")
    before = sys.getallocatedblocks()
    with monkeypatch.context() as patch:
        patch.setattr(quorum, "count_seeds", lambda *_: pytest.fail("a reader has evaluated the rule"))
        assert ledger.enter(any_leaf(content), content)[0] != "ok"
    with suppress(KeyquorumError):
        name_of(content)  # as a coordinator does with a custodian's offer
    assert sys.getallocatedblocks() - before < 10_000
