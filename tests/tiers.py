"""The pytest plugin that chooses tests by their markers. See "Tests" in CONTRIBUTING.md.

Each case belongs to one tier:

- ``quick`` (``make test``): a test without a marker, or with ``quick`` in a slow module
- ``slow`` (the rest of CI): a test with ``slow``
- ``release`` (``make test-release``): a test with ``release_check`` or in ``too_long_for_ci.txt``, and the cases that
  ``sampled`` leaves out

The tool for mutants imports this module before pytest does, so: PYTEST_DONT_REWRITE
"""

import os
import re
import zlib
from collections import defaultdict
from pathlib import Path

import pytest

CI_TIERS = ("quick", "slow")
RELEASE = "release"
LARGE = "KEYQUORUM_RELEASE_CHECK"
"""The variable that tells a sampled test to choose its large size."""
SAMPLED_BY_DEFAULT = "tests/adversarial/"
"""CI runs one case of each slow test here, unless the test has its own `sampled`. All cases would exceed its limit."""
TOO_LONG_FOR_CI = frozenset(Path(__file__).with_name("too_long_for_ci.txt").read_text().split())
"""The costliest slow tests, which only the release check runs. Make one cheaper, and then delete its line."""
EXPECTED_SKIPS = (
    # Each of these is one half of a pair: another test runs where this one cannot.
    "the liboqs C library is",
    "MPICH is installed",
    "this kernel has WireGuard",
    # These depend on the kernel, and no package can provide them.
    "this kernel has no TCP_MD5SIG",
    "this process may not write to /sys",
    # No registry has it.
    "needs NVIDIA's installer",
)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=(*CI_TIERS, RELEASE), help="run only this tier; default: quick and slow")
    parser.addoption("--shard", default="1/1", metavar="N/M", help="run only the Nth of M parts of the test files")
    parser.addoption("--all-cases", action="store_true", help="also run the cases that `sampled` leaves out")
    parser.addoption("--strict-skips", action="store_true", help="fail on a skip that tests/tiers.py does not expect")


def pytest_configure(config):
    markers = (
        "quick: in `make test`, although its module is slow",
        "slow: in the rest of CI, because it takes long or needs a system package",
        "sampled(cases=None): CI runs so many cases, or a small size. The release check runs all of it",
        "release_check: only in `make test-release`",
    )
    for marker in markers:
        config.addinivalue_line("markers", marker)
    if config.getoption("tier") == RELEASE:
        os.environ[LARGE] = "1"


def evenly_spaced(cases, number):
    """So many of the cases. They include the last one, which often goes furthest."""
    number = min(number, len(cases))
    last = len(cases) - 1
    steps = max(number - 1, 1)
    return [cases[last - last * step // steps] for step in reversed(range(number))]


def has_quick_tests(file):
    """By the file's text, because importing all slow modules takes long."""
    text = file.read_text()
    if re.search(r"(?m)^pytestmark = \[?\s*pytest\.mark\.(slow|release_check)\b", text):
        return "pytest.mark.quick" in text
    return text.count("def test_") > text.count("@pytest.mark.slow")


def _marked_tier(item):
    """``release_check`` wins. Otherwise the marker that is closest to the test does."""
    names = [marker.name for marker in item.iter_markers()]
    if "release_check" in names or item.nodeid.partition("[")[0] in TOO_LONG_FOR_CI:
        return RELEASE
    return next((name for name in names if name in CI_TIERS), "quick")


def _sampled(item):
    is_default = item.nodeid.startswith(SAMPLED_BY_DEFAULT) and _marked_tier(item) == "slow"
    return item.get_closest_marker("sampled", pytest.mark.sampled(1).mark if is_default else None)


def tiers_of(items):
    tiers = {item: _marked_tier(item) for item in items}
    tests = defaultdict(list)
    for item in items:
        if tiers[item] in CI_TIERS and _sampled(item):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        if size := _sampled(cases[0]).args:
            tiers |= dict.fromkeys(set(cases).difference(evenly_spaced(cases, *size)), RELEASE)
    return tiers


def _is_in_shard(file, config):
    number, count = map(int, config.getoption("shard").split("/"))
    return zlib.crc32(file.relative_to(config.rootpath).as_posix().encode()) % count == number - 1


def pytest_ignore_collect(collection_path, config):
    if not collection_path.match("test_*.py"):
        return None
    is_in_tier = config.getoption("tier") != "quick" or has_quick_tests(collection_path)
    return None if is_in_tier and _is_in_shard(collection_path, config) else True


def pytest_collection_modifyitems(config, items):
    tier = config.getoption("tier")
    wanted = {tier} if tier else set(CI_TIERS)
    tiers = tiers_of(items)
    chosen = {item for item in items if tiers[item] in wanted}
    if tier == RELEASE:
        chosen |= {item for item in items if _sampled(item)}
    if config.getoption("all_cases"):
        chosen |= {item for item in items if _marked_tier(item) in wanted}
    # The quick tier reads only some files. No test may fall between the two tiers.
    quick_files = {item.path for item in items if tiers[item] == "quick"} if tier == "slow" else ()
    if hidden := [str(file) for file in quick_files if not has_quick_tests(file)]:
        raise pytest.UsageError(f"`make test` would not find the quick tests in {hidden}. Mark them with `quick`.")
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


def _judge_skip(report, config):
    if report.skipped and config.getoption("strict_skips") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(EXPECTED_SKIPS):
            report.outcome = "failed"
            report.longrepr = f"An unexpected skip: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _judge_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return _judge_skip((yield), collector.config)
