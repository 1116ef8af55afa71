"""Scripts written for earlier releases find every metric, and every member of what commands print with ``--json``."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import pytest

from keyquorum.cli import run
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import Running
from tests.support.json_members import collect

pytestmark = pytest.mark.slow

DATA = Path(__file__).parents[2] / "data"
NAMES = re.compile(r"\[]\.packages\.|^prospects\.\[]\.refusals\.")
"""The names of a worker's packages, and of custodians that would refuse, are data."""


def test_no_member_is_gone(
    running: Running, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = running.layout
    monkeypatch.setenv("KEYQUORUM_PROFILE", str(layout.profile))

    def ask(command: list[str]) -> object:
        for name in ("KEYQUORUM_PASSPHRASE", "KEYQUORUM_RECIPIENT_PASSPHRASE"):
            monkeypatch.setenv(name, layout.owner_passphrase.read_text())
        capfd.readouterr()
        if command[0] == "keyquorum":
            status, printed = run(command[1:]), capfd.readouterr()
            answer = json.loads(printed.out)
            # Other tests leave grants in this cluster that no machine can use, and the status then fails.
            unhealthy = command[1:3] == ["cluster", "status"] and answer.get("healthy") is False
            assert status == int(unhealthy), (command, printed)
            return answer
        done = forked.run(
            [*program(command[0]), *command[1:]], env={**os.environ}, capture_output=True, text=True, check=False
        )
        answer = json.loads(done.stdout or "{}")
        failing = command[:2] == ["keyquorum-coordinator", "status"] and answer.get("state") == "failing"
        assert done.returncode == int(failing), (command, done.stdout, done.stderr)
        return answer

    found = collect(ask, layout.root, tmp_path)
    old = json.loads((DATA / "release_4/json_members.json").read_text())
    kept = {line: {name for name in members if not NAMES.search(name)} for line, members in old.items()}
    gone = {line: members - set(found[line]) for line, members in kept.items()}
    assert {line: members for line, members in gone.items() if members} == {}
