"""A cluster's whole life: one of everything that users keep in it, and each event that it must survive.

- ``site``: the cluster, its people and its clock
- ``things``: what users keep, each with the check that uses it
- ``events``: what happens to a copy of the full cluster
- ``census``: the one look inside, which finds what no thing has filled
- ``__main__``: runs these, in a process whose clock can move

A new feature that keeps any state adds a thing. The census fails until it has.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.support.processes.aging import MovedClock

_ROOT = Path(__file__).parents[3]

needs_programs = pytest.mark.skipif(not shutil.which("age"), reason="the program age is not installed")


def live(folder, *steps, python_path=""):
    """Runs these steps of ``__main__`` on the cluster in ``folder``. Its clock continues where it has stopped.

    ``python_path`` has the packages of another release."""
    facts = folder / "facts.json"
    clock = MovedClock(Path(tempfile.mkdtemp(dir=folder.parent), "clock"))
    if facts.exists():
        clock.move(round(json.loads(facts.read_text())["written_at"] - time.time()) + 1)
    environment = os.environ | clock.environment | {"MOVED_CLOCK_SPARES": "grpc"}
    for name, more in (("PYTHONPATH", python_path), ("LD_PRELOAD", os.environ.get("LD_PRELOAD"))):
        environment[name] += f":{more}" if more else ""
    command = [sys.executable, "-m", __name__, folder, *steps]
    with subprocess.Popen(command, cwd=_ROOT, env=environment, stdin=subprocess.DEVNULL) as process:
        try:
            assert process.wait() == 0, f"{steps} failed. The output has the traceback"
        finally:
            process.terminate()  # after a test's timeout, it stops the cluster
