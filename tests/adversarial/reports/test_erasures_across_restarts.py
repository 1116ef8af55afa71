"""A custodian's view is current only with all decisions up to its decision time."""

from dataclasses import replace

import pytest

from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.ledger.witness import CosignedNote
from tests.adversarial.reports.test_across_continuations import (
    lines,
    made,
    outcome,
    release,
    request_in,
    with_witness,
)
from tests.support.ceremonies import Destroy
from tests.support.scenes.transitions import DAY, FIVE, serving, vouch


def attempt(c, victim, corrupt, log):
    """A release that only the victim and the corrupt custodians have cosigned."""
    request = request_in(c, log)
    try:
        cosigned = log.cosigned(by=corrupt).with_signatures(*lines(c, victim, log))
    except KeyquorumError as error:
        return error.reason
    return release(c, victim, request, log, cosigned)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("how", ["five", "witness"])
def test_an_erased_epoch_is_not_served_weeks_later(tmp_path, how, restart):
    c = made(tmp_path, FIVE, {"at_least": 3}) if how == "five" else with_witness(tmp_path)
    victim, *others = c.ids
    corrupt, keys, log = others[len(others) // 2 :], ["w1"] * (how == "witness"), c.ledger
    erasure = merge(list(Destroy(c, "key-1", 1).approve().propose().consents.values()), "erasure")
    log.enter(erasure)
    vouch(c, others, keys)
    told = outcome(c, erasure)
    assert told.outcome == "decided"
    assert {c.nodes[each].keystore.epoch("key-1", 1).state for each in others} == {"destroyed"}
    c.clock.now += 20 * DAY
    # The victim gets the checkpoint and today's cosignatures, but no leaves.
    signed = log.cosigned(by=keys).with_signatures(*(line for each in others for line in lines(c, each, log)))
    node = c.nodes[victim]
    node.witness.update(replace(log.update(node.witness.size), tail=None, vouched=(CosignedNote(signed.encode(), ()),)))
    node.reader.settle()  # the timer
    assert not serving(c, [victim])
    if restart:
        c.close()
        node = c.open(victim, shown=False)
    found = []
    for _ in range(2):
        c.clock.now += 11 * 3600
        node.reader.settle()
        found.append(attempt(c, victim, corrupt, log))
    c.close()
    assert found == [Reason.LEDGER_UNWITNESSED if restart else Reason.KEY_STATE] * 2
