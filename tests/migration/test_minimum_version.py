"""No later roster undoes a migration."""

from contextlib import closing

from keyquorum_core.errors import Reason
from keyquorum_core.operators.roster import RELEASE
from keyquorum_core.operators.succession import follow
from tests.support.ceremonies import refused
from tests.support.custodian import new_roster
from tests.support.migration.committees import older_committee
from tests.support.scenes.transitions import successor


def test_the_minimum_cluster_version_cannot_be_lowered(tmp_path):
    with closing(older_committee("three-without-a-key", tmp_path)) as committee:
        new_roster(committee, oldest_release=RELEASE)
        lowered = successor(committee, oldest_release="0.3")
        assert "cannot be lowered" in refused(Reason.ROSTER, follow, committee.roster, [lowered]).message
