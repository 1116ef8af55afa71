"""An upgraded cluster has data sets whose names are not in the ledger. No false header passes as one of these."""

import pytest

from keyquorum_core.errors import Reason
from tests.support.keys.earlier_quorums import with_bob
from tests.support.keys.former_members import refusals_of_a_former_members_header, refusals_of_a_previous_owners_header
from tests.support.legacy.older_cluster import running_cluster
from tests.support.rights.services import owners

__all__ = ["owners", "running_cluster", "with_bob"]
pytestmark = pytest.mark.slow


async def test_a_retired_key_cannot_take_a_name_that_a_member_has_pushed(owners, tmp_path, monkeypatch):
    errors = await refusals_of_a_previous_owners_header(owners, tmp_path, monkeypatch)
    assert [error.reason for error in errors] == [Reason.DIGEST] * 2


async def test_an_inherited_name_does_not_pass_as_one_of_an_older_release(owners, tmp_path, monkeypatch, caplog):
    of_alice, of_bob = await refusals_of_a_former_members_header(owners, tmp_path, monkeypatch, caplog)
    assert "not passed on" in str(of_alice)
    assert "was transferred" in str(of_bob)
