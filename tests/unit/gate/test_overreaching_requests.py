"""Known signers ask for more than their delegation, the quorum rule or the data's epoch allows."""

from dataclasses import replace

import pytest

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import Reason
from keyquorum_core.release.key_request import peek_request
from keyquorum_core.release.slots import MAX_SLOTS
from keyquorum_custodian.decide.permits import Data
from keyquorum_custodian.decide.release.slots import check_slots
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.custodian import THREE
from tests.support.data_sets import Scene, sealing_key_of
from tests.support.rights.teams import own
from tests.support.scenes.changes import show
from tests.support.scenes.slots import slot_request

__all__ = ["own"]


def test_a_wider_delegation_starts_only_when_it_is_decided(own):
    """The coordinator shows the new list in a fork. The decided list has the same member with fewer rights."""
    committee = own.committee
    own.delegate(own.person("submit"))
    committee.logged = lambda request: replace(request, inclusion=committee.ledger.append(request.leaf))
    committee.ledger.enter(own.listing(own.person("submit", "decrypt")))
    request = own.asks(own.alice)
    show(committee, cosigners=committee.ids[:2])
    own.refuses(request, "LEDGER_UNWITNESSED", "delegate")
    show(committee)
    own.serves(request)


def test_a_job_beyond_its_delegation_is_refused_before_a_worker_asks(own):
    job = peek_request(own.runs(own.alice, own.header).manifest).document
    own.delegate(own.person())
    own.node.gate.dry_run().require_delegated(job, [own.header])
    own.delegate(own.person("submit"))
    refused(Reason.DELEGATION, own.node.gate.dry_run().require_delegated, job, [own.header])


def test_a_custodian_with_many_seeds_refuses_the_largest_request_for_slots(own):
    def check(count, seeds):
        own.node.control.require(
            lambda names: check_slots(names, slot_request(own.committee, count), seeds, with_data=False)
        )

    many = 3003  # each custodian's seeds under "7 of 15"
    check(MAX_SLOTS, 2)
    check(1, many)
    refused(Reason.TOO_LARGE, check, MAX_SLOTS, many)


@pytest.fixture
def scene(tmp_path):
    made = Scene(tmp_path, THREE, 2)
    yield made
    made.committee.close()


def test_an_owners_job_under_the_next_epoch_gets_no_data_of_a_destroyed_epoch(scene):
    """For a status, or a recipient that has left, no share is made. So only the check can notice the missing seeds."""
    committee, alice = scene.committee, scene.committee.owner
    committee.generate("old", policy=KeyPolicy(retain_seconds=0))
    header = scene.sealed(alice, to=sealing_key_of(committee, "old"))
    Make.rotate(committee, "old").activate()
    job = scene.job(header, key_id="old", epoch=2)
    scene.node.gate.release(scene.request(header, b"", job))
    Destroy(committee, "old", 1).approve().erase()
    scene.refuses(replace(scene.request(header, b"", job), unheard=True), "KEY_STATE")
    refused(
        Reason.KEY_STATE, scene.node.gate.dry_run().require_data, Data(b"", ((header, None),)), alice.identity.public
    )
