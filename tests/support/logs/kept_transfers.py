"""Transfers that custodians keep from a fork."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import CipherValue
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.logs.continuations import last
from tests.support.logs.forks import CUT_OFF, HONEST, LIAR
from tests.support.scenes.changes import acceptance, owners_change
from tests.support.scenes.transitions import DAY, approve, continue_log, enter_offers, serving, vouch


def limit(c, keys, oldest):
    value = CipherValue(owner="alice", identity=keys.identity.public, key_id="key-1", name="notes", oldest=oldest)
    return owners_change(c, keys.identity, value)


def recover(c, giver, heir, readers):
    """Operators transfer the name alice. Returns the words of ``readers``, after the waiting period."""
    value = OwnerTransfer("alice", giver.identity.public, "alice", heir.identity.public.fingerprint, True)
    content = sign_bulletin(value.change(c.roster, int(c.clock())), [c.operator.identity])
    c.ledger.enter(content)
    c.ledger.enter(acceptance(c, heir, content))
    for _ in range(16):
        vouch(c, readers, ["w1"])
        words = {name: c.nodes[name].waiting.offers() for name in readers}
        c.clock.now += DAY // 2
    return {name: word for name, (word,) in words.items()}


def rejoin(c):
    vouch(c, [HONEST, LIAR], ["w1"])
    continue_log(c, last(c.ledger), c.ledger.contents)
    vouch(c)
    approve(c.nodes[CUT_OFF], "continuation")
    vouch(c)
    enter_offers(c, *c.ids)
    c.clock.now += 3 * DAY
    vouch(c)
    assert serving(c) == set(c.ids)


@pytest.fixture
def earlier(c):
    return [replace(c.owner, identity=Identity.generate()) for _ in range(2)]
