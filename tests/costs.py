"""The pytest plugin that records what each test file costs. See "Tests" in CONTRIBUTING.md.

A file's CPU time includes the child processes that ended while its tests ran.
"""

import json
import os
from collections import defaultdict

import pytest

SHOWN = 15


def pytest_addoption(parser):
    parser.addoption("--costs", metavar="FILE", help="write each test file's CPU and elapsed seconds to this JSON file")


def pytest_configure(config):
    if config.getoption("costs") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Costs())


def _cpu_seconds():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


_CPU_BEFORE = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[_CPU_BEFORE] = _cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown":
        report.cpu_seconds = _cpu_seconds() - item.stash[_CPU_BEFORE]
    return report


class Costs:
    """Adds up the reports of all test processes."""

    def __init__(self):
        self.files = defaultdict(lambda: {"cpu": 0.0, "elapsed": 0.0, "cases": 0})

    def pytest_runtest_logreport(self, report):
        cost = self.files[report.nodeid.partition("::")[0]]
        cost["cpu"] += getattr(report, "cpu_seconds", 0.0)
        cost["elapsed"] += report.duration
        cost["cases"] += report.when == "teardown"

    def pytest_terminal_summary(self, terminalreporter, config):
        files = sorted(self.files.items(), key=lambda entry: -entry[1]["cpu"])
        target = config.rootpath / config.getoption("costs")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(json.dumps(dict(files), indent=1))
        terminalreporter.section(f"{sum(cost['cpu'] for _, cost in files):.0f} CPU seconds; the costliest files")
        for name, cost in files[:SHOWN]:
            terminalreporter.line(f"{cost['cpu']:6.1f} s CPU {cost['elapsed']:6.1f} s elapsed  {name}")
