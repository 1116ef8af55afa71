"""A cluster whose status is compared with what it does."""

import pytest

from tests.support.scenes.outlook import World


@pytest.fixture
def world(tmp_path):
    made = World(tmp_path)
    yield made
    made.close()
