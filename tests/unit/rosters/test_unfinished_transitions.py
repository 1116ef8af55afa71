"""What a custodian refuses while the move to a successor ledger is not complete."""

from dataclasses import replace

import pytest

from keyquorum_core.changes import commit_declarations
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.roster import sign_roster
from tests.support.bed.clock import Clock
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import refused
from tests.support.scenes.transitions import continue_log, knowing_decided, vouch


@pytest.fixture
def committee(tmp_path):
    made = found_committee(tmp_path, clock=Clock())
    made.open_all()
    yield made
    made.close()


@pytest.mark.parametrize("same_log", [True, False])
def test_a_custodian_confirms_a_roster_only_in_the_log_that_it_names(committee, same_log):
    """The coordinator could copy the word into a new log that this custodian has never compared with the old one."""
    old = committee.roster
    log_key = old.log_key if same_log else LogSigner.generate("demo/ledger-2").keys
    roster = replace(old, version=old.version + 1, previous=old.digest, first_roster=old.cluster_id, log_key=log_key)
    envelope = sign_roster(roster, [committee.operator.identity])
    committee.ledger.enter(envelope)
    vouch(committee)
    assert "ch-1" in knowing_decided(committee, envelope)
    offered = [name_of(each).topic.kind for offer in committee.nodes["ch-1"].changes.offers for each in offer()]
    assert (commit_declarations.KIND in offered) is same_log


def test_a_custodian_does_not_judge_a_new_log_before_its_first_leaf(committee):
    """Otherwise it would tell its admin that an honest log has lost decided changes."""
    continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
    node = committee.nodes["ch-1"]
    assert "first entry" in refused(Reason.LEDGER_UNWITNESSED, node.reader.require_complete).message
    assert not any("REFUSED" in each for each in node.warnings())
    assert not vouch(committee)
