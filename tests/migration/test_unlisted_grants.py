"""Grants from before the upgrade are in no list. The custodians' own lists of revoked grants enter the ledger."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.migration.revocation_lists import COVERED, judge_list
from keyquorum_core.operators.bulletin import sign_bulletin
from tests.support.bed.clock import START
from tests.support.migration.committees import migrate, older_committee
from tests.support.rights import owners_changes
from tests.support.rights.owners_changes import lying_list
from tests.support.scenes.changes import enter, show
from tests.support.vendor import bulletin, inventory_json, reference_json


class MigratedScene(owners_changes.Scene):
    """The hospital has two grants in the format of release 0.2. The custodians' own lists revoke the second."""

    @staticmethod
    def found(folder, *_, clock):
        committee = older_committee("three-without-a-key", folder, clock)
        for kind, body in (("reference-values", reference_json()), ("inventory", inventory_json())):  # today's chip
            document = sign_bulletin(bulletin(kind, body, 2), [committee.operator.identity])
            (committee.folder / f"{kind}.json").write_bytes(document)
        migrate(committee).close()
        return committee

    def __init__(self, folder):
        super().__init__(folder)
        self.old, self.old_revoked = self.grant(), self.grant()
        for node in self.committee.nodes.values():
            with node.keystore.transaction():
                row = "hospital", Grant.peek(self.old_revoked).id, START
                node.keystore.change("INSERT INTO revoked_grants VALUES (?, ?, ?)", *row)
        self.committee.close()
        self.committee.open_all()
        self.reopened()


@pytest.fixture
def scene(tmp_path):
    made = MigratedScene(tmp_path)
    yield made
    made.committee.close()


def test_a_listed_grant_ends_the_older_ones_that_were_never_listed(scene):
    scene.serves(scene.old)
    narrow = scene.listed(outputs={"mean": 8})
    scene.refuses_grant(scene.old, "REVOKED")
    enter(scene.committee, scene.withdrawal(narrow), scene.listing())
    scene.refuses_grant(scene.old, "REVOKED")


@pytest.mark.parametrize("digest", ["", "ab" * 32], ids=["removed", "replaced"])
def test_grants_end_with_their_data_sets_name(scene, digest):
    enter(scene.committee, scene.listing(digest=digest))
    scene.refuses_grant(scene.old, "REVOKED")
    enter(scene.committee, scene.listing())  # the owner pushes the first data set again
    scene.refuses_grant(scene.old, "REVOKED")
    scene.serves(scene.listed())


def forget_revocations(scene):
    """What a restored or new custodian knows: its list begins now."""
    scene.committee.clock.now += 10
    with scene.node.keystore.transaction():
        scene.node.keystore.change("DELETE FROM revoked_grants")
    scene.committee.nodes.pop("ch-1").close()
    scene.committee.open("ch-1")
    scene.reopened()


def offers(node):
    return [content for each in node.changes.offers for content in each()]


@pytest.mark.slow
def test_grants_of_the_older_release_survive_a_lost_list_and_so_do_their_revocations(scene):
    committee = scene.committee
    forget_revocations(scene)
    scene.refuses_grant(scene.old, "STALE")
    enter(committee, *offers(committee.nodes[scene.second]))
    scene.refuses_grant(scene.old, "STALE")  # one custodian's list could leave out anything
    enter(committee, *offers(scene.node))
    scene.refuses_grant(scene.old, "STALE")  # this list is younger than the grant
    enter(committee, *offers(committee.nodes[scene.third]))
    scene.serves(scene.old)
    scene.refuses_grant(scene.old_revoked, "REVOKED")
    assert [offers(node) for node in committee.nodes.values()] == [[], [], []]


def test_a_listed_grant_needs_no_list_of_revocations(scene):
    grant = scene.listed()
    forget_revocations(scene)
    scene.serves(grant)


@pytest.mark.slow
def test_an_honest_list_is_not_complete_through_what_a_fork_has(scene):
    committee, entry = scene.committee, f"hospital/{Grant.peek(scene.old_revoked).id}"
    forget_revocations(scene)
    fork = committee.ledger.fork(committee.ledger.size)
    fork.enter(lying_list(committee, scene.third, entry))
    show(committee, [scene.second], [scene.second, scene.third], fork)
    enter(committee, lying_list(committee, scene.third), *offers(committee.nodes[scene.second]), names=["ch-1"])
    with pytest.raises(KeyquorumError) as caught:
        scene.node.gate.release(scene.hidden(scene.old_revoked, committee.ledger, None))
    assert caught.value.reason in (Reason.STALE, Reason.REVOKED)


def test_the_list_of_a_replaced_custodian_does_not_count_for_its_successor(scene):
    committee = scene.committee
    enter(committee, lying_list(committee, scene.second))
    changes, content = scene.node.changes, lying_list(committee, scene.third)
    assert COVERED in judge_list(content, changes).derived_entries
    successor = replace(committee.roster.custodian(scene.second), identity=Identity.generate().public)
    custodians = tuple(successor if each.id == scene.second else each for each in committee.roster.custodians)
    later = SimpleNamespace(roster=replace(committee.roster, custodians=custodians), newest=changes.newest)
    assert COVERED not in judge_list(content, later).derived_entries
    node = committee.nodes[scene.second]
    enter(committee, *offers(node))
    assert node.revoked_grants.offers(node.changes, scene.second, Identity.generate(), START)
