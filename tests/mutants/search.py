"""Looks in one test file for tests that fail when a check is removed.

Only a test in which the check objects can notice its removal. So each test runs once to show which checks it fires.
Then the cheapest tests of each check run without it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from tests.mutants.checks import Check, digest
from tests.mutants.process import FileProcess
from tests.mutants.results import Results

_FIRST_RUN_SECONDS = 400


def list_tests(file: Path, process: FileProcess, results: Results) -> dict:
    """The file's entry in the results, with the tests that it has now."""
    entry = results.files.setdefault(str(file), {"digest": "", "tests": [], "runs": {}})
    present = digest(f"{process.with_slow} {file.read_text()}")
    if entry["digest"] != present:
        tests = process.tests()
        runs = {test: run for test, run in entry["runs"].items() if test in tests}
        entry.update(digest=present, tests=tests, runs=runs)
    return entry


def search(file: Path, checks: Sequence[Check], process: FileProcess, results: Results, match: str) -> list[str]:
    """Add to ``results`` which of ``checks`` the file notices, with its tests whose names ``match``.

    Returns the tests that fail with all checks in place.
    """
    try:
        entry = list_tests(file, process, results)
        if all(results.is_noticed(check) for check in checks):
            return []
        broken = _record(entry, process, match)
        results.save()
        cheapest_first = sorted(entry["runs"].items(), key=lambda each: each[1]["seconds"])
        for check in checks:
            if not results.is_noticed(check):
                test = _find_test(check, cheapest_first, process)
                if test:
                    results.noticed[check.id] = {"version": check.version, "file": str(file), "test": test}
        return broken
    finally:
        process.stop()
        results.save()


def _record(entry: dict, process: FileProcess, match: str) -> list[str]:
    broken = []
    for test in entry["tests"]:
        if test not in entry["runs"] and re.search(match, test):
            outcome = process.run(test, patience=_FIRST_RUN_SECONDS)
            if outcome.passed:
                entry["runs"][test] = {"seconds": outcome.seconds, "fired": sorted(outcome.fired), "missed": {}}
            else:
                broken.append(test)
    return broken


def _find_test(check: Check, runs: Sequence[tuple[str, dict]], process: FileProcess) -> str:
    for test, run in runs:
        if check.id in run["fired"] and run["missed"].get(check.id) != check.version:
            if _notices(process, test, check.id, patience=15 + 5 * run["seconds"]):
                return test
            run["missed"][check.id] = check.version
    return ""


def _notices(process: FileProcess, test: str, check: str, patience: float) -> bool:
    """Whether the test fails without the check, and passes with it."""
    if process.run(test, off=check, patience=patience).passed:
        return False
    if process.run(test, patience=patience).passed:
        return True
    # An earlier run has left something behind, for example in a cache. Two new processes decide.
    process.stop()
    passes_with = process.run(test, patience=_FIRST_RUN_SECONDS)
    process.stop()
    if not passes_with.passed:
        return False
    passes_without = process.run(test, off=check, patience=patience + 5 * passes_with.seconds).passed
    process.stop()
    return not passes_without
