"""Lists of older epochs that the replaced keys of custodians have signed."""

from keyquorum_core.encoding.record_fields import write_members
from keyquorum_core.migration.epoch_lists import IMPORTED, KIND, OldEpochs
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from tests.support.ceremonies import certificate_of
from tests.support.renewing import renew
from tests.support.scenes.transitions import enter_offers, knowing_decided, vouch


def import_in_fork(c, fork, stolen, entry):
    roster, now = c.roster, int(c.clock())
    for name, identity in stolen.items():
        body = write_members(OldEpochs(name, roster.digest, (entry,)))
        change = Bulletin(roster.cluster, KIND, 1, now, now + 1, body, cluster_id=roster.cluster_id)
        fork.enter(sign_bulletin(change, [identity]))
    vouch(c, ["ch-1"], keys=stolen, log=fork)
    assert c.nodes["ch-1"].changes.has(IMPORTED)


def false_lists(c, number, digest=""):
    """An import that calls this epoch erased. The attacker takes each key after the one before it is replaced."""
    first, now, lists = c.roster, int(c.clock()), []
    entry = f"key-1/{number}/{digest or certificate_of(c, 'key-1', number)[1].digest}"
    for name in c.ids:
        body = write_members(OldEpochs(name, first.digest, (entry,)))
        change = Bulletin(first.cluster, KIND, 1, now, now + 1, body, cluster_id=first.cluster_id)
        lists.append(sign_bulletin(change, [c.nodes[name].identity]))
        renew(c, name)
        c.ledger.enter(c.roster_envelope)
        enter_offers(c, name)
        assert not vouch(c)
        assert knowing_decided(c, c.roster_envelope) == set(c.ids)
    return lists
