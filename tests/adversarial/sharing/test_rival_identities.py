"""An owner loses its key and joins again. No later transfer brings back what the new identity has ended (G9)."""

import asyncio
from contextlib import nullcontext, suppress
from dataclasses import replace

import pytest

from keyquorum.data.ledger_changes import revocation_report
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason, RefusedError, StateError
from tests.support.restores.settings import backed_up
from tests.support.rights.sessions import by_name, listing_of, pushes, session_of
from tests.support.rights.transfers import adds_grant, alices_service, replace_a_custodian, scene, template
from tests.support.scenes.changes import enter, owners_change

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("to_bob", [False, True])
@pytest.mark.parametrize("command", ["push", "remove by digest", "push another name"])
def test_a_recovery_brings_back_no_grant_of_a_removed_or_replaced_data_set(scene, command, to_bob):
    """The coordinator keeps the data set."""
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


@pytest.mark.quick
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


@pytest.mark.quick
def test_a_second_recovery_stops_an_inherited_grant_if_both_identities_have_used_its_name(scene):
    """The ledger does not show which of the two had the owner's name last."""
    other = replace(scene.hospital, identity=Identity.generate())
    pushes(scene, other, "scans")
    inherited = adds_grant(scene, scene.hospital, scene.hospital)
    scene.transfer()
    own = adds_grant(scene, scene.bob, scene.bob)
    scene.transfer(other, by_operators=True)
    assert [scene.uses(each, scene.recoverable) for each in (inherited, own)] == [Reason.REVOKED, "ok"]


@pytest.mark.quick
def test_a_push_that_a_continuation_loses_still_ends_the_grant(scene):
    grant, again = adds_grant(scene, scene.hospital, scene.hospital), scene.admit("hospital")
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    pushes(scene, again, "scans")
    scene.continues(*before)
    scene.transfer(heir=again, by_operators=True)
    assert scene.uses(grant, scene.recoverable) is Reason.REVOKED


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["bob", "hospital"])
def test_grants_go_on_beside_the_heirs_own_data_and_after_a_push_of_the_same_data(scene, name):
    grant, heir = adds_grant(scene, scene.hospital, scene.hospital), scene.admit(name)
    if name == "bob":
        pushes(scene, heir, "scans")
    scene.transfer(heir=heir, by_operators=True)
    asyncio.run(listing_of(scene, replace(heir, name="hospital")).name(scene.recoverable))
    assert scene.uses(grant, scene.recoverable) == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("to_bob", [False, True])
@pytest.mark.parametrize("command", ["push", "remove by name", "remove by digest"])
def test_a_recovery_gives_no_name_back_to_a_removed_or_replaced_data_set(scene, command, to_bob):
    """The heir would read the old data by that name, and grant it."""
    adds_grant(scene, scene.hospital, scene.hospital)
    heir = again = scene.admit("hospital")
    old, new, listing = scene.recoverable, scene.sealed(again, name="scans"), listing_of(scene, again)
    asyncio.run(listing.remove_earlier(old) if command == "remove by digest" else listing.name(new))
    if command == "remove by name":
        asyncio.run(listing.remove(new, by_name=True))
    if to_bob:
        scene.transfer(again)
        heir = scene.heir
    scene.transfer(heir=scene.bob if to_bob else again, by_operators=True)
    assert by_name(scene, heir, old) is Reason.DIGEST
    if command == "push":
        assert by_name(scene, heir, new) == (Reason.DIGEST if to_bob else "ok")
        adds_grant(scene, heir, heir)
        assert by_name(scene, heir, old) is Reason.DIGEST
    asyncio.run(listing_of(scene, heir).name(old))
    assert by_name(scene, heir, old) == "ok"
    carol = scene.admit("carol")
    scene.transfer(heir, carol, name="bob" if to_bob else "hospital")
    assert by_name(scene, replace(carol, name="hospital"), old) == "ok"


def test_a_removal_holds_after_the_heir_has_used_the_name_for_its_own_data(scene):
    adds_grant(scene, scene.hospital, scene.hospital)
    scene.transfer(scene.admit("hospital"))
    new, listing = scene.sealed(scene.heir, name="scans"), listing_of(scene, scene.heir)
    asyncio.run(listing.name(new))
    asyncio.run(listing.remove(new, by_name=True))
    pushes(scene, scene.bob, "scans")
    scene.transfer(by_operators=True)
    assert by_name(scene, scene.heir, scene.recoverable) is Reason.DIGEST
    asyncio.run(listing_of(scene, scene.heir).name(scene.recoverable))
    assert by_name(scene, scene.heir, scene.recoverable) == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["push", "remove by digest"])
def test_a_change_that_a_continuation_loses_still_disputes_the_name(scene, command):
    adds_grant(scene, scene.hospital, scene.hospital)
    again, before = scene.admit("hospital"), list(scene.committee.ledger.contents)
    scene.miss_decisions()
    if command == "push":
        pushes(scene, again, "scans")
    else:
        asyncio.run(listing_of(scene, again).remove_earlier(scene.recoverable))
    scene.continues(*before)
    scene.transfer(heir=again, by_operators=True)
    assert by_name(scene, again, scene.recoverable) is Reason.DIGEST
    asyncio.run(listing_of(scene, again).name(scene.recoverable))
    assert by_name(scene, again, scene.recoverable) == "ok"


def test_the_removal_of_an_older_version_gives_no_name_back(scene):
    """The coordinator lists that version as an unfinished upload. Its removal would sign the name's value again."""
    adds_grant(scene, scene.hospital, scene.hospital)
    again, older = scene.admit("hospital"), replace(scene.recoverable, digest="a" * 64)
    listing = listing_of(scene, again)
    asyncio.run(listing.remove_earlier(scene.recoverable))
    scene.transfer(heir=again, by_operators=True)
    with suppress(RefusedError):
        asyncio.run(listing.remove(older, by_name=False))
    assert by_name(scene, again, scene.recoverable) is Reason.DIGEST
    asyncio.run(listing.name(scene.recoverable))
    asyncio.run(listing.remove(older, by_name=False))
    assert by_name(scene, again, scene.recoverable) == "ok"


def test_a_removal_that_is_delayed_over_a_recovery_takes_the_name_and_the_grants(scene, monkeypatch):
    """The removal goes on to release the epoch, with a later number than the push has."""
    again, header, grants = scene.admit("hospital"), scene.recoverable, []

    async def inherit_and_push(*_, **__):
        scene.transfer(heir=again, by_operators=True)
        await (await ServiceListing.of(session_of(scene, again, header))).name(header)
        grants.append(adds_grant(scene, again, again))

    monkeypatch.setattr("keyquorum.data.storage_methods.require_unused", inherit_and_push)
    asyncio.run(StorageMethods(session_of(scene, again, header)).data_remove(header.digest))
    assert scene.uses(grants[0], header) is Reason.REVOKED
    with pytest.raises(StateError, match="was removed"):
        by_name(scene, again, header)


def test_an_inherited_name_holds_beside_the_heirs_own_data(scene):
    adds_grant(scene, scene.hospital, scene.hospital)
    pushes(scene, scene.bob, "scans")
    scene.transfer()
    assert by_name(scene, scene.heir, scene.recoverable) == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["scans", "notes"])
def test_a_push_holds_for_the_heir_of_one_who_has_lost_the_name(scene, name):
    """Bob inherits the name, pushes and leaves. Carol gets the name by another identity, and then inherits from him."""
    grant, carol = adds_grant(scene, scene.hospital, scene.hospital), scene.admit("carol")
    second = scene.admit("hospital")
    scene.transfer(scene.admit("hospital"))
    pushes(scene, scene.heir, name)
    scene.remove("bob")
    scene.transfer(second, carol, by_operators=True)
    scene.transfer(scene.bob, carol, name="bob", by_operators=True)
    scene.transfer(heir=carol, by_operators=True)
    assert scene.uses(grant, scene.recoverable) == (Reason.REVOKED if name == "scans" else "ok")
    assert by_name(scene, replace(carol, name="hospital"), scene.recoverable) == (
        Reason.DIGEST if name == "scans" else "ok"
    )
    assert scene.uses(adds_grant(scene, carol, carol), scene.recoverable) == "ok"
    asyncio.run(listing_of(scene, replace(carol, name="hospital")).name(scene.recoverable))
    assert by_name(scene, replace(carol, name="hospital"), scene.recoverable) == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["a new custodian", "a restore"])
@pytest.mark.parametrize("name", ["scans", "notes"])
def test_a_later_custodian_finds_the_same_rivals(scene, name, then):
    grant, again = adds_grant(scene, scene.hospital, scene.hospital), scene.admit("hospital")
    restore = backed_up(scene)
    pushes(scene, again, name)
    scene.transfer(again)
    scene.transfer(by_operators=True)
    if then == "a restore":
        restore()
    else:
        replace_a_custodian(scene, scene.bob)
    assert scene.uses(grant, scene.recoverable) == (Reason.REVOKED if name == "scans" else "ok")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["eve", "hospital"])
def test_a_giver_that_never_had_the_name_is_no_rival(scene, name):
    grant, eve = adds_grant(scene, scene.hospital, scene.hospital), scene.admit("eve")
    pushes(scene, replace(eve, name=name), "scans")
    # The change enters the ledger, and only then does the client report that Eve is not the hospital.
    with pytest.raises(RefusedError, match="another identity as hospital") if name == "hospital" else nullcontext():
        asyncio.run(listing_of(scene, replace(eve, name=name)).remove_earlier(scene.recoverable))
    scene.transfer()
    scene.transfer(eve, name="eve")
    assert (scene.uses(grant, scene.recoverable), by_name(scene, scene.heir, scene.recoverable)) == ("ok", "ok")
