"""An operator decides in Chromium. Another operator and a custodian see the effect through a real board."""

import asyncio

import pytest
from playwright.async_api import expect

from keyquorum_core.operators.bulletin import peek_bulletin
from tests.support.board import PASSPHRASE
from tests.support.boards.lying_board import founded, made
from tests.support.processes.console import browsing, check_looks, console_of, needs_chromium

__all__ = ["founded", "made"]
pytestmark = pytest.mark.slow


@needs_chromium
@pytest.mark.timeout(600)
async def test_an_operator_signs_exactly_what_the_page_showed(founded):
    scene, olga = founded, founded.inbox("olga")

    def propose(*classifications):
        return scene.apply(classifications=classifications)[-1]  # the custodians' policy

    older = propose("research", "internal")
    await asyncio.to_thread(scene.join, "owner", "bob")
    async with console_of(scene.root / "per/profile.toml", PASSPHRASE) as console, browsing("about:blank") as page:
        await page.route("**/view/cluster", lambda route: route.abort())  # only the board runs
        await page.goto(console.link)

        async def choose(digest):
            await page.get_by_role("link", name="Inbox").click()
            await page.locator(f'a[href$="{digest}"]').click()
            await expect(page.locator(".facts")).to_contain_text(digest)

        async def press(button, role, text):
            await page.get_by_role("button", name=button).click()
            await expect(page.get_by_role(role)).to_contain_text(text)

        await choose(older.digest)
        await expect(page.locator(".changes").first).to_contain_text("internal")
        await check_looks(page, "document")
        await press("Postpone", "status", "postponed")

        newer = propose("internal")
        await page.get_by_role("checkbox").check()
        await press("Sign", "alert", "there is a newer proposal")
        assert olga.item(older.digest).signed_by == olga.item(newer.digest).signed_by == ("olga",)

        await choose(newer.digest)
        await page.get_by_label("Reason").fill("<b>keep</b> research")
        await press("Refuse", "status", "refused")
        await expect(page.locator("main")).to_contain_text("per: <b>keep</b> research")
        assert olga.item(newer.digest).refusals == ("per: <b>keep</b> research",)

        await choose(older.digest)
        await page.get_by_role("checkbox").check()
        await press("Sign", "status", "Enough operators")
        await expect(page.locator("main")).to_contain_text("It is not known to be in the ledger")  # only the board runs
        assert older.digest in console.said[-1]
        scene.deliver("ch-1")
        assert peek_bulletin((scene.root / "ch-1/bulletins/policy.json").read_bytes()).version == 2

        await choose(scene.request("bob").digest)
        await expect(page.locator("main")).to_contain_text("Changes unverified")
        await page.get_by_label("fingerprint phrase").fill(scene.request("alice").words)
        await press("Approve", "alert", "has a different fingerprint phrase")
        await check_looks(page, "request")
        await page.get_by_label("fingerprint phrase").fill(scene.request("bob").words)
        await press("Approve", "status", "waiting for other operators")
        assert [each.signed_by for each in olga.items() if each.kind == "members"] == [("per",)]

        await page.get_by_role("link", name="Inbox").click()
        await expect(page.locator("main")).to_contain_text("Waiting for others")
        await check_looks(page, "inbox")
