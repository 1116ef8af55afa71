"""Owners' notices of the data that depends on an epoch."""

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.changes.owners import Notice
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import merge
from keyquorum_core.job.data_notice import DataNotice, slots_file
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_custodian.trust.data_notices import dependents
from tests.support.ceremonies import Make
from tests.support.keys.epochs import by_policy, epochs
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.promises import open_committee
from tests.support.scenes.transitions import DAY

FILE, SLOTS = ("ab" * 32,), (slots_file("alice", "secrets"),)


@pytest.fixture
def committee(tmp_path):
    """Only notices keep a retired epoch of its key."""
    with open_committee(tmp_path, policy=KeyPolicy(retain_seconds=0)) as (made, _):
        yield made


def tell(committee, change, files, ahead=0, until=0, ends=True):
    """The coordinator writes the notice's own date into the leaf. With ``ends``, it lets a waiting period end."""
    committee.clock.now += 1
    at, owner = committee.clock.now + ahead, committee.owner.identity
    said = DataNotice("demo", "key-1", 1, "alice", at * 1000, change, files, until)
    value = Notice(owner="alice", identity=owner.public, notice=said)
    committee.ledger.enter(owners_change(committee, owner, value, replaces=""), at=at if files == SLOTS else None)
    show(committee)
    if said.waits:
        committee.clock.now += 8 * DAY
        show(committee)
        enter(committee, *(waited(committee) if ends else ()))


def waited(committee):
    return [each for node in committee.nodes.values() for each in node.waiting.offers()]


def keeping(committee):
    return {name for name, node in committee.nodes.items() if dependents(node.keystore, "key-1", 1)}


def undecided(committee, content):
    committee.ledger.enter(content)
    for node in committee.nodes.values():
        node.witness.update(committee.ledger.update(node.witness.size))


def notice(c, key, owner, change, files=(), key_id="key-1", epoch=1, number=0, until=0):
    made = DataNotice(c.cluster, key_id, epoch, owner, number or int(c.clock()) * 1000, change, tuple(files), until)
    return owners_change(c, key, Notice(owner=owner, identity=key.public, notice=made))


def revocations(c, version, life, after=None):
    now, replaces = int(c.clock()), name_of(after).digest if after else ""
    body = {"revoked": [], "lifted": []}
    made = Bulletin(
        c.cluster, "revocations", version, now, now + life, body, cluster_id=c.roster.cluster_id, replaces=replaces
    )
    return sign_bulletin(made, [c.operator.identity])


def due(c):
    enter(c, Make.rotate(c, "key-1").confirm().certificate)
    c.clock.now += 31 * DAY
    show(c)


def said(c, change, files=(), until=0):
    c.clock.now += 10
    return notice(c, c.owner.identity, "alice", change, files, until=until)


def erased(c):
    if not keeping(c):
        enter(c, merge(list(by_policy(c).propose().consents.values())))
    return [each for each in c.ids if epochs(c, each)[0][1] == "destroyed"]


def counted(scene):
    return [(each.owner, each.files) for each in dependents(scene.node.keystore, "key-1", 1)]
