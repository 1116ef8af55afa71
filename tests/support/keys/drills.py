"""A cluster for drills, and the documents that they sign."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keyquorum.admin.documents.lineage import Lineage
from keyquorum.admin.revocations import lists
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.revocations import Revocation
from tests.support.scenes.drilling import DrillScene, open_drills


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[DrillScene]:
    async with open_drills(tmp_path) as opened:
        yield opened


def following(committee, previous, subject, *, lift=False, in_force=None):
    now, before = int(committee.clock()), previous and peek_bulletin(previous)
    lineage = Lineage(committee.roster.cluster_id, peek_bulletin(in_force) if in_force else before)
    signing = {"now": now, "expires_at": now + 3600, "signers": [committee.operator.identity], "lineage": lineage}
    entry = Revocation("owner", subject, "test", now)
    return lists.successor(before, committee.cluster, entry, lift=lift, **signing)[1]
