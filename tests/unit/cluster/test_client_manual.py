"""The examples of docs/guides/owner/client.md run. `make lint` checks their types."""

from __future__ import annotations

import ast
import asyncio
import re
from pathlib import Path

import pytest

from tests.support.client_world import PASSPHRASE, job_folder, the_world
from tests.support.fake_coordinator import FakeCoordinator, serving

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "docs/guides/owner/client.md"


async def test_the_script_the_notebook_and_the_service_run(tmp_path, monkeypatch, capsys):
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    script, notebook, service = (compile(each, PAGE, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT) for each in blocks)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KEYQUORUM_PROFILE", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", PASSPHRASE)
    monkeypatch.setattr("getpass.getpass", lambda: PASSPHRASE)
    folder, world, names = job_folder(tmp_path / "examples" / "h2_vqe"), the_world().honest(), {}
    async with serving(FakeCoordinator(world)) as address:
        for place in ("keyquorum", "keyquorum/lab"):
            world.write_profile(tmp_path / place, address)
        await asyncio.to_thread(exec, script, {})
        await eval(notebook, names)  # noqa: S307
        exec(service, names)  # noqa: S102
        async with names["lab"] as client:
            assert await names["handle"](client, folder) == (tmp_path / "out" / "result.json").read_bytes()
    assert "completed" in capsys.readouterr().out
