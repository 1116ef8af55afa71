"""Each event of a cluster's life, applied to a copy of a cluster with one of everything (``tests/support/life``)."""

import shutil

import pytest

from tests.support.life import live, needs_programs
from tests.support.life.census import require_filled

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), needs_programs]


@pytest.fixture(scope="module")
def full(tmp_path_factory):
    folder = tmp_path_factory.mktemp("life") / "full"
    live(folder, "fill")
    return folder


@pytest.mark.parametrize(
    "event",
    [
        "restart",
        "back_up_the_coordinator restore_the_coordinator",
        "lose_the_database",
        "restore_a_quorum",
        "replace_a_custodian",
        "rotate_and_let_a_year_pass",
    ],
)
def test_everything_can_be_used_after_the_event(full, tmp_path, event):
    live(shutil.copytree(full, tmp_path / "copy"), *event.split(), "use")


def test_no_table_prefix_or_kind_of_change_is_left_empty(full):
    require_filled(full)
