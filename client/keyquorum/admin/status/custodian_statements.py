"""What custodians have signed about their health and their epochs, for one status (docs/spec/changes.md)."""

from __future__ import annotations

import time
from dataclasses import replace

from keyquorum.admin.status.health import CustodianHealth, custodian_health
from keyquorum.cluster.held_epochs import EpochListings
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_protos.v1 import coordinator_pb2 as pb


class StatusStatements(EpochListings):
    """The custodians' answers to a question about their status."""

    @property
    def current(self) -> frozenset[str]:
        """The custodians whose views of the ledger are in date."""
        return frozenset(self._current)

    def health(self, entry: RosterCustodian, said: pb.CustodianStatus | None, now: int) -> CustodianHealth:
        """A custodian serves only if it says so itself. The coordinator's word counts only against that."""
        if entry.id not in self._described:
            claimed = custodian_health(entry, said, now)
            return replace(claimed, ends=(), why=claimed.why or f"no signed statement: {self._problems[entry.id]}")
        now = int(time.time())  # with a time of 0, the coordinator could make it look as if there were no report
        signed = pb.CustodianStatus(described=self._described[entry.id], described_at=now)
        if said is not None:
            signed.health.CopyFrom(said.health)
        signed.health.reachable = True
        found = custodian_health(entry, signed, now)
        why = found.why or ("" if entry.id in self._current else self._problems[entry.id])
        ends = tuple(replace(each, verified=True) for each in found.ends)
        return replace(found, why=why, ends=ends, holds=self.lists[self.list_of[entry.id]].holds, verified=True)
