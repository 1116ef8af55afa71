"""A restriction reaches the custodians although the coordinator refuses it, or denies that its subject exists."""

import asyncio
import secrets
from types import SimpleNamespace

import pytest

import keyquorum
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.changes.approvals import decision
from keyquorum_core.changes.cancellations import CANCELLED, ceremony_topic
from keyquorum_core.changes.owners import cancelled_job, data_set_topic
from keyquorum_core.errors import Reason, StateError, UnavailableError
from tests.support.ceremonies import refused
from tests.support.lies.liar import Liar, Lie

pytestmark = pytest.mark.slow
CANCEL = "/keyquorum.v1.Jobs/Cancel"
ENTER = "/keyquorum.v1.Changes/Enter"
GET = "/keyquorum.v1.DataStore/Get"


@pytest.fixture
def deceived(running):
    """The owner's client behind a lying coordinator, and another one that reaches the real coordinator."""
    layout, liar = running.layout, Liar(running.layout)
    profile, passphrase = layout.profile.with_name("deceived.toml"), layout.owner_passphrase.read_text().strip()
    try:
        with running.connect() as honest:
            profile.write_text(layout.profile.read_text().replace(honest.profile.coordinator, liar.address))
            with keyquorum.connect(profile, passphrase=passphrase) as client:
                yield SimpleNamespace(liar=liar, client=client, honest=honest)
    finally:
        liar.close()


def in_ledger(client, topic):
    async def ask():
        connection = ClientConnection(client.profile, client.profile.principal("operator").tls)
        try:
            return (await ClusterChanges(connection, client.profile).read([topic])).statements.newest(topic)
        finally:
            await connection.close()

    return asyncio.run(ask())


@pytest.mark.parametrize("reason", [Reason.STATE, Reason.NOT_FOUND])
def test_a_job_is_cancelled_whatever_the_coordinator_answers(running, deceived, job, reason):
    waiting = deceived.honest.submit(job, key=running.key, regions=["ch"]).job
    with deceived.liar.refusing(CANCEL, 0, StateError(reason, "it is too late")):
        error = refused(reason, deceived.client.cancel, f" {waiting.id.upper()}\N{ZERO WIDTH SPACE}")
    assert error.as_dict()["details"] == {"confirmed": "true"}
    assert in_ledger(deceived.honest, cancelled_job(waiting.manifest.owner_identity, waiting.id)).digest
    assert deceived.honest.cancel(waiting).cancellation_confirmed


def test_a_withheld_cancellation_is_not_confirmed(running, deceived, job):
    waiting = deceived.honest.submit(job, key=running.key, regions=["ch"])
    with deceived.liar.lying(ENTER, Lie.DROP, ()):
        assert deceived.client.cancel(waiting).as_dict()["confirmed"] is False
        assert deceived.honest.delete(waiting)
        assert refused(Reason.NOT_FOUND, deceived.client.cancel, "a" * 26).details["confirmed"] == "false"


def test_a_request_for_approvals_is_refused_although_the_coordinator_cannot_list_it(running, deceived, job):
    def fail_to_list(answer):
        if not answer.statements:
            raise StateError(Reason.STATE, "no list")

    digest = secrets.token_hex(32)
    with deceived.liar.editing("Changes/State", fail_to_list):
        with pytest.raises(keyquorum.KeyquorumError):
            deceived.client.approvals()
        assert deceived.client.approve(digest.upper(), refuse="stolen").state == "refused"
    owner = deceived.honest.cancel(deceived.honest.submit(job, key=running.key, regions=["ch"])).manifest.owner_identity
    assert in_ledger(deceived.honest, decision(digest, owner.fingerprint)).value.endswith("stolen")


def test_a_ceremony_is_cancelled_although_the_coordinator_calls_it_too_late(deceived):
    ceremony = secrets.token_hex(16)
    with deceived.liar.refusing("/keyquorum.v1.Keys/CancelCeremony", 0, StateError(Reason.STATE, "it is too late")):
        error = refused(Reason.STATE, deceived.client.ceremony_cancel, ceremony)
    assert "has cancelled the ceremony anyway" in error.next_step
    assert in_ledger(deceived.honest, ceremony_topic(ceremony)).value == CANCELLED


@pytest.mark.parametrize(
    ("lie", "force"), [(StateError(Reason.NOT_FOUND, "no"), False), (UnavailableError(Reason.STORAGE, "no"), True)]
)
def test_a_data_set_loses_its_name_although_the_coordinator_hides_it(running, deceived, job, tmp_path, lie, force):
    owner, name, sealed = deceived.honest, f"hidden-{secrets.token_hex(4)}", tmp_path / "hidden.kqs"
    owner.encrypt(running.key, job, sealed, classification="research", name=name)
    stored = owner.data_push(sealed)
    owner.grant_create(name, to=owner.profile.principal("owner").name, until="1h", unrestricted=True)
    waiting = owner.cancel(owner.submit(job, key=running.key, regions=["ch"]))
    topic = data_set_topic(waiting.manifest.owner_identity, waiting.owner, name)
    with deceived.liar.refusing(GET, 0, StateError(Reason.NOT_FOUND, "no")):
        refused(Reason.STATE, lambda: deceived.client.data_remove(name, end_grants=False))
    assert in_ledger(owner, topic).value
    with deceived.liar.refusing(GET, 0, lie):
        error = refused(lie.reason, lambda: deceived.client.data_remove(name, force=force))
    assert "revoked its grants" in error.next_step
    assert not in_ledger(owner, topic).value
    owner.data_remove(stored.digest)
