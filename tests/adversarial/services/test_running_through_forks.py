"""Promise: neither a fork nor a continuation keeps a running service, or a cipher's old epoch, alive."""

from functools import partial

import pytest

from keyquorum_core.changes.owners import CipherValue, Withdrawal
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.rights.service_gate import Scene
from tests.support.scenes.changes import enter, owners_change
from tests.support.scenes.slots import logged, slot_request
from tests.support.scenes.transitions import DAY, approve, continue_log, vouch, withhold_decisions

pytestmark = pytest.mark.slow


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path)
    yield made
    made.committee.close()


def keep_in_a_fork(committee, change):
    """For more than a day, ch-1 sees only a fork without the change. One corrupt custodian cosigns it."""
    fork, others = committee.ledger.fork(committee.ledger.size), [each for each in committee.ids if each != "ch-1"]
    committee.ledger.enter(change)
    vouch(committee, others)
    for name in others:
        committee.nodes.pop(name).close()
    committee.ledger = fork
    for _ in range(4):
        committee.clock.now += DAY // 4 + 1
        fork.fill(1)
        vouch(committee, ["ch-1"], others[:1])
    fork.cosigned = partial(fork.cosigned, by=["ch-1", others[0]])


def leave_out(committee, change):
    withhold_decisions(committee)
    before = dict(committee.ledger.contents)
    enter(committee, change)
    continue_log(committee, committee.ledger.checkpoint().checkpoint, before)
    vouch(committee)
    for node in committee.nodes.values():
        approve(node, "continuation")
    assert not vouch(committee)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", [keep_in_a_fork, leave_out])
@pytest.mark.parametrize("what", ["service", "cipher"])
def test_what_its_owner_has_ended_gets_no_more_answers(scene, what, how):
    committee, who = scene.committee, {"owner": "alice", "identity": scene.owner.public}
    service = scene.service(not_after=int(scene.clock.now) + 30 * DAY)

    def ask():
        scene.clock.now += 100
        request = scene.request(service) if what == "service" else logged(committee, slot_request(committee))
        return committee.nodes["ch-1"].gate.release(request)

    assert ask()
    assert ask()  # for a service, this is a renewal
    value, reason = {
        "service": (Withdrawal(**who, service="model"), Reason.REVOKED),
        "cipher": (CipherValue(**who, key_id="key-1", name="secrets", oldest=2), Reason.EPOCH),
    }[what]
    how(committee, owners_change(committee, scene.owner, value))
    with pytest.raises(KeyquorumError) as caught:
        ask()
    assert caught.value.reason is (Reason.LEDGER_UNWITNESSED if how is keep_in_a_fork else reason)
