"""Adds collateral files to the endorsements that a worker has from its host and its admin. The newer file is used.

Hardware does not sign endorsements, so they can be changed afterwards. All functions raise :class:`MalformedError`.
"""

from __future__ import annotations

from collections.abc import Mapping

from keyquorum_core.attestation.evidence import (
    EvidenceItem,
)
from keyquorum_core.attestation.evidence_type import Endorser, find_type
from keyquorum_core.attestation.formats.collateral_files import (
    ValidityPeriod,
)


def _endorser(kind: str) -> Endorser | None:
    found = find_type(kind)
    return None if found is None else found.endorser()


def vendor_of(kind: str) -> str | None:
    """The vendor whose collateral this type of evidence needs, or ``None`` if it needs none."""
    endorser = _endorser(kind)
    return None if endorser is None else endorser.vendor


def endorse(item: EvidenceItem, files: Mapping[str, bytes], now: int) -> EvidenceItem:
    """The item with those of the ``files`` that it needs."""
    endorser = _endorser(item.type)
    return item if endorser is None else endorser.endorse(item, files, now)


def complete(item: EvidenceItem) -> bool:
    """Whether the item has the files without which no custodian accepts it."""
    endorser = _endorser(item.type)
    return endorser is None or endorser.complete(item)


def spans(item: EvidenceItem) -> list[ValidityPeriod]:
    """The dates of the item's endorsements."""
    endorser = _endorser(item.type)
    return [] if endorser is None else endorser.spans(item)
