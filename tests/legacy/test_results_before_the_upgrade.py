"""Results of an epoch that is older than the upgrade of its cluster."""

from contextlib import closing

import pytest

from keyquorum_core.errors import KeyquorumError
from tests.support.jobs.older_results import mixed
from tests.support.legacy.results import UpgradedRobbed


def test_a_result_of_an_epoch_from_before_the_upgrade_opens_unless_it_is_held(tmp_path):
    site = UpgradedRobbed(tmp_path, {"/data": "a" * 64})
    with closing(site.committee):
        assert site.unpack(mixed(site), site.leaf, site.index, site.outcome, site.artifacts) == {}
        with pytest.raises(KeyquorumError, match="count together"):
            site.unpack_held(mixed(site))
