"""Services run or stay ended through restores, continuations and later recoveries (G6, G9)."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum.data.ledger_changes import revocation_report
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum_core.errors import Reason
from tests.support.bed.clock import START
from tests.support.ceremonies import Make
from tests.support.restores.settings import backed_up
from tests.support.rights.sessions import session_of
from tests.support.rights.transfers import alices_service, scene, template
from tests.support.scenes.changes import enter, owners_change

__all__ = ["scene", "template"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", ["revoke", "update"])
@pytest.mark.parametrize("ends", ["alice/model", "alice/another", "hospital/model"])
def test_a_second_inheritance_brings_back_no_service_that_the_heir_has_ended(scene, command, ends):
    """Alice has lost a key, joined again, and left her name to Bob. The coordinator hides the lost key's service."""
    committee, lost, (owner, name) = scene.committee, scene.committee.owner, ends.split("/")
    value, runs = alices_service(scene)
    enter(committee, owners_change(committee, lost.identity, value))
    scene.transfer()
    scene.transfer(scene.admit("alice"), name="alice")
    session = session_of(scene, replace(scene.bob, name=owner), scene.header)
    session.change_profile(owner=replace(session.profile.owner, actor="bob"))
    listing = asyncio.run(ServiceListing.of(session))
    new = SimpleNamespace(service=SimpleNamespace(name=name), issued_at=START, not_after=2**32)
    asyncio.run(listing.service(new, "ab" * 16))
    if command == "update":
        asyncio.run(listing.end_versions(name, (), "ab" * 16))
    else:
        with revocation_report() as report:
            asyncio.run(listing.end_services(report, name))
    scene.transfer(lost, name="alice", by_operators=True)
    assert runs() == (Reason.REVOKED if ends == "alice/model" else "ok")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("backup", ["before", "after"])
def test_a_service_on_a_retired_epoch_outlasts_a_restore_and_a_continuation(scene, backup):
    committee, (value, runs) = scene.committee, alices_service(scene)
    restore = backed_up(scene) if backup == "before" else None
    enter(committee, owners_change(committee, committee.owner.identity, value))
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    for step in (restore or backed_up(scene), scene.continues):
        step()
        scene.passes(400)
        assert runs() == "ok"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_late", [False, True])
def test_a_continuation_moves_no_late_service_before_the_certificate(scene, is_late):
    """The coordinator holds the ledger's time still."""
    committee, log, (value, runs) = scene.committee, scene.committee.ledger, alices_service(scene)
    certificate, before = Make.rotate(committee, "key-1").confirm().certificate, list(log.contents)
    contents = owners_change(committee, committee.owner.identity, value), certificate
    scene.miss_decisions()
    enter(committee, *(contents[::-1] if is_late else contents))
    scene.passes(400)
    places = {content: index for index, content in log.contents.items()}
    scene.continues(*before, *(places[each] for each in contents))
    assert runs() == (Reason.KEY_STATE if is_late else "ok")
