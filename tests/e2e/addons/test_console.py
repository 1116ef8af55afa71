"""``keyquorum console`` in Chromium, on a real cluster."""

import asyncio
import json
import sys
from pathlib import Path

import pytest
from playwright.async_api import expect

import keyquorum
from tests.support.processes.console import browsing, check_looks, needs_chromium

pytestmark = [pytest.mark.slow, needs_chromium, pytest.mark.timeout(600)]


@pytest.fixture
async def process(running):
    command = [Path(sys.executable).with_name("keyquorum"), "console", "--profile", running.layout.profile]
    command += ["--passphrase-file", running.layout.owner_passphrase]
    started = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    yield started
    if started.returncode is None:
        started.kill()
    await started.communicate()


async def test_every_page_shows_the_cluster_in_every_look(running, process, job):
    await process.stdout.readline()
    link = (await process.stdout.readline()).decode().strip()
    secret = running.layout.owner_passphrase.read_text()
    async with keyquorum.aio.connect(running.layout.profile, passphrase=secret) as client, browsing(link) as page:
        main = page.locator("main")

        async def visit(link, text, picture=None):
            await page.get_by_role("link", name=link, exact=True).first.click()
            await expect(main).to_contain_text(text)
            await check_looks(page, picture or link.lower())

        async def full_report(text):
            async with page.context.expect_page() as opened:
                await page.get_by_role("link", name="Open the full report").click()
            report = await opened.value
            await expect(report.locator("body")).to_contain_text(text)
            assert await report.evaluate("origin") == "null"
            await report.close()

        done = await client.submit(job, key=running.key, regions=running.region, name="energy")
        await client.wait(done)
        await client.key_create("console", policy=keyquorum.KeyPolicy(canary=True, retain_seconds=0))
        drill = await client.drill_run("rotation", "console")
        await visit("Status", "5 of 5")
        await expect(page.get_by_role("region", name="CH")).to_contain_text("2 of 2 available")
        await visit("Keys", "2 custodians")
        await visit("Ceremonies", "rotate")
        await visit("Certificates", "TLS certificate of jp-1")
        await visit("Drills", "rotation")
        await visit("Show", drill.report.digest, "drill")
        await full_report("Drill: rotation")

        slow = "python -u -c \"import time; print('<b>step 1</b>'); time.sleep(110)\""
        live = await client.submit(job, key=running.key, regions=running.region, entrypoint=slow)
        try:
            await visit("Jobs", done.id)
            await expect(page.get_by_role("row").filter(has_text=done.id)).to_contain_text("energy")
            await page.get_by_role("link", name=live.id).click()
            await expect(page.locator(".log")).to_have_text("<b>step 1</b>")
            await expect(main).to_contain_text("Progress unverified")
        finally:
            await client.cancel(live)
        await page.go_back()
        await visit(done.id, "Outcome", "job")
        await expect(main).to_contain_text("simulated hardware")
        await expect(page.locator(".log")).to_contain_text("a secret of the owner 4711")

        await page.get_by_role("link", name="Audit").click()
        await page.get_by_role("button", name="Verify and report").click()
        await full_report("The whole log was verified")
        await check_looks(page, "audit")
        async with page.expect_download() as download:
            await page.get_by_role("link", name="Download JSON").click()
        rows = json.loads((await (await download.value).path()).read_text())["rows"]
        assert any(done.id in row["leaf"] for row in rows)

        process.terminate()
        assert await process.wait() == 0
        await page.get_by_role("link", name="Keys").click()
        await expect(page.get_by_role("alert")).to_contain_text("The console has stopped")
