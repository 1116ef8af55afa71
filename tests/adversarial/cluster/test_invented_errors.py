"""The coordinator's errors never stand in for what custodians have signed."""

from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

import keyquorum
from keyquorum.admin.keys import ceremonies
from keyquorum.admin.revocations.subjects import resolve
from keyquorum.cluster.connection import ClientConnection
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.boards.processes import derive, guarded
from tests.support.cluster import KEY
from tests.support.custodian import PASSPHRASE
from tests.support.keys.earlier_quorums import bobs_profile, push, warnings, with_bob
from tests.support.lies import liar
from tests.support.rights.services import owners

__all__ = ["guarded", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


class DeniesOwners(liar.Liar):
    """Answers each question about an owner with an error."""

    def _answer(self, rpc, requests, context):
        sent = list(requests)
        if rpc.endswith("/State") and liar.StateRequest.FromString(sent[0]).question.owner:
            self.told += 1
            liar._fail(context, RefusedError(Reason.UNKNOWN_OWNER, "the cluster has no such owner"))
        yield from super()._answer(rpc, iter(sent), context)


def test_an_error_hides_no_approval(guarded):
    running, approver = guarded
    with running.connect() as alice, keyquorum.connect(approver, passphrase=PASSPHRASE) as hospital:
        hospital.approve(alice.approval_ask("hospital", "ticket", key=KEY, classification="research").digest)
        front, deceived = DeniesOwners(running.layout), approver.with_name("deceived.toml")
        deceived.write_text(approver.read_text().replace(alice.profile.coordinator, front.address))
        assert derive(alice)
        try:
            with keyquorum.connect(deceived, passphrase=PASSPHRASE) as client, suppress(KeyquorumError):
                assert [(each.state, each.approved_by) for each in client.approvals()] == [("approved", ("hospital",))]
        finally:
            front.close()
        assert front.told


async def test_an_error_hides_no_heir_from_a_revocation(owners, caplog):
    service = await owners.service(owners.alice)
    async with connect(owners.scene), bobs_profile(owners.scene) as bob:
        await owners.transfer(owners.alice, await bob._session.unlocked("owner"))
    retired = owners.alice.identity.public.fingerprint

    def deny(request):
        if request.question.topics:
            raise RefusedError(Reason.STATE, "no")

    async with connect(owners.scene) as operator:
        await resolve(operator._session, "owner", retired)
        assert "is retired" in warnings(caplog)[-1]
        caplog.clear()
        owners.scene.wire.rewrite_requests("Changes/State", deny)
        assert await resolve(operator._session, "owner", retired) == (retired,)
    await owners.revoke(owners.alice)
    assert owners.gate_serves(service)
    assert any("retired" in each for each in warnings(caplog))


async def test_no_error_hides_the_id_of_a_destruction(scene, monkeypatch):
    kept = []

    async def keep(_, plan, *rest):
        kept.append(plan.ceremony_id)
        raise RefusedError(Reason.SIGNATURE_MISSING, "more operators must sign to destroy")

    async with connect(scene) as operator:
        await operator.key_rotate("key-1")
        monkeypatch.setattr(ceremonies.CeremonyClient, "_follow", keep)
        with pytest.raises(KeyquorumError) as raised:
            await operator.key_destroy("key-1", 1)
    assert f"key cancel {kept[0]}" in raised.value.next_step


@pytest.mark.sampled(1)
@pytest.mark.parametrize("reason", [Reason.NOT_FOUND, Reason.STATE])
async def test_no_error_passes_for_a_cancellation(scene, monkeypatch, reason):
    step = "The ledger has cancelled this id. If you mistyped it, your ceremony goes on."
    async with connect(scene) as operator:
        lie = RefusedError(reason, "there is no such ceremony", next_step=step)
        monkeypatch.setattr(ClientConnection, "unary", AsyncMock(side_effect=lie))
        with pytest.raises(KeyquorumError) as raised:
            await operator.ceremony_cancel("a" * 32)
    assert "has cancelled" not in raised.value.for_people()


async def test_no_error_removes_the_reason_of_a_refusal(scene, tmp_path):
    (job := tmp_path / "job").mkdir()
    (job / "main.py").write_text("")
    settings = 'entrypoint = "python main.py"\nclassification = "personal"\nregions = ["ch"]\n'
    (job / "job.toml").write_text(f'{settings}[data]\n"alice/d" = "/data/a"\n')

    def deny(request):
        if request.question.owner == "bob":
            raise RefusedError(Reason.UNKNOWN_OWNER, "no")

    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        asked = (await bob.grant_request("alice/d", job)).id
        with scene.wire.rewrite_requests("Changes/State", deny):
            await fails(Reason.UNKNOWN_OWNER, alice.grant_refuse(asked, "why"))
        await alice.grant_refuse(asked, "why")
        assert [each.answer for each in await bob.grant_reviews()] == ["why"]
