"""Names the entries of signed lists, policies and revocations that deny nothing. Only operators may learn them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from keyquorum.admin.status.health import CustodianHealth
from keyquorum.cluster.changes import ClusterChanges
from keyquorum_core.subjects import INEFFECTIVE_SUBJECT, INEFFECTIVE_WARNING
from keyquorum_runtime.readiness.findings import Finding


async def entry_findings(changes: ClusterChanges, custodians: Iterable[CustodianHealth]) -> list[Finding]:
    """Asks for the entries if a custodian's public warning says that there are some."""
    if not any(INEFFECTIVE_WARNING in custodian.ledger_warnings for custodian in custodians):
        return []
    stated_by: dict[str, list[str]] = defaultdict(list)
    for custodian, statement in sorted((await changes.about_subject(INEFFECTIVE_SUBJECT)).valid.items()):
        for sentence in statement.subjects:
            stated_by[sentence].append(custodian)
    return [
        Finding(False, "lists", f"{sentence} (stated by {', '.join(names)})", verified=True)
        for sentence, names in sorted(stated_by.items())
    ]
