"""Tests that programs written for release 0.5 keep working: only what the changelog names is removed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.processes.interfaces import broken, describe

pytestmark = pytest.mark.slow

DATA = Path(__file__).parents[2] / "data"


def test_names_commands_metrics_and_messages_are_still_there() -> None:
    old = json.loads((DATA / "release_5/interfaces.json").read_text())
    new = json.loads(json.dumps(describe()))
    assert broken(old, new) == []
