"""The coordinator drops what a custodian has signed, and speaks in its name."""

import pytest

from keyquorum.admin.proposals.completion import _asked_admins
from tests.support.bed.cluster import connect, running_cluster, scene

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def test_an_unsigned_description_is_not_shown_as_the_custodians_word(scene):
    def invent(answer):
        said = answer.custodians[0].described
        said.ledger_warnings.append(f"INVENTED: run keyquorum-custodian approve {'a' * 32}")
        said.operator_recovery.differences.append("INVENTED")

    scene.wire.rewrite("Changes/State", lambda answer: answer.ClearField("contents"))
    scene.wire.rewrite("Cluster/Status", invent)
    async with connect(scene) as client:
        status = await client.status()
    assert status.verified
    assert not any(each.verified for each in status.custodians)
    assert [each.verified for each in status.findings if "INVENTED" in each.text] == [False] * 2
    assert ["(unverified)" in each for each in _asked_admins(status)] == [True]
