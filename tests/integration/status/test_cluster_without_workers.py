"""A cluster that has never had a worker is judged by what its owners can do."""

import pytest

from keyquorum_custodian.dry_runs.expiries import obstacle_for_workers
from keyquorum_custodian.dry_runs.verdicts import VerdictCache
from keyquorum_runtime.readiness.verdicts import ReleaseDryRun
from tests.support.bed.committee import found_committee

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_workers", [False, True])
async def test_only_a_cluster_with_an_inventory_needs_what_workers_need(tmp_path, has_workers):
    committee = found_committee(tmp_path)
    missing = ["reference-values"] if has_workers else ["reference-values", "inventory"]
    files = [committee.directory(name) / f"bulletins/{kind}.json" for name in committee.ids for kind in missing]
    left_out = {file.read_bytes() for file in files}
    committee.founding = tuple(document for document in committee.founding if document not in left_out)
    for file in files:
        file.unlink()
    committee.open_all()
    try:
        node = committee.nodes["ch-1"]
        said = ReleaseDryRun.parse(await VerdictCache(node).outlook([])).said
        assert len(said) > 1, "any key, and the classifications"
        assert {bool(verdict.refusal) for _, verdict in said.values()} == {has_workers}
        assert bool(obstacle_for_workers(node)) == has_workers
    finally:
        committee.close()
