"""Promise: after an erasure, no honest custodian has anything that opens the gifts of a repair."""

from contextlib import suppress

import pytest

from keyquorum_core.ceremony.rebuild import open_gift
from keyquorum_core.derivation import contributions, root
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.offload import at_once
from tests.support.ceremonies import CONTEXT, derived_by_holders, refused
from tests.support.keys.epochs import five
from tests.support.keys.erasures import CORRUPT, GIVER, TARGET, erasing_steps, prepare
from tests.support.scenes.changes import show

__all__ = ["five"]
pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_a_later_thief_of_the_targets_keystore_gets_no_erased_seed(five):
    repair, destroy = prepare(five)
    key, stolen = derived_by_holders(five, 2), {}
    for store in (five.nodes[name].keystore for name in CORRUPT):
        stolen |= store.seeds(store.epoch("key-1", 2))
    steps = erasing_steps(five, TARGET, destroy, "sign", [name for name in five.ids if name != GIVER])
    with suppress(KeyquorumError):
        repair.request = at_once(steps.propose(repair.envelope, repair.certificate)).statement
        repair.propose_one(GIVER)
        repair.gifts = [repair.give_one(GIVER)]
    show(five)
    assert all(destroy.erase_one(name) for name in five.ids)
    five.close()
    store = five.open(TARGET).keystore
    for _, gift in repair.gifts:
        stolen |= open_gift(repair.plan, gift, store.ceremony_key(repair.id))
    assert root(contributions(stolen, CONTEXT), CONTEXT) != key
    refused(Reason.STATE, store.ceremony_key, repair.id)


@pytest.mark.quick
def test_no_gift_is_made_after_the_receipt(five):
    repair, destroy = prepare(five)
    repair.propose()
    steps = erasing_steps(five, GIVER, destroy, "_gift", five.ids)
    refused(Reason.KEY_STATE, at_once, steps.give(repair.id, repair.request))
