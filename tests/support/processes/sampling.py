"""Picks the cases that ``make test`` runs of the tests in ``tests/sampled.txt``. Every run gets the same."""

from collections import defaultdict
from pathlib import Path

LIST = Path(__file__).parents[2] / "sampled.txt"


def read_limits():
    """The number of cases of each test, by the start of its id."""
    lines = (line.split() for line in LIST.read_text().splitlines() if line and not line.startswith("#"))
    return {start: int(number) for number, start in lines}


def left_out(ids, limits):
    """The cases above each test's limit. Those that stay are evenly spaced, and include the last."""
    tests = defaultdict(list)
    for each in ids:
        tests[each.partition("[")[0]].append(each)
    found = set()
    for test, cases in tests.items():
        if start := max(filter(test.startswith, limits), key=len, default=""):
            last, steps = len(cases) - 1, max(limits[start] - 1, 1)
            found |= set(cases) - {cases[last - last * step // steps] for step in range(limits[start])}
    return found
