"""The functions with which programs for release 0.2 sign and open records. Records have methods for this now."""

from __future__ import annotations

from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.drill_report import DrillReport
from keyquorum_core.job.provenance import ProvenanceStatement
from keyquorum_core.job.statements import KeyCommitment
from keyquorum_core.release.protocol import WindowStatement


def sign_report(report: DrillReport, identity: Identity) -> bytes:
    return report.sign(identity)


def open_report(envelope: bytes, drill: PublicIdentity) -> DrillReport:
    return DrillReport.verify(envelope, drill)


def sign_provenance(statement: ProvenanceStatement, owner: Identity) -> bytes:
    return statement.sign(owner)


def open_provenance(envelope: bytes, owner: PublicIdentity) -> ProvenanceStatement:
    return ProvenanceStatement.verify(envelope, owner)


def sign_opening(opening: KeyCommitment, identity: Identity) -> bytes:
    return opening.sign(identity)


def sign_window(window: WindowStatement, identity: Identity) -> bytes:
    return window.sign(identity)
