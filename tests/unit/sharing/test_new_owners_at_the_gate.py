"""A transfer gives nothing before it is decided, and nothing to the identity that it retires."""

from dataclasses import replace

import pytest

from keyquorum_core.changes.transfers import OwnerTransfer
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import Reason
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_custodian.decide.permits import Data
from keyquorum_custodian.decide.release.job_starts import START_GRACE
from tests.support.ceremonies import Make, refused
from tests.support.rights.transfers import AlicesService, scene, template
from tests.support.scenes.changes import enter
from tests.support.scenes.transfers import PERIOD

__all__ = ["scene", "template"]


@pytest.mark.parametrize("by_operators", [False, True])
def test_a_revoked_identitys_service_runs_only_if_it_has_handed_over_itself(scene, by_operators):
    """A thief of alice's key may have listed the service."""
    alice, service = scene.committee.owner, AlicesService(scene)
    scene.transfer(alice, name="alice", by_operators=by_operators)
    assert scene.outcome(service.request()) == "ok"
    enter(scene.committee, scene.revocation(alice))
    if by_operators:
        scene.refuses(service.request(), "REVOKED", "revocation")
        refused(Reason.REVOKED, service.status)
    else:
        assert scene.outcome(service.request()) == "ok"
        service.status()


def test_a_retired_identitys_service_opens_no_data_of_its_heir(scene):
    """The finder of alice's lost key lists a service for data that her new identity has sealed."""
    lost, heir = scene.committee.owner, scene.admit("alice")
    header = scene.sealed(heir)
    stealing = AlicesService(scene, header)
    scene.transfer(lost, heir, name="alice", by_operators=True)
    scene.refuses(stealing.request(), "UNKNOWN_OWNER")
    data = Data(b"", ((header, None),))
    refused(Reason.UNKNOWN_OWNER, scene.node.gate.dry_run().require_data, data, lost.identity.public)
    scene.node.gate.dry_run().require_data(data, heir.identity.public)


def test_an_earlier_chains_data_opens_only_when_its_last_transfer_is_decided(scene):
    """Carol's right to the name is decided. Only a fork may have the step that leads from the data to her."""
    carol = scene.admit("carol")
    scene.transfer()
    scene.remove("bob")
    scene.transfer(replace(scene.hospital, identity=Identity.generate()), carol, by_operators=True)
    scene.miss_decisions()
    scene.transfer(scene.admit("bob", identity=scene.bob.identity), carol, name="bob")
    heir = replace(carol, name="hospital")
    assert scene.asks(heir, key_id="key-2") == "ok"
    assert scene.asks(heir, scene.header) is Reason.LEDGER_UNWITNESSED
    scene.restart()
    assert scene.asks(heir, scene.header) == "ok"


def test_a_transfer_that_only_a_lost_log_has_gives_no_key_of_the_name(scene):
    before = list(scene.committee.ledger.contents)
    scene.miss_decisions()
    scene.transfer()
    scene.continues(*before)
    assert scene.asks(scene.bob) == "ok"
    assert scene.asks(scene.heir) is Reason.LEDGER_UNWITNESSED


def test_the_owner_for_drills_inherits_no_name(scene):
    """The coordinator holds that owner's key."""
    content = scene.announce(heir=scene.admit("drill", canary=True))
    scene.passes(PERIOD)
    assert scene.offers() == []
    refused(Reason.CANARY, scene.node.vouching.require_credible, OwnerTransfer.read(peek_bulletin(content)))


# -- a status promises nothing that the gate refuses -------------------------------------------------------------------


def test_the_status_refuses_a_grant_to_an_earlier_identity(scene):
    asker = "bob", scene.bob.identity.public.fingerprint, "key-1", 1
    assert scene.node.gate.dry_run().require_asker(*asker) == scene.bob.identity.public
    scene.admit("bob")
    refused(Reason.GRANT, scene.node.gate.dry_run().require_asker, *asker)


def test_the_status_refuses_a_service_of_the_owner_for_drills_under_a_real_key(scene):
    service = AlicesService(scene)
    service.status()
    scene.admit("alice", canary=True, identity=scene.committee.owner.identity)
    scene.refuses(service.request(), "CANARY", "key")
    refused(Reason.CANARY, service.status)


def test_the_status_refuses_a_service_whose_grace_period_ended_in_an_earlier_log(scene):
    """The new log's roster is dated before the service, so the dates alone would allow it."""
    enter(scene.committee, Make.rotate(scene.committee, "key-1").confirm().certificate)
    scene.passes(START_GRACE - 10)
    service = AlicesService(scene)
    scene.passes(20)
    service.status()
    scene.continues()
    assert scene.node.changes.log_began_at() <= service.manifest.issued_at
    scene.refuses(service.request(), "KEY_STATE", "start")
    refused(Reason.KEY_STATE, service.status)
