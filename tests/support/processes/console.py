"""The console in this process, and a Chromium that reaches only 127.0.0.1."""

import os
import shutil
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from playwright.async_api import async_playwright, expect

from keyquorum.addons.console.app import serving

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
OFFLINE = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-breakpad",
    "--disable-domain-reliability",
    "--metrics-recording-only",
    "--no-pings",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
LOOKS = {"phone": ("light", 360), "dark": ("dark", 1280), "light": ("light", 1280)}
expect.set_options(timeout=60_000)


@dataclass
class Console:
    said: list[str]
    http: httpx.AsyncClient
    """An HTTP client that has the console's token."""

    @property
    def link(self):
        return [each for each in self.said if "#code=" in each][-1].split()[-1]

    async def text(self, view):
        return (await self.http.get(f"/view/{view}")).text


@asynccontextmanager
async def console_of(profile, passphrase, **options):
    said = []
    async with serving(profile, passphrase, said.append, **options):
        origin, code = said[0].split()[-1].split("/#code=")
        # The server may close an idle connection just as it is used again. Browsers then repeat the request, httpx not.
        headers = {"Origin": origin, "Connection": "close"}
        async with httpx.AsyncClient(base_url=origin, headers=headers, trust_env=False, timeout=90) as http:
            token = await http.post("/session", headers={"Authorization": f"Bearer {code}"})
            http.headers["Authorization"] = f"Bearer {token.raise_for_status().text}"
            yield Console(said, http)


@asynccontextmanager
async def browsing(link):
    """Yields a page. Its script must raise no error."""
    errors = []
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=OFFLINE)
        page = await (await browser.new_context()).new_page()
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda error: errors.append(error))
        await page.goto(link)
        yield page
        await browser.close()
    assert not errors


async def check_looks(page, name):
    """The page follows the colour scheme and fits the screen. KEYQUORUM_SCREENSHOTS names a folder for pictures."""
    for look, (scheme, width) in LOOKS.items():
        await page.emulate_media(color_scheme=scheme)
        await page.set_viewport_size({"width": width, "height": 720})
        if folder := os.environ.get("KEYQUORUM_SCREENSHOTS"):
            await page.screenshot(path=Path(folder, f"{name}-{look}.png"), full_page=True)
        assert await page.evaluate("document.documentElement.scrollWidth") <= width, (name, look)
        red = await page.evaluate("parseInt(getComputedStyle(document.body).backgroundColor.slice(4))")
        assert (red < 128) == (scheme == "dark")
