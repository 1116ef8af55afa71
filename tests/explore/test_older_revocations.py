"""Tests that what was revoked before the upgrade stays revoked, in every order of events.

The search is about the operators' list. Whole custodians then run short stories, in which an owner also revokes a
grant. ``make explore`` has more losses, and all of these stories.
"""

from itertools import permutations

import pytest
from keyquorum_core.legacy.grant_revocation import GrantRevocation

from keyquorum_core.changes import operators_lists
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import RELEASE
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.migration.older_list import OlderList
from keyquorum_custodian.trust.bulletins import Bulletins
from tests.explore.older_revocations import WAITING, Search, broken, stand_in
from tests.support.custodian import THREE
from tests.support.legacy.older_grants import OlderScene
from tests.support.scenes import restoring
from tests.support.scenes.changes import show
from tests.support.scenes.transitions import DAY, approve, asked, enter_offers, next_roster, vouch

pytestmark = pytest.mark.slow


def cases(quick, deep):
    return [*quick, *(pytest.param(each, marks=pytest.mark.release_check) for each in deep if each not in quick)]


def attack(search):
    return next((story for world, story in search.worlds() if broken(world)), None)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("cluster", cases([(2, 1, 2, 2)], [(2, 1, 2, 4), (3, 0, 2, 2), (3, 2, 3, 2)]), ids=str)
def test_no_order_of_events_brings_back_a_revoked_owner(monkeypatch, cluster):
    stand_in(monkeypatch)
    assert attack(Search(*cluster)) is None


@pytest.mark.parametrize("cluster", cases([(3, 0, 2, 1)], [(3, 0, 2, 2)]), ids=str)
def test_an_honest_coordinator_and_a_complete_list_return_everyone_to_service(monkeypatch, cluster):
    stand_in(monkeypatch)
    search = Search(*cluster)
    for world, story in search.worlds():
        if not world.upgraded:
            continue
        healed = search.healed(world)
        # Admins must install the list only if the custodians from before the upgrade are no quorum any more.
        if sum(each.custodian.served_before and each.custodian.mark is None for each in world.seats) < search.needed:
            for at in range(len(world.seats)):
                healed = healed.install(at)
        # A custodian waits for a list that another one's admin has installed.
        for at, seat in enumerate(healed.seats):
            if seat.custodian.mark is WAITING:
                healed = search.healed(healed.install(at))
        assert all(each.custodian.serves for each in healed.seats), story
        assert len(world.older) < 2 or not any(each.custodian.serves_alice for each in healed.seats), story


DEFENCES = {
    "a new custodian waits": (OlderList, "require_known", lambda _: None),
    "a backup's list proves nothing": (Bulletins, "is_by_hand", Bulletins.is_own),
    "a return without testimonies proves nothing": (RestoreState, "unheard", ()),
    "a list keeps the entries of the one before it": (operators_lists, "check_follows", lambda *_: None),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("defence", DEFENCES)
def test_without_a_defence_the_search_finds_an_attack(monkeypatch, defence):
    stand_in(monkeypatch)
    monkeypatch.setattr(*DEFENCES[defence])
    assert attack(Search(2, 1, 2, 1)) is not None


# -- whole custodians --------------------------------------------------------------------------------------------------

ME = "ch-1"
ORDER = [("backup", "restore"), ("restore", "testify"), ("revoke", "upgrade"), ("upgrade", "offers")]
STORIES = [
    " ".join(story)
    for story in permutations(["backup", "revoke", "restore", "testify", "upgrade", "offers"])
    if all(story.index(first) < story.index(then) for first, then in ORDER)
]
QUICK = ["backup revoke restore upgrade testify offers"]


class Story:
    def __init__(self, folder):
        self.scene = OlderScene(folder, THREE, 2)
        self.committee = self.scene.committee
        self.revoked, self.kept = (self.scene.grant(not_after=self.committee.clock.now + DAY) for _ in range(2))
        self.is_revoked = False

    def listed(self, version):
        committee, now = self.committee, self.committee.clock.now
        body = {"revoked": [{"target": "owner", "subject": "a" * 64, "reason": "test", "at": 1}], "lifted": []}
        made = Bulletin("demo", "revocations", version, now, now + DAY, body, cluster_id=committee.roster.cluster_id)
        return sign_bulletin(made, [committee.operator.identity])

    def backup(self):
        self.copy = restoring.back_up(self.committee, ME)

    def revoke(self):
        """It reaches the custodians that are active."""
        ending = GrantRevocation("demo", "hospital", Grant.peek(self.revoked).id).sign(self.scene.hospital.identity)
        self.is_revoked, self.older = True, self.listed(1)
        for node in self.committee.nodes.values():
            if not node.restore_state.restored:
                node.revoked_grants.add(ending, self.committee.clock.now)
                node.bulletins.accept(self.older)

    def restore(self):
        committee = self.committee
        missed, envelope = f"rosters/{committee.roster.version}.json", committee.roster_envelope
        restoring.wreck_and_restore(committee, ME, self.copy)
        (committee.directory(ME) / missed).write_bytes(envelope)
        if committee.roster.cluster_id:
            committee.ledger.enter(committee.roster_envelope)
        for name in committee.ids:
            committee.open(name, shown=False)
        self.cosign()

    def testify(self):
        committee = self.committee
        node = committee.nodes[ME]
        approve(node, "restore")
        nonce, _ = node.restoration.challenge()
        if self.is_revoked and not node.bulletins.digest("revocations"):
            node.bulletins.accept(self.older)  # the testimonies ask its admin for it
        node.restoration.vouch(nonce, restoring.all_say(committee, ME, nonce))
        for each in committee.nodes.values():
            if asked(each, "lost-custodian"):
                approve(each, "lost-custodian")
        self.cosign()

    def upgrade(self):
        next_roster(self.committee, oldest_release=RELEASE)
        self.cosign()

    def offers(self):
        enter_offers(self.committee, *self.committee.ids)
        self.cosign()

    def cosign(self):
        if self.committee.roster.cluster_id:
            vouch(self.committee)
        if self.committee.ledger.size:
            show(self.committee)

    def answers(self, grant):
        """For each custodian, the reason of its refusal, or None."""
        scene, found = self.scene, {}
        scene.evidence = self.committee.evidence(scene.worker, Identity.generate())
        request = scene.request(grant=grant)
        for name, node in self.committee.nodes.items():
            try:
                node.gate.release(request)
            except KeyquorumError as error:
                found[name] = error.reason
            else:
                found[name] = None
        return found


@pytest.mark.sampled(3)
@pytest.mark.parametrize("events", cases(QUICK, STORIES))
def test_whole_custodians_never_serve_a_revoked_grant_and_return_to_service(tmp_path, request, events):
    story = Story(tmp_path / "cluster")
    committee = story.committee
    request.addfinalizer(committee.close)
    for event in events.split():
        committee.clock.now += 10
        getattr(story, event)()
        assert not story.is_revoked or None not in story.answers(story.revoked).values(), event
    committee.ledger.enter(story.listed(2))
    story.cosign()
    for _ in range(2):  # a list is complete once its entries are decided
        story.offers()
    assert set(story.answers(story.revoked).values()) == {Reason.REVOKED}
    assert set(story.answers(story.kept).values()) == {None}
