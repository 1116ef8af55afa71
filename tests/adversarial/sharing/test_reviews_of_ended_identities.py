"""Requests and reviews give nothing to an identity that has ended, and report only what custodians confirm (G9)."""

import asyncio
import logging
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.addons.console.key_orders import KeyOrders
from keyquorum.cluster.request_warnings import collecting_warnings
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.sharing.grants.methods import GrantMethods
from keyquorum.sharing.reviews.methods import ReviewMethods
from keyquorum_core.changes.owners import DataSetValue, ListedGrant
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.datasets.review import Reviewer
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job import manifest as m
from keyquorum_core.job.options import JobOptions
from tests.support.bed.clock import START
from tests.support.bed.cluster import connect, fails, next_roster, running_cluster, scene
from tests.support.custodian import PASSPHRASE
from tests.support.keys import earlier_quorums as results
from tests.support.keys.earlier_quorums import bobs_profile, push, warnings, with_bob
from tests.support.keys.held_requests import hold
from tests.support.logs.revocations import FIRST, coordinator
from tests.support.processes.console import console_of
from tests.support.rights.services import owners
from tests.support.scenes.changes import owners_change, show

__all__ = ["coordinator", "owners", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path):
    (job := tmp_path / "job").mkdir()
    (job / "main.py").write_text("")
    settings = 'entrypoint = "python main.py"\nclassification = "personal"\nregions = ["ch"]\n'
    (job / "job.toml").write_text(f'{settings}[data]\n"alice/d" = "/data/a"\n')
    return job


@pytest.mark.sampled(1)
@pytest.mark.parametrize("role", ["grantee", "member", "former member", "workload", "reviewer"])
async def test_a_revoked_identity_gets_no_share_of_a_held_result(owners, monkeypatch, role):
    """The receipts are of a quorum here, so they stand for a real run from before the revocation."""
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as client:
        bob = await client._session.unlocked("owner")
        grantee, delegate = owners.alice, Delegate("bob", bob.identity.public) if "member" in role else None
        if delegate:
            await alice.team_add("bob", until="1d")
            await alice.team_add("bob", until="2d")
        if role == "workload":
            delegate = Delegate("ci", bob.identity.public, "git")
            await alice.team_add("ci", until="1d", issuer="git", claims={"sub": "app"})
        readers, signer = ([owners.alice, bob], grantee) if role == "reviewer" else ([owners.alice], bob)
        if role == "grantee":
            grantee = bob
        manifest = owners.committee.manifest(
            owner=grantee.name,
            owner_identity=grantee.identity.public,
            owner_hpke=signer.recipient.public,
            options=JobOptions(data={"/data": FIRST}, delegate=delegate),
        )
        job = m.job_id(m.payload(manifest))
        made = results.held(
            job, manifest, [Reviewer(x.name, x.identity.public, x.recipient.public) for x in readers], b""
        )
        outcome = await results.forged_outcome(owners.scene, manifest, signer.identity, *made)
        sent = results.serve_review(monkeypatch, outcome, made[0])

        async def share():
            if role == "reviewer":
                return await alice.grant_show(job, to="bob")
            with await alice.grant_review(job) as review:
                assert dict(review.facts).get("goes to") == (delegate and f"its delegate {delegate.name}")
                return await alice.grant_approve(job, review.digest)

        await share()
        assert sent.pop().content(bob.recipient)
        await (alice.team_remove("bob") if role == "former member" else owners.revoke(bob))
        with suppress(RefusedError):
            await share()
        assert not [each.content(bob.recipient) for each in sent]
        if role != "reviewer":
            monkeypatch.setattr(ReviewMethods, "_require_no_approval", Mock())
            await alice.grant_refuse(job, "it has the name of a patient")
            assert sent.pop().content(bob.recipient) == b""


@pytest.mark.parametrize("data", ["cohort", FIRST], ids=["name", "digest"])
def test_a_refusal_says_that_a_stale_quorum_can_hide_its_grant(coordinator, monkeypatch, caplog, data):
    committee, (ahead, *stale) = coordinator.committee, coordinator.names
    monkeypatch.setattr(DataSetChanges, "of", AsyncMock(return_value=coordinator.listing()))
    methods, request = ReviewMethods(Mock()), Mock(data=data, sender="bob", issued_at=START)
    asyncio.run(methods._require_no_grant(request))
    assert not warnings(caplog)
    grant = ListedGrant("0" * 32, "bob", START + 9999, START, "", ())
    value = DataSetValue(**coordinator.who, name="cohort", digest=FIRST, grants=(grant,))
    log = committee.ledger.fork(committee.ledger.size)
    log.enter(owners_change(committee, committee.owner.identity, value))
    show(committee, [ahead], log=log)
    assert committee.nodes[ahead].changes.committed(value.topic) is not None
    coordinator.names = stale
    asyncio.run(methods._require_no_grant(request))
    assert len(warnings(caplog)) == 1


async def test_an_undecided_approval_is_pending(scene, folder, tmp_path, monkeypatch):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        first, second = [(await bob.grant_request("alice/d", folder)).id for _ in range(2)]
        await scene.down("no-1")
        with await alice.grant_review(first) as review:
            state = (await alice.grant_approve(first, review.digest)).state
        with await alice.grant_review(second) as review:
            form = {"decision": "approve", "digest": review.digest}
        async with console_of(alice.profile.path, PASSPHRASE) as console:
            page = (await console.http.post(f"/view/grants/{second}", params=form)).text
    assert "not committed yet" in page
    assert (state, "notice good" in page) == ("pending", False)


async def test_no_code_goes_to_an_identity_that_ends_during_the_request(owners, folder, tmp_path, monkeypatch):
    async with connect(owners.scene) as alice, bobs_profile(owners.scene) as bob:
        await push(owners.scene, alice, tmp_path)
        hold(monkeypatch, ReviewMethods, "_mailbox_of", lambda: owners.revoke(owners.alice))
        await fails(Reason.UNKNOWN_OWNER, bob.grant_request("alice/d", folder))


async def test_no_approval_is_for_an_identity_that_only_earlier_custodians_state(scene, folder, tmp_path, monkeypatch):
    async def meanwhile():
        await next_roster(scene, rule={"at_least": 3})
        await alice.key("key-1")
        monkeypatch.setattr(GrantMethods, "fingerprint_of", AsyncMock(return_value="cd" * 32))

    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(scene, alice, tmp_path)
        asked = (await bob.grant_request("alice/d", folder)).id
        with await alice.grant_review(asked) as review:
            hold(monkeypatch, ReviewMethods, "_copy_part", meanwhile)
            await fails(Reason.ROSTER, alice.grant_approve(asked, review.digest))


async def test_the_console_keeps_the_warnings_of_an_order_that_fails_at_once():
    async def order(progress):
        logging.getLogger("keyquorum").warning("warning: it may still enter")
        raise RefusedError(Reason.STATE, "no")

    with collecting_warnings() as shown, pytest.raises(RefusedError):
        await KeyOrders(Mock(), Mock())._order("rotate", "key-1", order)
    assert shown == ["it may still enter"]
