"""Runs client tests without the features that macOS and Windows lack. The release check runs all of them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
WITH_FILES = ("arguments", "data", "files", "results", "storage")


@pytest.mark.sampled
@pytest.mark.timeout(900)
def test_the_clients_tests_pass_with_the_standard_library_of_windows(tmp_path):
    names = ["*"] if os.environ.get("KEYQUORUM_RELEASE_CHECK") else WITH_FILES
    files = [file for name in names for file in sorted(HERE.parent.glob(f"*/test_client_{name}.py"))]
    assert len(files) >= len(WITH_FILES)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--all-cases",
        "-q",
        "--tb=short",
        "-p",
        "tests.support.machines.windows",
        "--basetemp",
        tmp_path,
    ]
    done = subprocess.run([*command, *files], cwd=HERE.parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr
