"""A mark that is kept from a lost log gives no right, and hides no limit."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.changes.owners import CipherValue, Notice
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import RefusedError
from keyquorum_core.job.data_notice import DEREGISTER, REGISTER, DataNotice
from keyquorum_core.operators.bulletin import sign_bulletin
from keyquorum_custodian.decide.release.slots import check_slots
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.logs.forks import CUT_OFF, HONEST, LIAR, c
from tests.support.logs.kept_transfers import earlier, limit, recover, rejoin
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import acceptance, enter
from tests.support.scenes.transfers import PERIOD
from tests.support.scenes.transitions import vouch

__all__ = ["c", "earlier", "scene", "template"]
pytestmark = pytest.mark.slow


def repeat(scene, giver, heir):
    committee = scene.committee
    value = OwnerTransfer(giver.name, giver.identity.public, heir.name, heir.identity.public.fingerprint)
    content = sign_bulletin(value.change(committee.roster, int(committee.clock())), [giver.identity])
    enter(committee, content, acceptance(committee, heir, content))
    scene.passes(PERIOD)
    enter(committee, *scene.offers())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_kept", [False, True])
def test_a_former_owner_cannot_repeat_its_transfer_once_another_has_the_name(scene, is_kept):
    before = list(scene.committee.ledger.contents)
    if is_kept:
        scene.miss_decisions()
        scene.transfer()
        scene.continues(*before)
    scene.admit("hospital")
    repeat(scene, scene.hospital, scene.bob)
    assert scene.asks(scene.heir, scene.header) != "ok"


def test_two_lost_steps_can_be_repeated(scene):
    before, second = list(scene.committee.ledger.contents), scene.admit("carol")
    scene.miss_decisions()
    scene.transfer()
    repeat(scene, scene.bob, second)
    scene.continues(*before)
    repeat(scene, scene.hospital, scene.bob)
    repeat(scene, scene.bob, second)
    assert scene.node.control.identity("hospital") == second.identity.public


def tell(c, change, keys):
    now = int(c.clock())
    said = DataNotice(c.cluster, "key-1", 1, "alice", now * 1000, change, ("ab" * 32,))
    c.ledger.enter(
        Notice(owner="alice", identity=keys.identity.public, notice=said).signed(keys.identity, c.roster, now)
    )
    vouch(c)


def test_a_forks_transfer_lets_no_displaced_heir_release_files(c, earlier):
    (displaced, other), heir = earlier, replace(c.owner, identity=Identity.generate())
    tell(c, REGISTER, c.owner)
    words = recover(c, c.owner, displaced, c.ids)
    c.ledger.enter(words[LIAR])
    fork = c.ledger.fork(c.ledger.size)
    fork.enter(words[CUT_OFF])
    vouch(c, [CUT_OFF], log=fork)
    c.ledger.enter(words[HONEST])
    for word in recover(c, other, heir, [HONEST, LIAR]).values():
        c.ledger.enter(word)
    rejoin(c)
    tell(c, DEREGISTER, displaced)
    for name in (HONEST, CUT_OFF):
        assert [each.files for each in dependents(c.nodes[name].keystore, "key-1", 1)] == [1], name


def test_only_a_decided_limit_of_the_heir_ends_the_givers_kept_one(c, earlier):
    giver = earlier[0]
    words, fork = recover(c, giver, c.owner, c.ids), c.ledger.fork(c.ledger.size)
    fork.enter(limit(c, giver, 2))
    lower = limit(c, c.owner, 1)
    vouch(c, [CUT_OFF], log=fork)
    for word in words.values():
        c.ledger.enter(word)
    rejoin(c)
    node = c.nodes[CUT_OFF]
    request = SimpleNamespace(owner="alice", key_id="key-1", name="notes", epoch=1, slot_count=1)
    request.owner_identity = node.control.identity("alice")
    with pytest.raises(RefusedError, match="no longer allows epoch 1"):
        node.control.require(lambda names: check_slots(names, request, 2, with_data=False))
    c.ledger.enter(lower)
    vouch(c, [CUT_OFF])
    assert node.changes.committed(CipherValue.of(lower).topic) is None
    with pytest.raises(RefusedError, match="no longer allows epoch 1"):
        node.control.require(lambda names: check_slots(names, request, 2, with_data=False))
