"""The console's pages for keys, data sets, grants, services, the policy, the calendar and the graphs, in Chromium."""

import asyncio
import re
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.async_api import expect

import keyquorum
from keyquorum.addons.console.caller import ConsoleClient
from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.policies.sources import load_source, sign_policy
from keyquorum_custodian.config import load_config
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER, CONTROLS, SERVICES
from tests.support import forked
from tests.support.agents import describe, push
from tests.support.cluster import KEY, Running, lay_out, operator_of
from tests.support.processes.console import browsing, check_looks, console_of, needs_chromium
from tests.support.software import write

pytestmark = [pytest.mark.slow, needs_chromium, pytest.mark.timeout(600)]
MARKUP = '"><i>Q3</i> `x` & co'
VALID = "suite=MLKEM768_X25519&lease=1h&reattest=30m&rotate_after=never&retain=30d"
THREE = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
NO_DATA = '// <i>closed</i>\n@id("closed") forbid(principal, action, resource) when { context.now > 0 };'


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    """A cluster with a data set, a grant and a service. The last test changes its policy."""
    root = tmp_path_factory.mktemp("console")
    layout = lay_out(root / "local", custodians=THREE, quorum={"at_least": 2, "jurisdictions": 2})
    with Cluster(layout, spawn=forked.Popen) as cluster:
        running = Running(layout, cluster)
        with running.connect() as client:
            client.key_create(KEY)
            push(running, client, write(root / "cohort", {"rows.csv": "1,2"}), "cohort")
            client.grant_create("cohort", to="alice", until="3d", runs=2, unrestricted=True)
            client.service_create(describe(root / "model", "model"), key=KEY, until="12d")
        yield running


def console_for(running, without=None):
    """The console of a profile that is an owner's and an operator's, or lacks one of these roles."""
    profile = running.layout.profile
    if without:
        text = re.sub(rf"(?ms)^\[{without}\].*?(?=^\[|\Z)", "", profile.read_text())
        (profile := profile.with_name(f"no-{without}.toml")).write_text(text)
    return console_of(profile, running.layout.owner_passphrase.read_text())


def client_of(running):
    profile = keyquorum.load_profile(running.layout.profile)
    return ConsoleClient(profile, passphrase=running.layout.owner_passphrase.read_text())


def command(running, *words):
    access = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]
    line = [Path(sys.executable).with_name("keyquorum"), *words, *access]
    return forked.run(list(map(str, line)), capture_output=True, text=True, check=True).stdout


async def visit(page, link, *texts):
    await page.get_by_role("navigation").get_by_role("link", name=link).click()
    await expect(page.get_by_role("heading", level=1)).to_have_text(link)
    for text in texts:
        await expect(page.locator("main")).to_contain_text(text)


async def search(page, words):
    await page.get_by_role("searchbox").fill(words)
    await page.get_by_role("searchbox").press("Enter")


async def test_an_operator_creates_and_rotates_a_key(own):
    async with console_for(own) as console, browsing(console.link) as page, client_of(own) as client:
        await visit(page, "Keys")
        await page.get_by_role("link", name="Create a key").click()
        await page.get_by_role("textbox", name="Name").fill("web.1")
        await page.get_by_role("textbox", name="Rotate after").fill(MARKUP)
        await page.get_by_role("button", name="Sign and create").click()
        await expect(page.get_by_role("alert")).to_contain_text(MARKUP)
        assert not any("asks to" in each for each in console.said), "nothing was signed"
        await page.get_by_role("textbox", name="Rotate after").fill("90d")  # the name is still there
        await page.get_by_role("checkbox", name="transfer").check()
        await page.get_by_role("button", name="Sign and create").click()
        await expect(page.get_by_role("status")).to_contain_text("Key web.1 now has epoch 1")
        await check_looks(page, "key-create")
        wanted = keyquorum.KeyPolicy(rotate_after_seconds=90 * 86400, recoverable=True)
        assert (await client.key("web.1")).policy == wanted

        await visit(page, "Keys")
        await page.get_by_role("link", name="Rotate web.1").click()
        await page.get_by_role("button", name="Sign and rotate").click()
        await expect(page.get_by_role("status")).to_contain_text("Key web.1 now has epoch 2")
        await check_looks(page, "key-rotate")
        again = await console.http.post("/view/keys/rotate?key=web.1&epoch=1")
        assert (again.status_code, (await client.key("web.1")).epoch) == (409, 2)
        assert console.said[-2:] == [f"The browser asks to {each} the key web.1" for each in ("create", "rotate")]

        # New seeds wait for the custodians' admins, and the console stays usable.
        await page.get_by_role("checkbox", name="new seeds").check()
        await page.get_by_role("button", name="Sign and rotate").click()
        await expect(page.get_by_role("status")).to_contain_text("waits for the approval")
        assert (await console.http.post("/view/keys/rotate?key=web.1&epoch=2")).status_code == 409
        await client.ceremony_cancel((await client.ceremonies("web.1"))[0].ceremony_id, MARKUP)
        await expect(page.locator("main .notice.bad")).to_be_visible()
        await visit(page, "Keys", "epoch 2")
        await check_looks(page, "keys-of-an-operator")
        assert await page.locator("i").count() == 0


async def test_each_role_gets_what_it_may_see_and_do(own):
    async with console_for(own, without="operator") as console:
        assert "keys/" not in await console.text("keys")
        for order in ("create?key=mine", f"rotate?key={KEY}&epoch=1"):
            assert (await console.http.post(f"/view/keys/{order}")).is_client_error
        assert not any("asks to" in each for each in console.said)
        assert "Only operators can read" in await console.text("policy")
        assert "#/uses/" in await console.text("data")
    async with console_for(own, without="owner") as console:
        for view, title in (("data", "alice/cohort"), ("grants", "cohort to alice"), ("services", "alice/model")):
            assert title in (text := await console.text(view))
            assert "#/uses/" not in text
        for wrong in ("key=UPPER CASE", "key=a&suite=RSA", "key=a&lease=1e400", "key=a&retain=never"):
            assert (await console.http.post(f"/view/keys/create?{VALID}&{wrong}")).status_code == 400, wrong
        assert (await console.http.post("/view/activity?period=yesterday")).status_code == 400


async def test_the_pages_follow_the_cluster_until_a_policy_stops_everything(own, job):
    async with console_for(own) as console, browsing(console.link) as page, client_of(own) as client:
        main, rows = page.locator("main"), page.locator("main tbody tr")
        await visit(page, "Status", "Simulated hardware is trusted by ch-1, de-1, is-1", "usable now")
        await expect(main).to_contain_text("Next expiries")
        await check_looks(page, "first-page")
        for link, title in (("Data sets", "alice/cohort"), ("Grants", "cohort to alice"), ("Services", "alice/model")):
            await visit(page, link, title)
            await expect(rows).to_contain_text("works")
            await check_looks(page, link.lower().replace(" ", "-"))
        await search(page, MARKUP)
        await expect(main).to_contain_text("No service was found")
        await expect(page.get_by_role("searchbox")).to_have_value(MARKUP)

        await visit(page, "Calendar", "service alice/model", "keyquorum grant create cohort", "the roster")
        await check_looks(page, "calendar")
        async with page.expect_download() as download:
            await page.get_by_role("link", name="Download").click()
        events = (await (await download.value).path()).read_text().count("BEGIN:VEVENT")
        assert events == await rows.count() == len((await client.status()).calendar)

        named = await client.submit(job, key=KEY, regions="ch", name=MARKUP)  # no worker is in this region
        await asyncio.to_thread(command, own, "job", "submit", job, "--key", KEY, "--region", "ch", "--name", "payroll")
        assert (named.job.name, (await client.job(named)).name) == (MARKUP, MARKUP)
        listed = await asyncio.to_thread(command, own, "job", "list", "--search", "PAYROLL")
        assert ("payroll" in listed, named.id in listed) == (True, False)
        await visit(page, "Jobs", MARKUP, "payroll")
        await check_looks(page, "named-jobs")
        await search(page, f"q3 {KEY}")
        await expect(rows).to_have_count(1)
        await page.get_by_role("link", name=named.id).click()
        await expect(page.get_by_role("heading", level=1)).to_have_text(MARKUP)

        await visit(page, "Policy", "research", "The ledger has no policy for custodians")
        await forbid_everything(own, client)
        await visit(page, "Data sets", "fails", "ch-1, de-1, is-1 (POLICY")
        await check_looks(page, "data-sets-refused")
        await visit(page, "Status", "Failing: ", "0 of 1")
        await check_looks(page, "first-page-refused")
        await visit(page, "Policy", "forbid closed")
        await expect(rows.filter(has_text="shown below")).to_contain_text("ch-1, de-1")
        await expect(rows.filter(has_text="not the ledger's newest")).to_contain_text("is-1")
        await page.get_by_text("closed.cedar").click()
        await expect(page.locator("details[open]")).to_contain_text(NO_DATA)
        await check_looks(page, "policy")
        assert await page.locator("i").count() == 0

        for classification in ("research", "unheard-of"):  # refused by the custodians, and by the coordinator
            with pytest.raises(keyquorum.RefusedError):
                await client.submit(job, key=KEY, regions="ch", classification=classification)
        await visit(page, "Activity")
        refusals = page.get_by_role("region", name="Refusals")
        async with asyncio.timeout(90):  # until a quorum has cosigned the last refusal
            while "by the coordinator: 1" not in await refusals.text_content():
                await page.get_by_role("button", name="Update").click()
                await asyncio.sleep(1)
        await expect(refusals).to_contain_text("by custodians: ")
        await expect(page.get_by_role("region", name="Releases").locator("rect")).not_to_have_count(0)
        await check_looks(page, "activity")


async def forbid_everything(running, client):
    """Enter a policy in the ledger. It restricts is-1 too, although its admin has not reviewed it."""
    for name in ("ch-1", "de-1"):
        DocumentReview(load_config(running.layout.custodian(name))).choose("automatic")
    source = load_source(CONTROLS)
    source = replace(source, files={**source.files, "services.cedar": SERVICES, "closed.cedar": NO_DATA})
    bundle = sign_policy(
        source,
        [operator_of(running)],
        cluster=CLUSTER,
        custodians=[name for name, _ in THREE],
        version=2,
        now=int(time.time()),
        days=30,
        lineage=Lineage(client.profile.roster.cluster_id),
    )
    assert (await client.changes("operator").enter(bundle)).applied
