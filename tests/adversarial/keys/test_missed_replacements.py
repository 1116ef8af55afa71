"""Promise: replaced keys take no epoch from a custodian that has missed their replacement."""

import pytest

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.rebuild import REBUILD_REQUEST_TYPE, RebuildRequest
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import sign
from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.errors import Reason
from keyquorum_core.migration.epoch_lists import IMPORTED, KIND, OldEpochs
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import peek_roster
from tests.support.bed.committee import found_committee
from tests.support.ceremonies import Rebuild, refused
from tests.support.keys.epochs import epochs, five, invented, plant
from tests.support.logs.roster_decisions import cut_off, witnessed
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import FIVE, Clock, add_witness, enter_offers, knowing_decided, next_roster, vouch

__all__ = ["five", "witnessed"]
pytestmark = pytest.mark.slow


def test_replaced_keys_import_no_epoch_into_a_cluster_that_was_never_upgraded(witnessed, tmp_path_factory):
    c, roster, now = witnessed, witnessed.roster, int(witnessed.clock())
    fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
    for name in c.ids:
        body = write_members(OldEpochs(name, roster.digest, (f"key-1/999/{'f' * 64}",)))
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, body, cluster_id=roster.cluster_id)
        fork.enter(sign_bulletin(change, [stolen.get(name) or c.nodes[name].identity]))
    vouch(c, ["ch-1"], keys=stolen, log=fork)
    assert c.nodes["ch-1"].reader.read == fork.size
    assert not c.nodes["ch-1"].changes.has(IMPORTED)
    assert epochs(c) == [(1, "active")]


def test_a_repair_plants_no_epoch_of_an_earlier_roster(witnessed, tmp_path_factory):
    c = witnessed
    _, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
    forged = invented(c, peek_roster(c.founding[0]), 2**53 - 1, stolen)
    refused(Reason.LEDGER_UNWITNESSED, plant, c, *forged, stolen)
    assert epochs(c) == [(1, "active")]


def test_no_seeds_go_to_replaced_keys_after_a_day(witnessed, tmp_path_factory):
    c = witnessed
    fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")

    def give():
        repair = Rebuild(c, "key-1", 1, "no-1", ordered_by=OrderedBy.POLICY)
        key = RecipientKey.generate(repair.plan.suite).public
        request = RebuildRequest(repair.plan.digest, "no-1", key, int(c.clock()))
        repair.request = sign(stolen["no-1"], REBUILD_REQUEST_TYPE, request.to_payload())
        repair.propose_one("ch-1")
        return repair.give_one("ch-1")

    assert give(), "the stated limit"
    c.clock.now += 86401
    vouch(c, ["ch-1"], keys=stolen, log=fork)
    refused(Reason.LEDGER_UNWITNESSED, give)


def test_a_roster_waits_for_a_custodian_that_would_take_a_false_certificate(tmp_path, request):
    """With "3 of 7", three replaced keys and two corrupt custodians are a deciding set."""
    c = found_committee(tmp_path, (*FIVE, ("se-1", "SE"), ("us-1", "US")), {"at_least": 3}, clock=Clock())
    request.addfinalizer(c.close)
    c.open_all()
    next_roster(c, witnesses=(add_witness(c),))
    vouch(c, keys=["w1"])
    enter_offers(c, *c.ids)
    vouch(c, keys=["w1"])
    c.nodes.pop("ch-1").close()
    for replaced in c.ids[4:]:
        card = prepared(c, replaced).card.custodian
        c.close()
        enrol(c, card, NEXT)
        c.ledger.enter(c.roster_envelope)
        for name in c.ids[1:]:
            c.open(name, shown=False)
        enter_offers(c, replaced)
        assert not vouch(c, keys=["w1"])
        assert knowing_decided(c, c.roster_envelope) == (set() if replaced == c.ids[-1] else set(c.ids[1:]))
