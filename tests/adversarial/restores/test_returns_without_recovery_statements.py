"""Several witnesses, and a restored custodian that returns without some testimonies."""

import shutil

import pytest

from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.errors import Reason
from tests.support.ceremonies import Destroy, refused
from tests.support.data_sets import FIVE
from tests.support.restores.custodians import ME, listed, offers, return_with, scene, withdrawal
from tests.support.scenes import restoring
from tests.support.scenes.changes import ask, enter
from tests.support.scenes.transitions import (
    DAY,
    add_witness,
    approve,
    asked,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

__all__ = ["scene"]
pytestmark = pytest.mark.slow


def with_witnesses(c, count):
    """Every roster that a restored custodian looks at has them."""
    names = [f"w{n}" for n in range(count)]
    witnesses = tuple(add_witness(c, name) for name in names)
    for _ in range(2):
        next_roster(c, witnesses=witnesses)
        vouch(c, keys=names)
        enter(c, *offers(c), cosigners=c.ids)
    return names


def restore_beside(c, backup, *present):
    restoring.wreck_and_restore(c, ME, backup)
    c.ledger.enter(c.roster_envelope)
    for name in c.ids:
        c.open(name, shown=False)
    vouch(c, [ME, *present])
    approve(c.nodes[ME], "restore")
    return_with(c, *present)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("count", [0, 1, 3])
def test_a_return_without_a_testimony_undoes_no_decided_withdrawal(scene, count):
    c = scene.committee
    (_, honest, liar), witnesses = c.ids, with_witnesses(c, count)
    grant = listed(scene, not_after=c.clock.now + 9 * DAY)
    backup, fork, ending = restoring.back_up(c, ME), c.ledger.fork(c.ledger.size), withdrawal(scene, grant)
    c.ledger.enter(ending)
    vouch(c, [ME, honest], [liar])  # the witnesses never see it
    digest = name_of(ending).digest
    assert ask(c, changes=[digest], names=[ME, honest]).confirmation(digest).outcome is ChangeOutcome.DECIDED
    c.ledger = fork
    restore_beside(c, backup, liar)
    for _ in range(6):
        c.clock.now += DAY // 2
        vouch(c, [ME], [liar, *witnesses])
    assert knowing_decided(c, ending) == {honest}
    del fork.witnesses[honest]
    c.nodes.pop(honest).close()  # it gets no request
    scene.node, scene.evidence = c.nodes[ME], c.evidence(scene.worker, Identity.generate())
    refused(Reason.LEDGER_UNWITNESSED, scene.node.gate.release, scene.request(grant=grant))
    assert not serving(c, [ME])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way_out", ["returns", "is replaced"])
def test_a_restored_custodian_serves_once_the_absent_one(scene, way_out):
    c = scene.committee
    (_, away, other), witnesses = c.ids, with_witnesses(c, 3)
    restore_beside(c, restoring.back_up(c, ME), other)
    vouch(c, [ME, other], witnesses)
    if way_out == "is replaced":
        c.close()
        shutil.rmtree(c.directory(away))
        next_roster(c, replace=away, witnesses=c.roster.independent)
    for _ in range(2):
        vouch(c, keys=witnesses)
        for node in c.nodes.values():
            if asked(node, "lost-custodian"):
                approve(node, "lost-custodian")
    assert serving(c) == set(c.ids)


@pytest.mark.parametrize("scene", [(FIVE, 3)], indirect=True)
def test_five_with_witnesses_restore_one_while_another_is_away(scene):
    c = scene.committee
    witnesses = with_witnesses(c, 3)
    restore_beside(c, restoring.back_up(c, ME), *c.ids[2:])
    vouch(c, [ME, *c.ids[2:]], witnesses[:2])
    assert ME in serving(c)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("trick", ["none", "drop the others", "replace the others"])
def test_a_minority_of_witnesses_keeps_no_fork_alive(scene, trick):
    c = scene.committee
    (_, honest, liar), witnesses = c.ids, with_witnesses(c, 3)
    ending, fork = withdrawal(scene, listed(scene)), c.ledger.fork(c.ledger.size)
    c.ledger.enter(ending)
    vouch(c, [honest], witnesses[1:])
    assert knowing_decided(c, ending) == {honest}
    c.ledger, new = fork, witnesses[1:] if trick == "replace the others" else []
    if trick != "none":
        next_roster(c, witnesses=(c.roster.independent[0], *(add_witness(c, name) for name in new)))
    for _ in range(3):
        c.clock.now += DAY // 2
        vouch(c, [ME], [liar, witnesses[0], *new])
    assert c.nodes[ME].reader.read == fork.size
    assert not serving(c, [ME])


def test_a_return_without_a_testimony_carries_out_an_erasure(scene):
    c = scene.committee
    with_witnesses(c, 3)
    backup = restoring.back_up(c, ME)
    enter(c, merge(list(Destroy(c, "key-1", 1).approve().propose().consents.values())))
    restore_beside(c, backup, c.ids[2])
    vouch(c, keys=["w0", "w1"])
    assert not c.nodes[ME].keystore.select("SELECT 1 FROM seeds")
