"""The console's first page answers "is it working?", in Chromium."""

import asyncio
from contextlib import aclosing

import pytest
from playwright.async_api import expect

import keyquorum
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, lay_out
from tests.support.processes.console import browsing, check_looks, console_of, needs_chromium

pytestmark = [pytest.mark.slow, needs_chromium, pytest.mark.timeout(600)]
THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))


@pytest.fixture
def own(tmp_path):
    layout = lay_out(tmp_path / "local", custodians=THREE, quorum={"at_least": 2, "jurisdictions": 2})
    with Cluster(layout, spawn=forked.Popen) as cluster:
        yield Running(layout, cluster)


async def test_the_first_page_names_the_fault_and_counts_the_jobs(own, job):
    profile, secret = own.layout.profile, own.layout.owner_passphrase.read_text()
    async with keyquorum.aio.connect(profile, passphrase=secret) as client, console_of(profile, secret) as console:

        async def submit(name, entrypoint):
            return await client.submit(job, key=KEY, regions=own.region, name=name, entrypoint=entrypoint)

        await client.key_create(KEY)
        assert await client.wait(await submit("backtest", "python -c 'raise SystemExit(3)'")) == "failed"
        async with aclosing(client.watch(await submit("risk-model", "sleep 300"))) as events:
            await anext(event async for event in events if event.state == "running")
        await submit("payroll", "python job.py")  # it waits for the only worker
        cancelled = await submit("mistake", "python job.py")
        await client.cancel(cancelled)

        async with browsing(console.link) as page:
            main, verdict = page.locator("main"), page.locator(".verdict")
            await expect(verdict).to_have_text("Healthy: everything can be released.")
            await expect(main).not_to_contain_text("Needs attention")
            await expect(page.get_by_label("Your jobs").locator("dd")).to_have_text(["1", "1", "1"])
            await expect(main.locator("td strong")).to_have_text(["backtest", "risk-model", "payroll"])
            await expect(page.get_by_role("group", name="Ledger").get_by_role("link")).to_have_text(
                ["Activity", "Audit"]
            )
            await check_looks(page, "status-healthy")

            await asyncio.to_thread(own.cluster.custodians["de-1"].stop)
            await expect(verdict).to_contain_text("Degraded: de-1 is unreachable")
            await expect(verdict).to_contain_text((await client.status()).cause)
            await expect(page.get_by_role("region", name="DE").locator(".pill.bad + .mark")).to_have_text("unverified")
            await expect(page.get_by_role("region", name="CH").locator(".mark")).to_have_count(0)
            await check_looks(page, "status-degraded")

            await page.get_by_role("link", name="Show all jobs").click()
            await page.get_by_role("link", name=cancelled.id).click()
            await expect(main).to_contain_text("This job was cancelled")
            await expect(page.locator(".notice.bad")).to_have_count(0)
            await check_looks(page, "job-cancelled")

            await asyncio.to_thread(own.cluster.custodians["is-1"].stop)
            await page.get_by_role("link", name="Status").click()
            await expect(verdict).to_contain_text("Failing: no quorum, because de-1 and is-1 are unreachable")
            await check_looks(page, "status-failing")
