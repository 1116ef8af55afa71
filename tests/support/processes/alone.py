"""Runs a test that forks in a process of its own.

A process that has run other tests has their threads, such as gRPC's. If one holds a lock during a fork, the child waits
for it without end.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable

import pytest

__all__ = ["ALONE", "alone", "fork"]

ALONE = "KEYQUORUM_TEST_ALONE"
"""Set in a process that runs no other test file."""


def alone(test: Callable[..., None]) -> Callable[..., None]:
    """Put this below the test's marks. The test can have fixtures, but no parameters."""
    if os.environ.get(ALONE):
        return test

    def elsewhere(request: pytest.FixtureRequest, tmp_path: os.PathLike[str]) -> None:
        options = ["-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path}/t"]
        if tier := request.config.getoption("tier"):
            options.append(f"--tier={tier}")
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *options, f"{request.path}::{test.__name__}"],
            cwd=request.config.rootpath,
            env={**os.environ, ALONE: "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        assert "1 passed" in done.stdout

    return elsewhere


def fork() -> int:
    """``os.fork`` for a test that runs :func:`alone`."""
    assert os.environ.get(ALONE), "a test that forks needs @alone"
    threads = [each.name for each in threading.enumerate() if each.name != "pkcs11"]  # a token's thread only waits
    assert threads == ["MainThread"], threads
    return os.fork()
