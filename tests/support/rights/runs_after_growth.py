"""Counted runs in a cluster that has grown."""

from keyquorum_core.changes.topics import ROSTER
from tests.support.rights.counted_runs import run_of
from tests.support.scenes.changes import show
from tests.support.scenes.transitions import continue_log, next_roster, vouch


def run(scene, grant, header, names):
    """What these custodians say to one more run."""
    scene.passes(0)
    request, outcomes = scene.request(header, grant, scene.job(header, key_id=header.key_id)), set()
    scene.committee.ledger.append(run_of(request).to_bytes())
    show(scene.committee)
    for name in names:
        scene.node = scene.committee.nodes[name]
        outcomes.add(scene.outcome(request))
    return outcomes


def continued(committee):
    continue_log(committee, committee.ledger.checkpoint().checkpoint, committee.ledger.contents)
    assert not vouch(committee)


def renewed(committee):
    next_roster(committee)
    assert not vouch(committee)


def word(committee, name, date):
    node = committee.nodes[name]
    return node.changes.commit_declaration(node.changes.newest(ROSTER), node.identity.public).sign(
        node.identity, committee.roster, date
    )
