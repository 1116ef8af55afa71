"""``make test`` leaves out a whole test only by its name, and never one that names a promise."""

import re

import pytest

from tests.support.processes.sampling import LIST, left_out, read_limits


@pytest.mark.parametrize(("limit", "kept"), [(1, "4"), (2, "04"), (3, "024"), (5, "01234"), (9, "01234")])
def test_the_sample_is_evenly_spaced(limit, kept):
    ids = [f"{file}::test[{case}]" for file in ("a/b.py", "c.py") for case in "01234"] + ["a/b.py::test_plain"]
    expected = {f"a/b.py::test[{case}]" for case in "01234" if case not in kept}
    assert left_out(ids, {"a/": 1, "a/b.py": limit}) == expected


def test_a_limit_of_zero_leaves_out_every_case():
    ids = ["a.py::test_slow[1]", "a.py::test_slow[2]", "a.py::test_quick"]
    assert left_out(ids, {"a.py::test_slow": 0}) == set(ids[:2])


def test_each_line_names_tests():
    for start, limit in read_limits().items():
        name, _, test = start.partition("::")
        path = LIST.parents[1] / name
        assert limit >= 1 or test, start
        assert f"def {test}(" in path.read_text() if test else path.exists(), start


def test_every_test_of_a_promise_runs():
    rows = re.findall(r"(?m)^\| G\d .*", (LIST.parents[1] / "docs/reference/attacks.md").read_text())
    promised = ("tests/adversarial/promises/", *(f"tests/{each}" for each in re.findall(r"`(\S+\.py)`", "".join(rows))))
    assert len(rows) == 9
    assert [start for start, limit in read_limits().items() if not limit and start.startswith(promised)] == []
