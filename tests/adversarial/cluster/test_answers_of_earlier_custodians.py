"""A call pins a new committee on its way. It must sign and send nothing that only the earlier one has stated.

Custodians are real. A patched answer stands for a statement with the stolen keys of the earlier roster.
"""

import asyncio
from unittest.mock import AsyncMock

import pytest

from keyquorum.cluster.session import Session
from keyquorum.data import storage_methods
from keyquorum.jobs import submission
from keyquorum.secrets.age import key_requests as age
from keyquorum.services import methods as services
from keyquorum.services.ledger_changes import ServiceListing
from keyquorum.sharing.grants.methods import GrantMethods
from keyquorum.sharing.reviews.methods import ReviewMethods
from keyquorum.sharing.transfers import TransferMethods
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.errors import Reason, UnavailableError
from tests.support.bed.cluster import ABOUT, connect, fails, next_roster, running_cluster, scene
from tests.support.client_world import job_folder
from tests.support.keys.earlier_quorums import bobs_profile, with_bob
from tests.support.keys.erasures import approved
from tests.support.keys.held_requests import hold, rotate
from tests.support.rights.services import folder

__all__ = ["folder", "running_cluster", "scene", "with_bob"]
pytestmark = pytest.mark.slow

OTHER = "ab" * 32


def new_rule(scene):
    return next_roster(scene, rule={"at_least": 3})


async def push(client, path):
    await client.encrypt("key-1", b"data", path, name="people", **ABOUT)
    return await client.data_push(path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["team", "transfer", "order"])
async def test_no_right_goes_to_an_identity_of_earlier_custodians(scene, monkeypatch, work):
    real, first = LedgerStatements.fingerprint_of, scene.committee.roster.digest

    def stated(self, name):
        return OTHER if (self.roster, name) == (first, "bob") else real(self, name)

    monkeypatch.setattr(LedgerStatements, "fingerprint_of", stated)
    hold(monkeypatch, GrantMethods, "fingerprint_of", lambda: new_rule(scene))
    hold(monkeypatch, TransferMethods, "_new_owner", lambda: new_rule(scene))
    async with connect(scene) as client:
        if work == "team":
            await fails(Reason.ROSTER, client.team_add("bob", until="1d"))
            assert not await client.team()
        else:
            old = {"old_identity": scene.committee.folder / "alice.pub.json"}
            call = client.transfer("bob") if work == "transfer" else client.order_transfer("alice", "bob", **old)
            await fails(Reason.ROSTER, call)


async def test_no_transfer_is_accepted_from_an_identity_of_earlier_custodians(scene, monkeypatch):
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await alice.transfer("bob")
        hold(monkeypatch, TransferMethods, "_newest", lambda: new_rule(scene))
        await fails(Reason.ROSTER, bob.transfer_accept("alice"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("work", ["request", "approve"])
async def test_a_review_asks_the_present_custodians_about_the_other_party(scene, tmp_path, monkeypatch, work):
    real, doubted = LedgerStatements.agreed, "alice" if work == "request" else "bob"

    async def meanwhile():
        await new_rule(scene)
        await bob.key("key-1")
        asked = f"the identity of {doubted}"
        monkeypatch.setattr(
            LedgerStatements, "agreed", lambda x, what, how: OTHER if what == asked else real(x, what, how)
        )

    job = job_folder(tmp_path / "job")
    (job / "job.toml").write_text((job / "job.toml").read_text() + '\n[data]\n"alice/people" = "/data/people"\n')
    await rotate(scene)
    async with connect(scene) as alice, bobs_profile(scene) as bob:
        await push(alice, tmp_path / "out")
        if work == "request":
            hold(monkeypatch, ReviewMethods, "_mailbox_of", meanwhile)
            await fails(Reason.UNKNOWN_OWNER, bob.grant_request("alice/people", job))
        else:
            item = await bob.grant_request("alice/people", job)
            with await alice.grant_review(item.id) as review:
                hold(monkeypatch, ReviewMethods, "_require_sender", meanwhile)
                await fails(Reason.ROSTER, alice.grant_approve(item.id, review.digest))


async def test_no_recipient_has_the_sealing_key_of_earlier_custodians(scene, monkeypatch):
    await rotate(scene)
    async with connect(scene) as client:
        hold(monkeypatch, age, "open_stanza", lambda: new_rule(scene))
        await fails(Reason.ROSTER, client.age_recipient("key-1", **ABOUT))


async def test_no_header_is_sent_under_the_sealing_key_of_earlier_custodians(scene, tmp_path, monkeypatch):
    await rotate(scene)
    async with connect(scene) as client:
        await push(client, tmp_path / "out")
        await rotate(scene)
        hold(monkeypatch, storage_methods, "rewrap_header", lambda: new_rule(scene))
        await fails(Reason.ROSTER, client.data_rewrap("people"))
        assert (await client.data_set("people")).epoch == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("stated", ["data", "last version"])
async def test_a_service_takes_nothing_from_earlier_custodians(scene, folder, monkeypatch, stated):
    holder, name = (services, "resolve") if stated == "data" else (ServiceListing, "services")
    real, asked = getattr(holder, name), []

    async def ask(*given):
        found = await real(*given)
        asked.append(client.profile.roster.digest)
        if len(asked) == 1:
            await new_rule(scene)
            async with connect(scene) as operator:
                await approved(scene, operator.key_rotate("key-1", renew=True))
        return found

    await rotate(scene)
    async with connect(scene) as client:
        await client.service_create(folder, key="key-1", until="1d")
        monkeypatch.setattr(holder, name, ask)
        await client.service_update(folder)
        assert asked[-1] == client.profile.roster.digest


async def test_an_heir_that_turns_out_to_be_a_member_sends_no_files_unconfirmed(scene, tmp_path, monkeypatch):
    async def meanwhile():
        await next_roster(scene)
        bob.profile.advance([(scene.committee.folder / "roster.json").read_bytes()])
        ready.set()

    async def withheld(*given):
        await ready.wait()
        await asyncio.sleep(0.5)
        raise UnavailableError(Reason.NO_QUORUM, "the coordinator withholds the statements")

    async def send(*given):
        pytest.fail("the files are sent")

    ready = asyncio.Event()
    await rotate(scene)
    async with connect(scene) as alice:
        await alice.team_add("bob", until="1d")
    async with bobs_profile(scene, 'acts_for = "alice"\n') as bob:
        with monkeypatch.context() as earlier:
            earlier.setattr("keyquorum.cluster.session.team_identity", AsyncMock(return_value=None))
            await bob._session.unlocked("owner")
        await bob.key("key-1")
        monkeypatch.setattr(Session, "for_new_job", withheld)
        monkeypatch.setattr(submission, "send", send)
        hold(monkeypatch, submission, "resolve", meanwhile)
        await fails(Reason.NO_QUORUM, bob.submit(job_folder(tmp_path / "job"), key="key-1"))
