"""The markers put each case into one tier, and ``make test`` covers each promise."""

import ast
import re
from pathlib import Path

import pytest

from tests.tiers import LARGE, TOO_LONG_FOR_CI, evenly_spaced, has_quick_tests

ROOT = Path(__file__).parents[3]
SAMPLE = """
import os
import pytest

def test_plain(): pass

@pytest.mark.sampled(2)
@pytest.mark.parametrize("n", [0, 1, 2, pytest.param(3, marks=pytest.mark.release_check)])
def test_cases(n): pass

@pytest.mark.sampled
def test_size():
    assert "KEYQUORUM_RELEASE_CHECK" not in os.environ or pytest.xfail("large")
"""
SLOW_SAMPLE = """
import pytest

pytestmark = pytest.mark.slow

def test_slow(): pass

@pytest.mark.quick
def test_quick(): pass

@pytest.mark.quick
@pytest.mark.release_check
def test_long(): pass
"""


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv(LARGE, "")  # so that it is restored afterwards
    monkeypatch.delenv(LARGE)
    return lambda *options: pytester.inline_run("-p", "tests.tiers", "--strict-markers", *options)


def names(reports):
    return sorted(report.nodeid.partition("::test_")[2] for report in reports)


@pytest.mark.parametrize(
    ("options", "passed", "large"),
    [
        ([], ["cases[0]", "cases[2]", "plain", "quick", "size", "slow"], []),
        (["--tier=quick"], ["cases[0]", "cases[2]", "plain", "quick", "size"], []),
        (["--tier=quick", "--all-cases"], ["cases[0]", "cases[1]", "cases[2]", "plain", "quick", "size"], []),
        (["--tier=slow"], ["slow"], []),
        (["--tier=release"], ["cases[0]", "cases[1]", "cases[2]", "cases[3]", "long"], ["size"]),
    ],
)
def test_markers_choose_the_tier(run, pytester, options, passed, large):
    pytester.makepyfile(test_one=SAMPLE, test_two=SLOW_SAMPLE)
    assert [names(reports) for reports in run(*options).listoutcomes()] == [passed, large, []]


def test_each_file_is_in_exactly_one_shard(run, pytester):
    pytester.makepyfile(**{f"test_{name}": f"def test_{name}(): pass" for name in "abcdefgh"})
    shards = [names(run(f"--shard={number}/3").listoutcomes()[0]) for number in (1, 2, 3)]
    assert all(shards)
    assert sorted(name for shard in shards for name in shard) == list("abcdefgh")


@pytest.mark.parametrize(("number", "kept"), [(1, "4"), (2, "04"), (3, "024"), (5, "01234"), (9, "01234")])
def test_a_sample_is_evenly_spaced(number, kept):
    assert evenly_spaced("01234", number) == list(kept)


@pytest.mark.parametrize(
    ("source", "is_expected"),
    [
        ("def test_it(): pytest.skip('no PostgreSQL')", False),
        ("@pytest.mark.skipif(True, reason='no Chromium')\ndef test_it(): pass", False),
        ("pytest.importorskip('a_missing_module')", False),
        ("def test_it(): pytest.skip('this kernel has WireGuard')", True),
    ],
)
def test_an_unexpected_skip_fails_a_strict_run(run, pytester, source, is_expected):
    pytester.makepyfile(test_one=f"import pytest\n{source}", test_two="def test_other(): pass")
    assert run().ret == pytest.ExitCode.OK
    assert (run("--strict-skips").ret == pytest.ExitCode.OK) is is_expected


def test_no_test_falls_between_the_tiers(run, pytester):
    pytester.makepyfile(test_one="# @pytest.mark.slow\ndef test_it(): pass", test_two=SLOW_SAMPLE)
    assert run("--tier=slow").ret == pytest.ExitCode.USAGE_ERROR


def test_make_test_covers_each_promise_and_each_release():
    rows = re.findall(r"(?m)^\| G\d .*", (ROOT / "docs/reference/attacks.md").read_text())
    assert len(rows) == 9
    for row in rows:
        assert any(has_quick_tests(ROOT / "tests" / name) for name in re.findall(r"`(\S+\.py)`", row)), row
    for name in ("test_release_1.py", "test_later_releases.py"):
        assert "pytestmark = pytest.mark.slow" not in (ROOT / "tests/migration" / name).read_text()


def test_the_list_of_long_tests_names_only_tests_that_exist():
    entries = [entry.split("::") for entry in TOO_LONG_FOR_CI]
    assert [(file, name) for file, *_, name in entries if f"def {name}(" not in (ROOT / file).read_text()] == []


def test_no_module_imports_a_test_module():
    def imported(node):
        start = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        return [start + alias.name for alias in node.names]

    found = [
        f"{file.relative_to(ROOT)}: {name}"
        for folder in ("tests", "benchmarks", "scripts")
        for file in (ROOT / folder).rglob("*.py")
        if re.search(r"(?m)^\s*(from|import) .*\btest_|^    test_\w+( as \w+)?,", text := file.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for name in imported(node)
        if ".test_" in name
    ]
    assert found == []
