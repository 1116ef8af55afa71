"""Times and durations as text."""

from __future__ import annotations

import pytest

from keyquorum_core.times import LAST_SECOND, between, duration, moment, read_moment


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0 s"), (0.25, "0.25 s"), (119, "119 s"), (120, "2 min"), (3601, "1 h 1 s"), (108_000, "1 d 6 h")],
)
def test_a_duration_is_exact(seconds: float, text: str) -> None:
    assert duration(seconds) == text


def test_a_moment_can_be_read_again() -> None:
    assert moment(1_800_000_000) == "2027-01-15 08:00:00 UTC"
    assert [read_moment(moment(each)) for each in (0, 1_800_000_000, LAST_SECOND)] == [0, 1_800_000_000, LAST_SECOND]
    assert read_moment("yesterday") is None


def test_a_time_that_an_attacker_chose_raises_nothing() -> None:
    assert moment(-1) == "a date before 1970"
    assert {moment(each) for each in (LAST_SECOND + 1, 10**400, float("nan"))} == {"a date after the year 9999"}
    assert (duration(-180), duration(float("inf"))) == ("-3 min", "inf s")


def test_a_period_without_a_beginning_names_only_its_end() -> None:
    assert between(1_800_000_000, 1_800_000_060) == "from 2027-01-15 08:00:00 to 2027-01-15 08:01:00 UTC"
    assert between(0, 1_800_000_000) == "until 2027-01-15 08:00:00 UTC"
