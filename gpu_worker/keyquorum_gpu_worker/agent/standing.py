"""Asks the present custodians about a service whose lease came from no quorum of them (docs/spec/service.md).

Custodians that were a quorum under an earlier rule can all be corrupt today. They could answer for any manifest that
names an epoch of that time, also after the epoch was destroyed.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence

from keyquorum_core.changes.agreement import Statements
from keyquorum_core.changes.owner_value import ended
from keyquorum_core.changes.owners import withdrawn
from keyquorum_core.changes.standing import means_revoked, revoked
from keyquorum_core.changes.statement import Question, Statement, TopicState
from keyquorum_core.changes.transfers import retired
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.coordinator.connection import Link
from keyquorum_protos.v1.changes_pb2 import StateRequest
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.claimed import to_verify

__all__ = ["require_standing"]


async def require_standing(link: Link, roster: Roster, manifest: Manifest, subject: bytes) -> None:
    """Raises :class:`UnavailableError` (``NO_QUORUM``) unless a quorum of ``roster`` states that the service is its
    owner's, and not revoked. ``subject`` is the manifest's digest."""
    identity, name = manifest.owner_identity, manifest.service.name
    signer = identity.fingerprint
    marks = ended(identity, revocation_id(subject)), withdrawn(identity, name), retired(signer), revoked(signer)
    tags = [each.tag for each in marks]
    question = Question(secrets.token_hex(16), tuple(sorted(tags)), owner=manifest.owner)
    answer = to_verify(await link.unary(link.changes.State, StateRequest(question=question_message(question))))
    found = await asyncio.to_thread(Statements, roster, question, dict(answer.statements), dict(answer.problems))
    # An agent may be one roster behind.
    objections = {each: _objection(said, tags, manifest) for each, said in found.under_any_roster.items()}
    agreeing = [each for each, why in objections.items() if not why]
    if not roster.quorum_of().is_qualified(agreeing):
        raise UnavailableError(
            Reason.NO_QUORUM,
            f"no quorum of the present custodians confirms service {manifest.owner}/{name}",
            expected=roster.quorum_of().words(),
            actual=", ".join(agreeing) or "no custodian",
            next_step=f"Bring back missing custodians, or ask {manifest.owner} to run `keyquorum service update`.",
            details={each: why for each, why in (found.problems | objections).items() if why},
        )


def _objection(statement: Statement, tags: Sequence[str], manifest: Manifest) -> str:
    # The coordinator could ask about something else, so that silence looks like an answer.
    if {each.tag for each in statement.topics} != set(tags) or statement.owner != manifest.owner:
        return "its statement answers another question"
    end, withdrawal, transfer, revocation = map(statement.topic, tags)
    # The earlier quorum could bring back a version that its owner has revoked or replaced.
    if end.newest or end.kept:
        return "the service was revoked or replaced"
    for digest, until in ((withdrawal.newest, withdrawal.newest_means), (withdrawal.kept, withdrawal.kept_means)):
        if digest and not _is_later(manifest, until):
            return "the services of this name were revoked"
    # An inherited service could outlast the revocation of the heir.
    if not statement.owner_fingerprint:
        return f"no present owner controls the name {manifest.owner}"
    if statement.owner_fingerprint == manifest.owner_identity.fingerprint:
        return ""
    return _objection_to_inherited(manifest, transfer, revocation)


def _objection_to_inherited(manifest: Manifest, transfer: TopicState, revocation: TopicState) -> str:
    # The earlier quorum could sign a service itself, in any owner's name.
    if not transfer.decided_means.startswith(f"{manifest.owner} "):
        return f"its signer is not {manifest.owner}"
    if not manifest.service.listed:
        return "an heir gets no service of release 0.2"
    # A thief may have signed it. Only an owner that has handed it over itself has answered for it.
    is_revoked = means_revoked(revocation.newest_means) or means_revoked(revocation.kept_means)
    if is_revoked and not transfer.decided_means.endswith(" owner"):
        return "the operators have revoked its signer"
    return ""


def _is_later(manifest: Manifest, until: str) -> bool:
    """A service of release 0.2 is older than every withdrawal. A corrupt custodian can state any text."""
    return manifest.service.listed and until.isascii() and until.isdigit() and manifest.issued_at > int(until)
