"""The coordinator's errors and lists must not stand in for what custodians and owners have signed."""

from contextlib import suppress
from unittest.mock import AsyncMock, MagicMock

import pytest

import keyquorum
from keyquorum.admin.operators.subjects import resolve
from keyquorum.cluster.connection import Connection
from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.jobs.reviews.methods import ReviewMethods
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_protos.v1 import reviews_pb2 as pb
from tests.adversarial.promises.test_keys_as_stated import fails
from tests.adversarial.reports.test_false_stored_headers import (
    bobs_profile,
    connect,
    older,
    on_wire,
    owners,
    push,
    scene,
    warnings,
    with_bob,
)
from tests.e2e.operating.test_approvals import derive, guarded
from tests.support.cluster import KEY
from tests.support.custodian import PASSPHRASE
from tests.support.lies import liar

__all__ = ["guarded", "older", "owners", "scene", "with_bob"]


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


async def test_an_error_hides_no_heir_from_a_revocation(owners, monkeypatch, caplog):
    service = await owners.service(owners.alice)
    async with connect(owners.scene), bobs_profile(owners.scene) as bob:
        await owners.transfer(owners.alice, await bob._session.unlocked("owner"))
    retired = owners.alice.identity.public.fingerprint

    def deny(request, _):
        if request.question.topics:
            raise RefusedError(Reason.STATE, "no")

    async with connect(owners.scene) as operator:
        await resolve(operator._session, "owner", retired)
        assert "is retired" in warnings(caplog)[-1]
        caplog.clear()
        on_wire(monkeypatch, deny)
        assert await resolve(operator._session, "owner", retired) == (retired,)
    await owners.revoke(owners.alice)
    assert owners.gate_serves(service)
    assert any("retired" in each for each in warnings(caplog))


@pytest.fixture
def dora(owners):
    return owners.new("dora")


@pytest.fixture
async def heir(owners, dora, monkeypatch):
    """Alice's client for the name dora, which she has inherited."""
    monkeypatch.setattr("keyquorum_coordinator.ledger.heirs._FRESH_SECONDS", 0)
    await owners.transfer(dora, owners.alice)
    monkeypatch.setenv("KEYQUORUM_FOR", "dora")
    async with connect(owners.scene) as client:
        monkeypatch.delenv("KEYQUORUM_FOR")
        yield client


async def test_a_request_is_not_for_an_heirs_other_name(owners, dora, heir, monkeypatch, tmp_path):
    (job := tmp_path / "job").mkdir()
    (job / "main.py").write_text("")
    settings = 'entrypoint = "python main.py"\nclassification = "personal"\nregions = ["ch"]\n'
    (job / "job.toml").write_text(f'{settings}[data]\n"dora/d" = "/data/a"\n')
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        await push(owners.scene, alice, tmp_path)
        to = await alice.key_export("key-1")
        Sealer(describe(to, dora, "d", "personal"), to, dora.identity, silent).seal(job, tmp_path / "dora.kqs")
        await heir.data_push(tmp_path / "dora.kqs")
        asked = (await bob.grant_request("dora/d", job)).id
        honest, other = Connection.unary, ReviewMethods(heir._session)
        calls = {pb.ReviewId: "List", pb.ReviewPart: "ReadPart"}

        async def unary(self, method, request, **options):
            if isinstance(request, pb.ReviewDocument):
                return pb.ReviewDone()
            if type(request) in calls:
                method = getattr(other._reviews, calls[type(request)])
            answer = await honest(self, method, request, **options)
            for each in getattr(answer, "items", ()):
                each.owner = "alice"
            return answer

        with monkeypatch.context() as patch, suppress(RefusedError):
            patch.setattr(Connection, "unary", unary)
            with await alice.grant_review(asked) as review:
                await alice.grant_approve(asked, review.digest)
        assert not [f"{each.owner}/{each.name}" for each in await bob.grants()]
        with await heir.grant_review(asked) as review:
            assert (await heir.grant_approve(asked, review.digest)).state == "approved"


async def test_an_approved_result_is_not_refused_under_an_heirs_other_name(owners, heir, monkeypatch):
    """The held result is a stand-in."""
    review = MagicMock(digest="0" * 64, request=None)
    review.__enter__.return_value = review
    monkeypatch.setattr(ReviewMethods, "grant_review", AsyncMock(return_value=review))
    monkeypatch.setattr(ReviewMethods, "_held_outcome", AsyncMock(return_value=(MagicMock(), [])))
    monkeypatch.setattr(ReviewMethods, "_decide", AsyncMock())
    await heir.grant_approve("a" * 26, review.digest)
    async with connect(owners.scene) as alice:
        assert alice.profile.state_dir == heir.profile.state_dir
        await fails(Reason.STATE, alice.grant_refuse("a" * 26, "no"))
