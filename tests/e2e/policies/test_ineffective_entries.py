"""The status names the entries of a signed list that deny nothing, and only to operators."""

import time

import pytest

import keyquorum
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.policy.lists import ControlledList, ListEntry
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import Running, eventually, lay_out, operator_of

pytestmark = pytest.mark.slow


def test_the_status_names_entries_that_an_earlier_release_has_signed(tmp_path):
    layout = lay_out(tmp_path / "local")
    with Cluster(layout, spawn=forked.Popen) as cluster, Running(layout, cluster).connect() as operator:
        entries = [ListEntry("owner", "Mallory"), ListEntry("owner", "trudy"), ListEntry("region", "EU")]
        roster, now = operator.profile.roster, int(time.time())
        body = ControlledList(1, entries).body()
        listed = Bulletin(roster.cluster, "sanctions-list", 1, now - 5, now + 86400, body, cluster_id=roster.cluster_id)
        (written := tmp_path / "list").write_bytes(sign_bulletin(listed, [operator_of(Running(layout, cluster))]))
        written.replace(layout.custodian("ch-1") / "bulletins" / "sanctions-list.json")

        def named():
            return [finding.text for finding in operator.status().findings if finding.about == "lists"]

        eventually(lambda: bool(named()), "the custodian reads the list")
        owner, region = named()
        assert owner.startswith("the owner 'Mallory' in the sanctions list has no effect")
        assert region.endswith("the inventory spells it 'eu' (stated by ch-1)")

        only_owner = layout.profile.with_name("owner.toml")
        only_owner.write_text(layout.profile.read_text().partition("[operator]")[0])
        with keyquorum.connect(only_owner) as client:
            shown = str(client.status().as_dict())
        assert "have no effect" in shown
        assert "Mallory" not in shown
