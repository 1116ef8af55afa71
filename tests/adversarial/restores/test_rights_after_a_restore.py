"""Grants, teams and transfers change after a custodian's backup. The restored custodian judges as the others do."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.owners import Withdrawal
from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from tests.support.bed.clock import START
from tests.support.restores.custodians import ME, copy_disk, reset_disk
from tests.support.restores.settings import backed_up
from tests.support.rights import counted_runs as test_counted_runs
from tests.support.rights.teams import own as team
from tests.support.rights.transfers import scene, template
from tests.support.scenes.changes import enter, owners_change, show
from tests.support.scenes.transfers import PERIOD

__all__ = ["scene", "team", "template"]
pytestmark = pytest.mark.slow


@pytest.fixture(params=["backup", "disk"])
def saved(request, tmp_path):
    def copied(scene):
        disk = copy_disk(scene.committee, tmp_path / "disk")
        scene.node = scene.committee.nodes[ME]

        def reset():
            scene.node = reset_disk(scene.committee, disk)
            show(scene.committee)

        return reset

    return backed_up if request.param == "backup" else copied


@pytest.mark.sampled(1)
@pytest.mark.parametrize("by_operators", [False, True])
def test_a_transfer_stays_in_force(scene, saved, by_operators):
    grant, go_back = scene.listed(), saved(scene)
    scene.transfer(by_operators=by_operators)
    enter(scene.committee, scene.revocation(scene.hospital))
    go_back()
    scene.passes(0)
    assert (scene.asks(scene.hospital), scene.asks(scene.heir, scene.recoverable)) == (Reason.SIGNATURE, "ok")
    expected = (Reason.POLICY, Reason.REVOKED) if by_operators else ("ok", "ok")
    assert (scene.asks(scene.heir, scene.header), scene.uses(grant)) == expected


@pytest.mark.sampled(1)
def test_a_cancelled_transfer_does_not_come_back(scene, saved):
    scene.announce()
    go_back = saved(scene)
    cancel = OwnerTransfer("hospital", scene.hospital.identity.public).change(scene.committee.roster, START)
    enter(scene.committee, sign_bulletin(cancel, [scene.hospital.identity]))
    go_back()
    scene.passes(PERIOD)
    assert (scene.offers(), scene.asks(scene.hospital), scene.asks(scene.heir)) == ([], "ok", Reason.SIGNATURE)


def test_a_restored_custodian_counts_a_period_again_and_its_earlier_word_does_not_count(scene):
    scene.announce()
    go_back = backed_up(scene)
    scene.passes(PERIOD)
    own, other, _ = scene.offers()
    enter(scene.committee, own)
    go_back()
    enter(scene.committee, other)
    assert (scene.node.waiting.offers(), scene.asks(scene.heir)) == ([], Reason.SIGNATURE)
    scene.passes(PERIOD)
    enter(scene.committee, *scene.node.waiting.offers())
    assert scene.asks(scene.heir) == "ok"


@pytest.mark.sampled(1)
def test_a_grant_gets_no_used_run_back(scene, saved):
    grant, go_back = scene.listed(runs=2), saved(scene)

    def run():
        scene.passes(0)
        return scene.outcome(test_counted_runs.enter(scene, scene.request(grant=grant)))

    assert run() == "ok"
    go_back()
    assert [run(), run()] == ["ok", Reason.GRANT]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["removal", "withdrawal"])
def test_a_former_member_of_a_team_does_not_come_back(team, saved, how):
    member = team.person()
    team.delegate(member)
    go_back = saved(team)
    team.serves(team.asks(team.alice))
    ending = owners_change(team.committee, team.hospital.identity, Withdrawal(**team.who, ends=(member.id,)))
    enter(team.committee, team.listing() if how == "removal" else ending)
    with pytest.raises(RefusedError) as before:
        team.serves(team.asks(team.alice))
    go_back()
    with pytest.raises(RefusedError) as after:
        team.serves(team.asks(team.alice))
    assert after.value.message == before.value.message
    team.delegate(team.person())
    team.serves(team.asks(team.alice))


def test_a_document_that_was_installed_by_hand_only_restricts_after_a_restore(scene):
    """The admin may have installed a stricter one after the backup, and no testimony would show that."""
    dora, erik = scene.member("aa"), scene.admit("erik", "bb" * 32, identity=Identity.generate())
    by_hand = scene.order("members", {"owner erik": "bb" * 32})
    scene.node.bulletins.accept(by_hand)
    assert (scene.asks(dora), scene.asks(erik)) == (Reason.UNKNOWN_OWNER, "ok")
    backed_up(scene)()
    assert (scene.asks(dora), scene.asks(erik)) == (Reason.UNKNOWN_OWNER, Reason.UNKNOWN_OWNER)
    last = peek_bulletin(by_hand)
    renewed = replace(last, version=last.version + 1, replaces=last.digest)
    scene.node.bulletins.accept(sign_bulletin(renewed, [scene.committee.operator.identity]))
    assert (scene.asks(dora), scene.asks(erik)) == (Reason.UNKNOWN_OWNER, "ok")
