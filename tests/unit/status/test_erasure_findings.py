"""Tests what ``keyquorum status`` says about scheduled erasures."""

from keyquorum.admin.keys.dependents import RetiredEpoch
from keyquorum.admin.status.erasures import erasure_findings

DAY = 86400


def test_the_status_shows_an_overdue_erasure_beside_the_next_one():
    retired = [RetiredEpoch("k", day, day * DAY, 30 * DAY) for day in (1, 2, 12, 13)]
    late, soon = map(str, erasure_findings(retired, 40 * DAY))
    assert "was not erased on 1970-02-01" in late
    assert "is erased from 1970-02-12" in soon
