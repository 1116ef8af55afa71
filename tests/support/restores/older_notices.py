"""Restores a custodian of a committee in memory from a backup that is made at that moment."""

from tests.support.restores.custodians import offers
from tests.support.scenes.changes import enter, show
from tests.support.scenes.restoring import all_say, wreck_and_restore
from tests.support.scenes.transitions import approve, asked, serving, vouch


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
