"""The first rosters of the searches."""

from __future__ import annotations

import os

import pytest

from tests.explore.rosters.chains import first_roster

THREE, WITNESSED, FIVE = first_roster(2, 3), first_roster(2, 3, 1), first_roster(3, 5)
longer = pytest.mark.skipif("KEYQUORUM_EXPLORE" not in os.environ, reason="minutes: run `make explore`")
