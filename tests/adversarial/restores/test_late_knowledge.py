"""Late recovery statements, forged rosters, new boards, and the date of a continuation."""

from contextlib import closing
from dataclasses import replace

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import Reason
from tests.support.bed import cluster as stated
from tests.support.bed.cluster import running_cluster, scene
from tests.support.boards import certificates as members
from tests.support.boards.founded import founded
from tests.support.boards.founded import scene as joined
from tests.support.boards.profiles import copy_profile, program
from tests.support.restores import custodians as disks
from tests.support.restores import older_notices as notices
from tests.support.restores.custodians import ME, offers
from tests.support.restores.skipped_documents import body
from tests.support.rights.runs_after_growth import continued, renewed, run, word
from tests.support.scenes import restoring, transfers
from tests.support.scenes.changes import enter
from tests.support.scenes.transitions import approve, asked, serving, vouch

__all__ = ["founded", "joined", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_a_client_forgets_a_forged_roster_when_the_file_fills_the_gap(scene):
    await stated.next_roster(scene)
    async with program(scene) as client:
        profile, true = client.profile, client.profile.roster
        profile._pin(false := replace(true, expires_at=true.expires_at + 1), b"", {})
        for _ in range(2):
            await stated.next_roster(scene)
        copy_profile(scene, client)
        profile.follow_file()
        await stated.next_roster(scene)
        profile.path.write_text(stated.connect(scene).profile.path.read_text())
        await client.status()
        assert (true.digest in profile.earlier, false.digest in profile.earlier) == (True, False)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("removed", ["owner", "replica"])
def test_the_first_list_on_a_new_board_withdraws_only_those_that_it_removes(joined, tmp_path, removed):
    members.admit_pool(joined)
    peers = {"owner": members.mallory(joined), "replica": members.replica(joined)}
    new = members.new_board(joined, tmp_path)
    if removed == "owner":
        members.agree(joined, owners=["alice"])
    else:
        members.agree(joined, workers={"pod": {"replicas": 0, "region": "eu"}})
    new.board.post(joined.board.listed.envelope)
    assert new.board.members() == joined.board.members()
    assert [name for name, peer in peers.items() if not members.is_admitted(new, peer)] == [removed]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("date", [0, 1])
def test_early_dates_of_one_liar_for_each_roster_bring_back_no_spent_run(tmp_path, date):
    scene = transfers.Scene(tmp_path)
    with closing(scene.committee) as c:
        enter(c, *offers(c))
        grant = scene.listed(runs=1, issued_at=c.clock.now)
        assert run(scene, grant, scene.header, [ME]) == {"ok"}
        c.clock.now += 10
        for step, liar in zip((continued, renewed, renewed), c.ids, strict=True):
            step(c)
            enter(c, word(c, liar, date))
            enter(c, *offers(c))
        notices.restore(c, ME)
        assert run(scene, grant, scene.header, [ME]) == {Reason.GRANT}


def test_an_undecided_lift_that_comes_with_testimonies_frees_no_owner(tmp_path):
    scene = transfers.Scene(tmp_path)
    with closing(scene.committee) as c:
        stolen = scene.hospital.identity.public.fingerprint
        enter(c, *offers(c))
        backup = restoring.back_up(c, ME)
        enter(c, scene.order("revocations", body(stolen)))
        scene.passes(5000)
        lift = scene.order("revocations", body(lifted=[stolen]))
        disks.bring_back(scene, backup)
        decided = c.ledger.size
        before = c.ledger.fork(decided)
        c.ledger.enter(lift)
        vouch(c, [ME])
        nonce, _ = scene.node.restoration.challenge()
        scene.node.restoration.vouch(nonce, restoring.all_say(c, ME, nonce), [lift])
        assert scene.node.bulletins.digest("revocations") == name_of(lift).digest
        for _ in range(2):
            vouch(c, c.ids[1:], log=before)
            for node in c.nodes.values():
                if asked(node, "lost-custodian"):
                    approve(node, "lost-custodian")
        vouch(c, [ME], keys=c.ids[2:])
        assert scene.node.changes.committed_size <= decided
        assert ME in serving(c)
        assert scene.node.revocations.current().find("owner", stolen) is not None
