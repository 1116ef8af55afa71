"""People ask for approvals and give them, with the library, the commands and the console."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

import keyquorum
from keyquorum.cli import run
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.ledger.trust import of_roster, open_source
from keyquorum.cluster.ledger.verification import verify_log
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.boards.processes import derive, guarded
from tests.support.cluster import KEY, eventually
from tests.support.custodian import PASSPHRASE
from tests.support.processes.console import browsing, check_looks, console_of, expect, needs_chromium

__all__ = ["guarded"]
pytestmark = pytest.mark.slow


@pytest.fixture
def people(guarded):
    running, approver = guarded
    passphrase = running.layout.owner_passphrase.read_text()
    with (
        running.connect() as alice,
        keyquorum.connect(running.layout.profile, passphrase=passphrase, reason="ticket 7") as asking,
        keyquorum.connect(approver, passphrase=PASSPHRASE) as hospital,
        ThreadPoolExecutor(1) as pool,
    ):
        yield alice, asking, hospital, pool


def refused(call, *arguments, **options):
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments, **options)
    assert caught.value.reason is Reason.APPROVAL, caught.value
    return caught.value


def waiting(hospital):
    found = []
    eventually(lambda: found.extend(each for each in hospital.approvals() if each.state == "waiting") or found, "asked")
    (request,) = found
    return request


def test_a_job_waits_for_its_approval_and_runs(people, guarded, job):
    alice, asking, hospital, pool = people
    assert "--to hospital" in refused(alice.submit, job, key=KEY, regions=["ch"]).next_step
    submitted = pool.submit(asking.submit, job, key=KEY, regions=[guarded[0].region])
    request = waiting(hospital)
    assert request.changes[0].startswith("+ one job, ")
    assert "  reason: 'ticket 7'" in request.changes
    refused(alice.approve, request.digest)
    assert hospital.approve(request.digest).approved_by == ("hospital",)
    assert submitted.result(60).job.concealed is not None
    with alice.result(submitted.result().id) as result:
        assert result.exit_code == 0
    refused(derive, alice)


def test_a_refusal_ends_the_wait_with_its_reason(people):
    _, asking, hospital, pool = people
    error = pool.submit(refused, derive, asking)
    hospital.approve(waiting(hospital).digest, refuse="no such ticket")
    assert error.result(60).actual == "hospital refused: 'no such ticket'"


def test_the_public_ledger_shows_a_request_and_its_approval_but_not_the_reason(people):
    alice, asking, hospital, pool = people
    auditor = of_roster(alice.profile.roster)

    async def read():
        source, found = open_source(auditor, None, ca=None), []
        try:
            await verify_log(source, auditor.trust, leaves=lambda _, leaves: found.extend(leaves))
        finally:
            await source.close()
        return found

    def changes():
        kinds = [leaf["kind"] for leaf in map(json.loads, asyncio.run(read())) if leaf["type"] == "change"]
        return [kind for kind in kinds if kind.startswith("approval")]

    key = pool.submit(derive, asking)
    hospital.approve(waiting(hospital).digest)
    key.result(60)
    eventually(lambda: changes()[-2:] == ["approval-request", "approval"], "both leaves")
    assert b"ticket 7" not in b"".join(asyncio.run(read()))


def test_a_period_with_the_commands(people, guarded, capsys, monkeypatch):
    (running, approver), alice = guarded, people[0]

    def command(profile, passphrase, line):
        monkeypatch.setenv("KEYQUORUM_PASSPHRASE", passphrase)
        assert run([*line.split(), "--profile", str(profile)]) == 0
        return capsys.readouterr().out

    own = running.layout.profile, running.layout.owner_passphrase.read_text()
    digest = command(*own, f"approval ask --to hospital --key {KEY} --classification research --reason audit").strip()
    assert f"+ EVERY release of key {KEY}, classification research" in command(approver, PASSPHRASE, "sign")
    # The request is shown before the key is unlocked.
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "wrong")
    assert run(["sign", digest, "--profile", str(approver)]) == 1
    assert "passphrase" in capsys.readouterr().err.partition(f"+ EVERY release of key {KEY}")[2]
    with monkeypatch.context() as hidden:  # the coordinator sends it only when it is to be signed
        hidden.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
        hidden.setattr("keyquorum.sync.Client.approvals", lambda _: ())
        assert run(["sign", digest, "--profile", str(approver)]) == 1
        assert "there is no such request" in capsys.readouterr().err
    refused(derive, alice)
    assert "Approved by: hospital." in command(approver, PASSPHRASE, f"sign {digest}")
    derive(alice)
    listed = {each["digest"]: each for each in json.loads(command(*own, "approval list --json"))["items"]}
    assert (listed[digest]["state"], listed[digest]["approved_by"]) == ("asked", ["hospital"])
    assert "REFUSED by hospital: 'done'" in command(approver, PASSPHRASE, f"sign {digest} --refuse done")
    refused(derive, alice)


def test_an_approval_that_a_later_one_has_replaced_is_not_shown_as_approved(people, caplog):
    alice, _, hospital, _ = people
    older, newer = (alice.approval_ask("hospital", why, key=KEY, classification="research").digest for why in "ab")

    def shown(client, digest):
        return next(
            (each.state, each.approved_by, each.replaced) for each in client.approvals() if each.digest == digest
        )

    hospital.approve(older)
    hospital.approve(older)
    assert f"request {older}" not in caplog.text
    assert older in next(each for each in hospital.approvals() if each.digest == newer).changes[-1]
    hospital.approve(newer)
    assert f"this approval replaces yours of request {older}" in caplog.text
    hospital.approve(newer, refuse="a mistake")
    refused(derive, alice)
    assert shown(alice, older) == ("asked", (), {"hospital": newer})
    assert shown(hospital, older) == ("replaced", (), {"hospital": newer})
    assert hospital.approve(older).state == "approved"
    assert shown(hospital, newer) == ("refused", (), {})
    derive(alice)

    last = alice.approval_ask("hospital", "c", key=KEY, classification="research").digest
    hospital.approve(last)
    hospital.approve(older, refuse="done")
    assert f"your approval of request {last} has replaced this one" in caplog.text
    hospital.approve(last, refuse="done")
    refused(derive, alice)


@pytest.mark.parametrize("is_hidden", [False, True])
def test_a_repeated_refusal_still_warns_of_the_approval_that_counts(people, caplog, monkeypatch, is_hidden):
    """The coordinator enters the first refusal, and reports a failure."""
    alice, _, hospital, _ = people
    older, newer = (
        alice.approval_ask("hospital", f"{why} {is_hidden}", key=KEY, classification="research").digest for why in "ab"
    )
    hospital.approve(older)
    hospital.approve(newer)
    hospital.approve(older, refuse="done")
    caplog.clear()
    if is_hidden:
        monkeypatch.setattr(ClusterChanges, "approval_requests", AsyncMock(return_value=[]))
    hospital.approve(older, refuse="done at last")
    warned = caplog.text
    derive(alice)
    hospital.approve(newer, refuse="done")
    refused(derive, alice)
    assert ("may have replaced this one" if is_hidden else f"request {newer} has replaced this one") in warned


def test_a_later_approval_voids_one_that_the_coordinator_has_withheld(people, monkeypatch):
    alice, _, hospital, _ = people
    month, hour = (
        alice.approval_ask("hospital", "withheld", key=KEY, classification="research", until=until).digest
        for until in ("30d", "1h")
    )
    with monkeypatch.context() as lying:
        lying.setattr(
            ClusterChanges, "enter", withheld := AsyncMock(side_effect=KeyquorumError(Reason.NO_QUORUM, "lost"))
        )
        with pytest.raises(KeyquorumError, match="lost"):
            hospital.approve(month)
    hospital.approve(hour)
    hospital.approve(hour, refuse="done")
    refused(derive, alice)
    with suppress(KeyquorumError):
        hospital._run(hospital._async._session.changes("owner").enter(*withheld.call_args.args))
    refused(derive, alice)


def test_only_those_who_are_asked_can_approve(people, monkeypatch):
    """The coordinator shows a request to someone whom the policy names, but the asker did not."""
    alice, _, hospital, _ = people
    digest = alice.approval_ask("alice", "not for you", key=KEY, classification="research").digest
    shown = alice._run(alice._async._session.changes("owner").approval_requests())
    monkeypatch.setattr(ClusterChanges, "approval_requests", AsyncMock(return_value=shown))
    assert "not asked" in refused(hospital.approve, digest).message
    refused(derive, alice)
    assert hospital.approve(digest, refuse="not mine").state == "refused"


@needs_chromium
async def test_the_console_approves_and_takes_back(people, guarded):
    alice = people[0]
    alice.approval_ask("hospital", "<b>audit</b>", key=KEY, classification="research")
    async with console_of(guarded[1], PASSPHRASE) as console, browsing(console.link) as page:
        await page.get_by_role("link", name="Approvals").click()
        card = page.locator("section", has_text="<b>audit</b>")
        await expect(card).to_be_visible()
        await expect(card.locator("h2 .mark")).to_have_text("unverified")
        await check_looks(page, "approvals")
        await card.get_by_role("checkbox").check()
        await card.get_by_role("button", name="Approve").click()
        await expect(card.locator(".pill")).to_have_text("approved")
        derive(alice)
        await card.get_by_role("textbox").fill("done")
        await card.get_by_role("button", name="Withdraw my approval").click()
        await expect(card.locator(".pill")).to_have_text("refused")
    refused(derive, alice)
