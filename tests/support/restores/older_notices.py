"""Notices in backups from before the upgrade."""

from keyquorum_core.ceremony.plan import OrderedBy
from tests.support.ceremonies import Destroy, Make
from tests.support.restores.custodians import offers
from tests.support.scenes.changes import enter, let_ledger_decide, show
from tests.support.scenes.restoring import all_say, wreck_and_restore
from tests.support.scenes.transitions import approve, asked, serving, vouch

DAY = 86400


def restore(committee, name):
    """From a backup that is made now."""
    wreck_and_restore(committee, name)
    committee.ledger.enter(committee.roster_envelope)
    node = committee.open_all()[name]
    show(committee)
    approve(node, "restore")
    nonce, _ = node.restoration.challenge()
    node.restoration.vouch(nonce, all_say(committee, name, nonce))
    for _ in range(2):
        for each in committee.nodes.values():
            if asked(each, "lost-custodian"):
                approve(each, "lost-custodian")
        vouch(committee)
        enter(committee, *offers(committee))
    assert serving(committee) == set(committee.ids)


def upgrade_and_rotate(committee):
    let_ledger_decide(committee)
    enter(committee, *offers(committee))
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    committee.clock.now += 31 * DAY
    show(committee)


def scheduled(committee):
    return Destroy(committee, "key-1", 1, ordered_by=OrderedBy.POLICY)
