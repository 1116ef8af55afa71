"""A revocation that custodians report as in force before they know of any decision."""

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import REVOCATIONS
from tests.support.logs.continuations import last
from tests.support.logs.documents import Cluster
from tests.support.renewing import NEXT, prepared
from tests.support.scenes.changes import ask
from tests.support.scenes.restoring import enrol
from tests.support.scenes.transitions import continue_log, serving, vouch


def read_only(c):
    """Each custodian reads and cosigns, but gets no cosignature of another."""
    for name in c.ids:
        assert not vouch(c, [name])


def revoke(c):
    now, body = int(c.clock()), Cluster.body_revoking("b" * 64)
    change = Bulletin(c.cluster, "revocations", 2, now, now + 86400, body, cluster_id=c.roster.cluster_id)
    c.ledger.enter(content := sign_bulletin(change, [c.operator.identity]))
    return content


def is_in_force(c, content):
    read_only(c)
    digest = name_of(content).digest
    return ask(c, changes=[digest]).confirmation(digest, restricts=True).outcome is ChangeOutcome.IN_FORCE


def keeping_after_loss(c, content):
    continue_log(c, last(c.ledger), [index for index, each in c.ledger.contents.items() if each != content])
    assert not vouch(c)
    assert serving(c) == set(c.ids)
    return {name for name, node in c.nodes.items() if node.bulletins.known(REVOCATIONS).upcoming}


def renew_unseen(c, name):
    card = prepared(c, name).card
    c.close()
    enrol(c, card.custodian, NEXT)
    c.ledger.enter(c.roster_envelope)
