"""Chooses, once at the start, between today's protocol and that of a cluster without an oldest release.

Only a new roster can change the choice, and the custodian then starts again.
"""

from __future__ import annotations

from typing import NamedTuple

from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.ceremonies.context import CeremonySeat
from keyquorum_custodian.ledger.reader import Reader
from keyquorum_custodian.legacy.ceremonies import OlderSeat
from keyquorum_custodian.legacy.notices import OlderNotices
from keyquorum_custodian.legacy.reader import OlderReader
from keyquorum_custodian.trust.data_notices import DataNotices

__all__ = ["Protocol", "protocol_of"]


class Protocol(NamedTuple):
    """The parts that differ."""

    by_ledger: bool
    reader: type[Reader]
    seat: type[CeremonySeat]
    notices: type[DataNotices]


def protocol_of(roster: Roster) -> Protocol:
    if roster.cluster_id:
        return Protocol(True, Reader, CeremonySeat, DataNotices)
    return Protocol(False, OlderReader, OlderSeat, OlderNotices)
