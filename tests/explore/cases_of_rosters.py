"""The first rosters of the searches."""

from __future__ import annotations

from tests.explore.rosters.chains import first_roster

THREE, WITNESSED, FIVE = first_roster(2, 3), first_roster(2, 3, 1), first_roster(3, 5)
