"""The JavaScript verifier, and leaves for it."""

import hashlib
import json
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from keyquorum_core.changes.rules import ledger_entry_of
from keyquorum_core.errors import KeyquorumError
from tests.support.outside.programs import CACHE, environment, program

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def verifier(tmp_path_factory):
    """A copy of the verifier, with its libraries and the vectors where it looks for them."""
    if not (CACHE / "verifier" / ".complete").exists():
        pytest.skip("the verifier's libraries are not installed; scripts/interop_programs.sh tells why")
    root = tmp_path_factory.mktemp("verifier")
    shutil.copytree(ROOT / "verifier", root / "verifier", ignore=shutil.ignore_patterns("node_modules"))
    (root / "verifier" / "node_modules").symlink_to(CACHE / "verifier" / "node_modules")
    (root / "docs").symlink_to(ROOT / "docs")
    return root / "verifier"


SIGNERS = "ann ben bob alice carol dora erin mallory ch-1 ch-2 de-1 is-1 jp-1"


def leaf_for(content, original):
    try:
        return ledger_entry_of(content, original.time)
    except KeyquorumError:
        return replace(original, content_sha256=hashlib.sha256(content).hexdigest())


def node(verifier, script, given):
    command, env = (program("node"), "--input-type=module", "-e", script), environment(verifier)
    return json.loads(subprocess.check_output(command, input=json.dumps(given), cwd=verifier, env=env, text=True))
