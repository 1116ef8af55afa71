"""Promise: a change that a custodian reads while a call waits also holds for that call."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock, MagicMock

import pytest

from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import Reason
from keyquorum_custodian.offload import at_once, on_the_spot
from keyquorum_custodian.server import serve
from keyquorum_custodian.server.calls.data_sets import DataSetCalls
from keyquorum_protos.v1.custodian_pb2 import EndorseRequest
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.keys.epochs import cancel, committee, epochs, five, forbid
from tests.support.keys.erasures import GIVER, TARGET, prepare
from tests.support.keys.held_requests import during
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.changes import enter
from tests.support.scenes.restoring import enrol

__all__ = ["committee", "five"]


def test_a_cancellation_stops_a_gift(five):
    repair = prepare(five)[0].propose()
    steps = five.nodes[GIVER].ceremonies.steps(during("_open_request", partial(cancel, five, repair.id)))
    assert "cancelled" in refused(Reason.STATE, at_once, steps.give(repair.id, repair.request)).message


@pytest.mark.slow
def test_keys_that_were_replaced_meanwhile_get_no_gift(five):
    repair, old, renewal = prepare(five)[0].propose(), five.roster_envelope, prepared(five, TARGET)
    five.close()
    enrol(five, renewal.card.custodian, NEXT)
    (five.directory(GIVER) / "roster.json").write_bytes(old)
    giver = five.open(GIVER, shown=False)

    def replace_keys():
        five.ledger.enter(five.roster_envelope)
        giver.witness.update(five.ledger.update(giver.witness.size))
        assert len(giver.sources.roster_views().all) > 1

    steps = giver.ceremonies.steps(during("_gift", replace_keys))
    refused(Reason.ROSTER, at_once, steps.give(repair.id, repair.request))


def test_a_stricter_policy_stops_the_signature_on_a_certificate(five):
    rotation, node = Make.rotate(five, "key-1").deliver(), five.nodes["ch-1"]
    steps = node.ceremonies.steps(during("_agree", partial(forbid, five, "rotate", five.ids)))
    refused(Reason.POLICY, at_once, steps.confirm(rotation.id, list(rotation.commitments.values())))
    assert node.keystore.signed_epoch("key-1") == 1


@pytest.mark.parametrize("wait", ["_gift", "_agree"])
def test_a_view_that_became_too_old_meanwhile_stops_the_step(five, wait):
    ceremony = prepare(five)[0].propose() if wait == "_gift" else Make.rotate(five, "key-1").deliver()
    node = five.nodes[GIVER]
    five.clock.now = node.current_until - 5
    steps = node.ceremonies.steps(during(wait, partial(setattr, five.clock, "now", node.current_until + 5)))
    if wait == "_gift":
        step = steps.give(ceremony.id, ceremony.propose().request)
    else:
        step = steps.confirm(ceremony.id, list(ceremony.commitments.values()))
    refused(Reason.LEDGER_UNWITNESSED, at_once, step)


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["peek_certificate", "endorse"])
def test_an_epoch_that_was_retired_meanwhile_is_not_endorsed(committee, wait):
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    rotation, calls = Make.rotate(committee, "key-1").confirm(), DataSetCalls()
    calls._node, calls._work = committee.nodes["ch-1"], during(wait, partial(enter, committee, rotation.certificate))
    refused(Reason.KEY_STATE, at_once, calls.Endorse(EndorseRequest(key_id="key-1", epoch=2), None))


@pytest.mark.slow
def test_an_erasure_that_a_release_has_delayed_needs_no_further_call(committee, monkeypatch):
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    destroy, node = Destroy(committee, "key-1", 1).approve().propose(), committee.nodes["ch-1"]
    with node.epochs.active("key-1", 1).lease():  # as while a hardware module computes
        refused(Reason.UNAVAILABLE, enter, committee, merge(list(destroy.consents.values())))
    monkeypatch.setattr(serve, "_FLUSH_SECONDS", 0)
    # The last task of the first round ends the loop.
    server = MagicMock(_node=node, _documents=on_the_spot, _revoke_leases=AsyncMock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        asyncio.run(serve.CustodianServer._flush(server))
    assert epochs(committee) == [(1, "destroyed"), (2, "active")]
