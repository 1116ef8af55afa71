"""A waiting period ends when a quorum of the present roster has counted it."""

from dataclasses import replace

from keyquorum_core.changes.waiting import Waited
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import sign_roster
from tests.adversarial.custodians.test_notices_read_again import SLOTS, keeping, tell, waited
from tests.support.scenes.changes import enter, let_ledger_decide
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import enter_offers, next_roster, serving, vouch


def test_words_that_become_a_quorum_under_a_new_rule_end_the_period(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        let_ledger_decide(committee)
        tell(committee, REGISTER, SLOTS)
        tell(committee, DEREGISTER, SLOTS, ends=False)
        enter(committee, *waited(committee)[:2])
        next_roster(committee, rule={"at_least": 2}, remove="no-1")
        vouch(committee)
        assert serving(committee) == keeping(committee) == set(committee.ids)
        enter_offers(committee, *committee.ids[:2])
        vouch(committee)
        assert (keeping(committee), waited(committee)) == (set(), [])


def test_a_custodian_whose_older_word_enters_last_offers_a_new_one(tmp_path):
    with open_committee(tmp_path, 5) as (committee, _):
        let_ledger_decide(committee)
        tell(committee, REGISTER, SLOTS)
        tell(committee, DEREGISTER, SLOTS, ends=False)
        node = committee.nodes["ch-1"]
        (word,) = node.waiting.offers()
        older = Waited.read(peek_bulletin(word)).sign(node.identity, committee.roster, int(committee.clock()) - 9)
        roster = committee.roster
        later = replace(roster, version=roster.version + 1, previous=roster.digest, first_roster=roster.cluster_id)
        enter(committee, word, older, sign_roster(later, [committee.operator.identity]))
        (again,) = node.waiting.offers()
        assert node.changes.index_of(peek_bulletin(again).digest) is None
        assert node.waiting.offers() == [again]
        enter(committee, again)
        assert node.waiting.offers() == []
