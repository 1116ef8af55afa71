"""Settings that apply to every test.

- gRPC's C core writes no messages of its own to standard error, as in all keyquorum processes.
- If a command configures logging inside a test, that is reset afterwards. Otherwise later logs would go to a closed
  stream.
- Each test process takes ports in sequence from its own part of the port range. Committees are built once, copied often
  and served later, so a random port could belong to another committee by then.
"""

from __future__ import annotations

import gc
import os
import secrets
from collections.abc import Callable, Iterator
from itertools import count

import pytest
import structlog
from hypothesis import HealthCheck, settings

from keyquorum_runtime.listeners import ports
from tests.support.processes.distribution import ByCluster

pytest_plugins = ["pytester", "tests.tiers", "tests.costs"]
collect_ignore = ["gpu", "interop", "platform"]  # they run only if they are named, as by make test-interop

os.environ.setdefault("GRPC_VERBOSITY", "NONE")
# Containers often set this. Each process of an installed or earlier release would then compile all its source again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# Every run uses the same examples and has the same outcome, however busy the machine is.
settings.register_profile("suite", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("suite")


def _ports_in_turn() -> Callable[[int], int]:
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    turns = count(secrets.randbelow(1 << 16))  # start at random: another test run may be in progress

    def draw(below: int) -> int:
        share = below // workers
        return worker * share + next(turns) % share if share else secrets.randbelow(below)

    return draw


ports._draw = _ports_in_turn()


def pytest_collection_modifyitems(items):
    """The simulation's file takes minutes, so the other processes would wait for it at the end."""
    items.sort(key=lambda item: not item.nodeid.startswith("tests/simulation/"))


def pytest_xdist_make_scheduler(config, log):
    return ByCluster(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.fixture(autouse=True, scope="module")
def _short_collections() -> None:
    """Freeze what earlier modules have left. A scan of all of it would stop servers for longer than their timeouts."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _logs_of_its_own() -> Iterator[None]:
    yield
    if structlog.is_configured():
        structlog.reset_defaults()
