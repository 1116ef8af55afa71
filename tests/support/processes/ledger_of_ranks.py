"""What an auditor finds out about a job's ranks, from the ledger alone."""

from contextlib import closing

from keyquorum_coordinator.config import load_config
from keyquorum_coordinator.ledger.setup import open_log, verify_log
from keyquorum_core.entries.types import ResultOfRanks, parse_ledger_entry
from keyquorum_core.release.protocol import ReleaseEntry
from tests.support.cluster import eventually


def evidence_of_ranks(layout, job_id):
    """The evidence that the job's `result` leaf names. Custodians must have seen the same ranks with it."""
    config, leaves = load_config(layout.coordinator), []

    def has_the_result():
        size = verify_log(config, lambda done, total: None).checkpoint.size
        with closing(open_log(config, read_only=True)) as log:
            while len(leaves) < size:
                leaves.extend(map(parse_ledger_entry, log.segment(len(leaves), size, size).leaves))
        return any(isinstance(each, ResultOfRanks) and each.job_id == job_id for each in leaves)

    eventually(has_the_result, "the ledger has the job's result", 90)
    (result,) = (each for each in leaves if isinstance(each, ResultOfRanks) and each.job_id == job_id)
    by_evidence = {
        each.evidence_sha256: each for each in leaves if isinstance(each, ReleaseEntry) and each.job_id == job_id
    }
    releases = [by_evidence[each] for each in result.ranks_evidence_sha256]
    assert {each.ranks for each in releases} == {tuple(each.recipient_sha256 for each in releases)}
    assert result.development == any(each.development for each in releases)
    return list(result.ranks_evidence_sha256)
