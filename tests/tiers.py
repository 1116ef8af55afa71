"""The pytest plugin that chooses tests by their markers. See "Tests" in CONTRIBUTING.md.

Each case belongs to one tier:

- ``quick`` (``make test``): a test without a marker, or with ``quick`` in a slow module
- ``slow`` (``make test-all``): a test with ``slow``
- a part of ``make test-release``: a test with that part's marker, or a case that ``sampled`` leaves out

The tool for mutants imports this module before pytest does, so: PYTEST_DONT_REWRITE
"""

import os
import re
from collections import defaultdict

import pytest

CI_TIERS = ("quick", "slow")
PARTS = ("soak", "explore", "years", "guest", "images")
# CI has 90 minutes, which all slow cases would exceed on two slow cores. `make soak` runs what these two leave out.
SLOW_ONLY_IN_SOAK = re.compile(
    r"tests/legacy/(?!test_release_1|test_later_releases)"
    r"|tests/explore/test_(explore|older_revocations)\.py"
    r"|tests/e2e/releases/test_(mixed_releases|upgrades_under_load)\.py"
)
"""The tests of nodes and protocols before release 0.5. Those of their stored data stay in CI."""
SAMPLED_BY_DEFAULT = "tests/adversarial/"
"""CI runs one case of each slow test here, unless the test has its own `sampled`."""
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
    parser.addoption("--tier", choices=(*CI_TIERS, *PARTS), help="run only this tier; default: quick and slow")
    parser.addoption("--all-cases", action="store_true", help="also run the cases that `sampled` leaves out")
    parser.addoption("--strict-skips", action="store_true", help="fail on a skip that tests/tiers.py does not expect")


def pytest_configure(config):
    markers = (
        "quick: in `make test`, although its module is slow",
        "slow: in `make test-all`, because it takes long or needs a system package",
        "sampled(cases=None, part='soak'): CI runs so many cases, or a small size. The part runs all of it",
        *(f"{part}: only in this part of `make test-release`" for part in PARTS),
    )
    for marker in markers:
        config.addinivalue_line("markers", marker)
    if (tier := config.getoption("tier")) in PARTS:
        os.environ[f"KEYQUORUM_{tier.upper()}"] = "1"  # a sampled test can choose its size by this


def evenly_spaced(cases, number):
    """So many of the cases. They include the last one, which often goes furthest."""
    number = min(number, len(cases))
    last = len(cases) - 1
    steps = max(number - 1, 1)
    return [cases[last - last * step // steps] for step in reversed(range(number))]


def has_quick_tests(file):
    """By the file's text, because importing all slow modules takes long."""
    text = file.read_text()
    if re.search(rf"(?m)^pytestmark = \[?\s*pytest\.mark\.({'|'.join(('slow', *PARTS))})\b", text):
        return "pytest.mark.quick" in text
    return text.count("def test_") > text.count("@pytest.mark.slow")


def _marked_tier(item):
    """A part's marker wins. Otherwise the marker that is closest to the test does."""
    names = [marker.name for marker in item.iter_markers()]
    parts = [name for name in names if name in PARTS]
    tier = next(iter(parts + [name for name in names if name in CI_TIERS]), "quick")
    return "soak" if tier == "slow" and SLOW_ONLY_IN_SOAK.match(item.nodeid) else tier


def _sampled(item):
    is_default = item.nodeid.startswith(SAMPLED_BY_DEFAULT) and _marked_tier(item) == "slow"
    return item.get_closest_marker("sampled", pytest.mark.sampled(1).mark if is_default else None)


def _part_with_all_cases(item):
    sampled = _sampled(item)
    return sampled and sampled.kwargs.get("part", "soak")


def tiers_of(items):
    tiers = {item: _marked_tier(item) for item in items}
    tests = defaultdict(list)
    for item in items:
        if tiers[item] in CI_TIERS and _sampled(item):
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        sampled = _sampled(cases[0])
        if sampled and sampled.args:
            left_out = set(cases).difference(evenly_spaced(cases, *sampled.args))
            tiers |= dict.fromkeys(left_out, _part_with_all_cases(cases[0]))
    return tiers


def pytest_ignore_collect(collection_path, config):
    is_module = collection_path.match("test_*.py")
    if is_module and config.getoption("tier") == "quick" and not has_quick_tests(collection_path):
        return True
    return None


def pytest_collection_modifyitems(config, items):
    tier = config.getoption("tier")
    wanted = {tier} if tier else set(CI_TIERS)
    tiers = tiers_of(items)
    chosen = {item for item in items if tiers[item] in wanted}
    chosen |= {item for item in items if tiers[item] in CI_TIERS and _part_with_all_cases(item) in wanted}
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
