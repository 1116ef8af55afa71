"""Tests the console's protection against other users, other web pages, and a coordinator that lies."""

import asyncio

import pytest
from playwright.async_api import expect
from starlette.responses import HTMLResponse

import keyquorum
from keyquorum_core.ceremony.plan import PLAN_TYPE
from keyquorum_core.crypto.signing import sign
from keyquorum_core.errors import Reason, StateError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_runtime.listeners.http_listener import HttpListener
from tests.support.client_world import PASSPHRASE, job_folder, the_world
from tests.support.fake_coordinator import FakeCoordinator, serving, unreachable
from tests.support.processes.console import browsing, check_looks, console_of, needs_chromium

pytestmark = pytest.mark.slow

MARKUP = '"><i>`<i>`\u202e'


class Liar(FakeCoordinator):
    """Puts ``text`` into its reports, and raises ``error``."""

    text, error, list_error = "", None, None

    async def Status(self, request, context):
        if self.error:
            raise self.error
        message = await super().Status(request, context)
        if text := self.text:
            message.version = message.ledger.problem = text
            plan = self.world.plan("next")
            about = {name: getattr(plan, name) for name in ("ceremony_id", "kind", "key_id", "epoch")}
            signed = sign(self.world.operator, PLAN_TYPE, plan.to_payload())
            message.ceremonies.add(**about, plan=signed, step=text, waiting=[text], created_at=2**63)
            for key_id in (text, "invented"):  # the client drops a row with an invalid id
                message.epochs.add(key_id=key_id, epoch=1, state=text)
            message.drills.add(kind=text)
            for each in message.custodians:
                each.described.version = each.health.last_error = text
        return message

    async def List(self, request, context):
        if self.list_error:
            raise self.list_error
        return await super().List(request, context)

    async def ReadLog(self, request, context):
        return pb.ReadLogResponse(ended=True)

    def job_message(self, job):
        message = super().job_message(job)
        message.waits_for = self.text
        return message


@pytest.fixture
def liar():
    return Liar(the_world().honest(), run=lambda files: (0, {}, b"x" * 300_000 + b"\n1%\r\x1b[32m<i>done\r\n"))


@pytest.fixture
async def profile(liar, tmp_path):
    async with serving(liar) as address:
        yield liar.world.write_profile(tmp_path, address, operator=False)


@pytest.fixture
async def console(profile, tmp_path):
    async with console_of(profile, PASSPHRASE, log=str(tmp_path)) as running:
        yield running


@pytest.fixture
async def job(profile, tmp_path):
    async with keyquorum.aio.connect(profile, passphrase=PASSPHRASE) as client:
        submitted = await client.submit(job_folder(tmp_path / "job"), key="demo", regions="eu")
        await client.wait(submitted)
        return submitted.id


async def settled(console, view):
    while "data-refresh" in (text := await console.text(view)):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return text


async def test_only_the_token_with_the_right_host_and_origin_is_served(console):
    async def status(method, path, **changed):
        request = console.http.build_request(method, path)
        for name, value in changed.items():
            del request.headers[name]
            request.headers.update({name: value} if value else {})
        answer = await console.http.send(request)
        assert "frame-ancestors 'none'" in answer.headers["content-security-policy"]
        return answer.status_code

    used, unused = (f"Bearer {each.split('#code=')[1]}" for each in console.said)
    for call in [("GET", "/view/cluster"), ("POST", "/view/audit")]:
        assert await status(*call, authorization=None) == 404
        assert {await status(*call, authorization=each) for each in ("Bearer", used, unused)} == {401}
        assert await status(*call, host=f"localhost:{console.http.base_url.port}") == 421
        assert {await status(*call, origin=each) for each in ("null", "http://127.0.0.1")} == {403}
        assert await status(*call) == 200
    assert await status("POST", "/view/audit", origin=None) == 403
    assert await status("POST", "/view/inbox/00?decision=sign", authorization=used) == 401
    assert "no inbox yet" in await console.text("inbox")
    assert await status("GET", "/reports/guess/report.html", authorization=None) == 404
    assert [await status("POST", "/session", authorization=unused) for _ in range(2)] == [200, 401]


async def test_all_that_the_coordinator_and_a_job_say_is_escaped(console, liar, job):
    liar.text = MARKUP
    pages = [await console.text(view) for view in ("cluster", "keys", "ceremonies", "drills", "jobs")]
    pages.append(log := await settled(console, f"jobs/{job}"))
    liar.error = StateError(Reason.STATE, MARKUP, expected=MARKUP, actual=MARKUP, next_step=MARKUP)
    for text in [*pages, await console.text("cluster")]:
        assert "&lt;i&gt;" in text
        assert "<i>" not in text
        assert "\u202e" not in text
    assert all("<h1>" in text for text in pages)
    assert "waiting for the admins" in pages[2]
    assert "no valid certificate" in pages[1]
    assert "x\n&lt;i&gt;done\n" in log
    assert "also shows the first 37.0 KiB" in log


async def test_a_search_stays_text(console, job):
    for view in ("jobs", "calendar"):
        text = (await console.http.get(f"/view/{view}", params={"search": MARKUP})).text
        assert ("&lt;i&gt;" in text, "<i>" in text, "\u202e" in text) == (True, False, False)
    assert job in await console.text(f"jobs?search={job[:8]}")


async def test_the_status_appears_even_if_the_jobs_cannot_be_listed(console, liar, job):
    assert "Failed in the last 24 hours" in await console.text("cluster")
    liar.list_error = StateError(Reason.STATE, "the database is broken")
    text = await console.text("cluster")
    assert ("cannot list your jobs" in text, "5 of 5 are available" in text) == (True, True)


async def test_what_fails_verification_is_not_shown(console, liar, job, profile):
    honest = liar.artifact
    liar.artifact = lambda *which: honest(*which)[::-1]
    text = await settled(console, f"jobs/{job}")
    assert "notice bad" in text
    assert "Outcome" not in text
    assert "xxx" not in text
    liar.artifact = honest
    assert "Outcome" in await settled(console, f"jobs/{job}")

    (profile.parent / "checkpoint").write_text("unsigned\n")
    await console.http.post("/view/audit")
    text = await settled(console, "audit")
    assert "notice bad" in text
    assert "/reports/" not in text
    text = await settled(console, "activity")
    assert ("notice bad" in text, "<svg" in text) == (True, False)

    profile.write_text(profile.read_text().replace(liar.world.roster.digest, "0" * 64))
    assert "ROSTER" in await console.text("certificates")


@needs_chromium
async def test_a_browser_shows_faults_and_gives_another_page_nothing(console, liar):
    link, origin, received = console.link, console.http.headers["origin"], []

    async def other_site(scope, receive, send):
        received.extend(name for name, _ in scope["headers"])
        await HTMLResponse(f'<iframe src="{origin}/"></iframe>')(scope, receive, send)

    liar.down = {name: unreachable(name) for name in list(liar.world.custodians)[:2]}
    async with browsing(link) as page:
        await expect(page.locator("main")).to_contain_text("indispensable")
        assert "code" not in page.url
        await check_looks(page, "faults")
        liar.error = StateError(Reason.STATE, "it broke")
        await expect(page.locator("main")).to_have_class("stale")
        await expect(page.get_by_role("alert")).to_contain_text("it broke")

        liar.error = None
        await page.reload()
        await expect(page.locator("main")).to_contain_text("indispensable")
        tab = await page.context.new_page()
        await tab.goto(origin)
        await expect(tab.get_by_role("alert")).to_contain_text("no access")
        await tab.close()

        other = HttpListener(other_site)
        await page.goto(f"http://{await other.start('127.0.0.1:0')}/")
        await other.stop()
        assert not {b"cookie", b"authorization"} & set(received)
        assert await page.evaluate("sessionStorage.length") == 0
        assert await page.frames[1].locator("#menu").count() == 0

        stranger = await page.context.browser.new_page()
        await stranger.goto(link)
        await expect(stranger.get_by_role("alert")).to_contain_text("no access")
