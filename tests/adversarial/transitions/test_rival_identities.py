"""An owner loses its key and joins again. No later transfer brings back what the new identity has ended (G9)."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from keyquorum.data.listing import Listing, revocation_report
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.data.store import Store
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from tests.adversarial.owners import test_transfers
from tests.adversarial.owners.test_unwanted_transfers import session_of
from tests.adversarial.transitions.test_former_heirs import adds_grant, alices_service
from tests.support.scenes.changes import enter, owners_change

template, scene = test_transfers.template, test_transfers.scene


def listing_of(scene, keys):
    return asyncio.run(Listing.of(session_of(scene, keys, scene.header)))


def pushes(scene, keys, name):
    asyncio.run(listing_of(scene, keys).name(scene.sealed(keys, name=name)))


@pytest.mark.parametrize("to_bob", [False, True])
@pytest.mark.parametrize("command", ["push", "remove by digest", "push another name"])
def test_a_recovery_brings_back_no_grant_of_a_removed_or_replaced_data_set(scene, monkeypatch, command, to_bob):
    """The coordinator keeps the data set."""
    monkeypatch.setattr(Store, "remove", AsyncMock())
    header, grant = scene.recoverable, adds_grant(scene, scene.hospital, scene.hospital)
    again = scene.admit("hospital")
    if command == "remove by digest":
        asyncio.run(StorageMethods(session_of(scene, again, header)).data_remove(header.digest, force=True))
    else:
        pushes(scene, again, "scans" if command == "push" else "notes")
    heir = scene.bob if to_bob else again
    if to_bob:
        scene.transfer(again)
    scene.transfer(heir=heir, by_operators=True)
    expected = ["ok" if command == "push another name" else Reason.REVOKED, "ok"]
    grants = grant, adds_grant(scene, heir, heir)
    assert [scene.uses(each, header) for each in grants] == expected
    scene.transfer(heir, scene.admit("carol"), name=heir.name)
    scene.continues()
    assert [scene.uses(each, header) for each in grants] == expected


def test_a_revocation_by_name_holds_if_a_third_owner_inherits_from_both(scene):
    committee, lost = scene.committee, scene.committee.owner
    value, runs = alices_service(scene)
    enter(committee, owners_change(committee, lost.identity, value))
    again = scene.admit("alice")
    with revocation_report() as report:
        asyncio.run(listing_of(scene, again).end_services(report, "model"))
    scene.transfer(again, name="alice")
    scene.transfer(lost, name="alice", by_operators=True)
    assert runs() is Reason.REVOKED


def test_a_second_recovery_stops_an_inherited_grant_if_both_identities_have_used_its_name(scene):
    """The ledger does not show which of the two had the owner's name last."""
    other = replace(scene.hospital, identity=Identity.generate())
    pushes(scene, other, "scans")
    inherited = adds_grant(scene, scene.hospital, scene.hospital)
    scene.transfer()
    own = adds_grant(scene, scene.bob, scene.bob)
    scene.transfer(other, by_operators=True)
    assert [scene.uses(each, scene.recoverable) for each in (inherited, own)] == [Reason.REVOKED, "ok"]


def test_a_push_that_a_continuation_loses_still_ends_the_grant(scene):
    grant, again = adds_grant(scene, scene.hospital, scene.hospital), scene.admit("hospital")
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    pushes(scene, again, "scans")
    scene.continues(*before)
    scene.transfer(heir=again, by_operators=True)
    assert scene.uses(grant, scene.recoverable) is Reason.REVOKED


@pytest.mark.parametrize("name", ["bob", "hospital"])
def test_grants_go_on_beside_the_heirs_own_data_and_after_a_push_of_the_same_data(scene, name):
    grant, heir = adds_grant(scene, scene.hospital, scene.hospital), scene.admit(name)
    if name == "bob":
        pushes(scene, heir, "scans")
    scene.transfer(heir=heir, by_operators=True)
    asyncio.run(listing_of(scene, replace(heir, name="hospital")).name(scene.recoverable))
    assert scene.uses(grant, scene.recoverable) == "ok"
