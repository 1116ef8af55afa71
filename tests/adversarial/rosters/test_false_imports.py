"""Promise: an import that replaced keys have signed in a fork has no lasting effect."""

import pytest

from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.rebuild import REBUILD_REQUEST_TYPE, RebuildRequest
from keyquorum_core.ceremony.states import Kind
from keyquorum_core.changes.statement import Question
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import sign
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import peek_roster, sign_roster
from keyquorum_custodian.server.calls.statements import state
from tests.support.ceremonies import Make, Rebuild, approve, certificate_of, refused
from tests.support.custodian import build_committee
from tests.support.keys.epochs import epochs, five, invented
from tests.support.logs.continuations import bring_back, import_in_fork, shown
from tests.support.logs.roster_decisions import cut_off, witnessed
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.changes import let_ledger_decide, show
from tests.support.scenes.promises import open_committee
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import FIVE, Clock, add_witness, enter_offers, knowing_decided, next_roster, vouch

__all__ = ["five", "witnessed"]
pytestmark = pytest.mark.slow


def stated(c, name):
    return state(c.nodes["ch-1"], Question("ab" * 16, (), (), keys=(name,))).keys.get(name)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("number", [1, 999])
def test_a_fresh_rotation_mends_a_false_import(witnessed, tmp_path_factory, number):
    c, disk = witnessed, tmp_path_factory.mktemp("disk") / "ch-1"
    fork, stolen = cut_off(c, disk)
    false = invented(c, c.first, number, stolen)[0].digest if number > 1 else "f" * 64
    import_in_fork(c, fork, stolen, f"key-1/{number}/{false}/held")
    bring_back(c, disk)
    vouch(c, keys=["w1"])
    enter_offers(c, *c.ids)
    vouch(c, keys=["w1"])
    make = Make.rotate(c, "key-1", kind=Kind.GENERATE)
    for name in c.ids:
        approve(c, name, make.envelope)
    c.ledger.enter(make.confirm().certificate)
    vouch(c, keys=["w1"])
    assert epochs(c) == [(1, "retired"), (2, "active")]
    assert shown(c, certificate_of(c, "key-1", 2)[1]) == "active"
    assert stated(c, "key-1/1") == f"1/{certificate_of(c, 'key-1', 1)[1].digest}"


def test_a_custodian_does_not_name_an_epoch_that_a_fork_has_imported(witnessed, tmp_path_factory):
    c = witnessed
    fork, stolen = cut_off(c, tmp_path_factory.mktemp("disk") / "ch-1")
    import_in_fork(c, fork, stolen, f"key-1/999/{invented(c, c.first, 999, stolen)[0].digest}/held")
    assert stated(c, "key-1/999") is None


def test_a_stale_custodian_is_repaired_without_operators_after_the_import(tmp_path):
    with open_committee(tmp_path, 5) as (c, _):
        Make.rotate(c, "key-1", present=c.ids[1:]).activate()
        let_ledger_decide(c)
        refused(Reason.CEREMONY, Rebuild(c, "key-1", 2, "ch-1", ordered_by=OrderedBy.POLICY).restore)
        enter_offers(c, *c.ids)
        show(c)
        Rebuild(c, "key-1", 2, "ch-1", ordered_by=OrderedBy.POLICY).restore()
        assert epochs(c) == [(1, "retired"), (2, "active")]


def test_no_client_takes_an_epoch_that_a_fork_has_imported(witnessed, tmp_path_factory, monkeypatch):
    c, disk = witnessed, tmp_path_factory.mktemp("disk") / "ch-1"
    fork, stolen = cut_off(c, disk)
    found = invented(c, c.first, 999, stolen)[0]
    import_in_fork(c, fork, stolen, f"key-1/999/{found.digest}/held")
    fork.enter(c.roster_envelope)
    vouch(c, ["ch-1"], log=fork)
    c.roster = peek_roster(c.roster_envelope)

    def echoed(_, question):
        said = state(c.nodes["ch-1"], question)
        return {name: said.sign(c.nodes[name].identity) for name in ("ch-1", *c.ids[2:4])}

    monkeypatch.setattr(f"{shown.__module__}.signed_statements", echoed)
    with pytest.raises(KeyquorumError, match="no quorum of custodians confirms"):
        pytest.fail(f"the client calls it {shown(c, found)}")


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


def test_a_replaced_custodian_gets_an_older_epoch(five):
    c, rosters = five, [five.roster_envelope, sign_roster(five.first, [five.operator.identity])]
    c.close()
    c.directory("no-1").rename(c.folder / "lost")
    next_roster(c, replace="no-1")
    for _ in range(3):
        vouch(c)
        for node in c.nodes.values():
            for each in node.ceremonies.approvals.pending():
                node.ceremonies.approvals.decide(each.request_id, each.subject, approve=True)
    rebuild = Rebuild(c, "key-1", 1, "no-1", kind=Kind.REPLACE)
    c.nodes["no-1"].ceremonies._steps._learn_rosters(rosters)
    for name in c.ids:
        approve(c, name, rebuild.envelope, rebuild.certificate)
    rebuild.restore()
    assert epochs(c, "no-1") == [(1, "active")]


def test_a_roster_waits_for_a_custodian_that_would_take_a_false_certificate(tmp_path, request):
    """With "3 of 7", three replaced keys and two corrupt custodians are a deciding set."""
    c = build_committee(tmp_path, (*FIVE, ("se-1", "SE"), ("us-1", "US")), {"at_least": 3}, clock=Clock())
    request.addfinalizer(c.close)
    let_ledger_decide(c)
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
