"""Asks the present custodians about a service whose lease came from no quorum of them (docs/spec/service.md).

Custodians that were a quorum under an earlier rule can all be corrupt today. They could answer for any manifest that
names an epoch of that time, also after the epoch was destroyed.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.owner_value import ended
from keyquorum_core.changes.owners import ServiceValue, cleared, service_topic, withdrawn
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import revocation_id
from keyquorum_core.migration import revocation_lists
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_protos.v1.changes_pb2 import StateRequest
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.unverified import to_verify


async def require_standing(link: CoordinatorLink, roster: Roster, manifest: Manifest, subject: bytes) -> None:
    """Raises :class:`UnavailableError` (``NO_QUORUM``) unless a quorum of ``roster`` states that the service is its
    owner's, listed and not revoked. ``subject`` is the manifest's digest."""
    identity, own_id = manifest.owner_identity, revocation_id(subject)
    ends = ended(identity, own_id), revocation_lists.revoked(manifest.owner, own_id, listed=manifest.service.listed)
    named = identity, manifest.owner, manifest.service.name
    listing, withdrawal = service_topic(*named), cleared(*named) if manifest.service.listed else withdrawn(*named)
    custodians = _Custodians(link, roster, manifest)
    answer = await custodians.ask([*ends, withdrawal, listing], contents=manifest.service.listed)
    # The earlier quorum could bring back a version that its owner has revoked or replaced, also under release 0.2.
    answer.require(lambda said: not any(_meanings(said, each) for each in ends), "the service was revoked or replaced")
    answer.require(
        lambda said: all(
            manifest.service.listed and each == said.topic(listing.tag).decided_means
            for each in _meanings(said, withdrawal)
        ),
        "the services of this name were revoked",
    )
    # A retired key could sign a new service, and the coordinator could run one that it has reported as failed.
    if manifest.service.listed:
        answer.require(
            lambda said: own_id in answer.services_in(said.topic(listing.tag).decided),
            "its committed list lacks the service, or the coordinator did not send that list",
        )
    # An inherited service could outlast the revocation of the heir.
    answer.require(lambda said: bool(said.owner_fingerprint), f"no present owner controls the name {manifest.owner}")
    if answer.is_stated(lambda said: said.owner_fingerprint == identity.fingerprint):
        return
    answer = await custodians.ask([listing, ended(identity, own_id)])
    # The earlier quorum could sign a service in any owner's name, or bring back one that a transfer has not passed on.
    answer.require(
        lambda said: said.passed_on == own_id, f"its signer is not {manifest.owner}, and no transfer has passed it on"
    )
    # Someone who has left could sign a new service in the old format.
    answer.require(lambda _: manifest.service.listed, "a new owner gets no service of release 0.2")


@dataclass(slots=True)
class _Answer:
    """The statements for one question that have met every requirement so far, and why the others have not."""

    roster: Roster
    manifest: Manifest
    statements: Mapping[str, LedgerStatement]
    problems: dict[str, str]
    contents: Mapping[str, bytes]
    """The changes that the coordinator sent, NOT VERIFIED."""

    def services_in(self, digest: str) -> set[str]:
        """The ids in the list with this digest. Empty if the coordinator did not send it."""
        with suppress(KeyquorumError):
            change = peek_bulletin(self.contents.get(digest, b""))
            # The coordinator could send a list that the ledger lacks.
            if change.digest == digest:
                return ServiceValue.read(change).ids
        return set()

    def is_stated(self, holds: Callable[[LedgerStatement], bool]) -> bool:
        return self.roster.quorum_of().is_qualified([name for name, said in self.statements.items() if holds(said)])

    def require(self, holds: Callable[[LedgerStatement], bool], otherwise: str) -> None:
        agreeing = {name: said for name, said in self.statements.items() if holds(said)}
        self.problems |= {name: otherwise for name in self.statements if name not in agreeing}
        self.statements, owner = agreeing, self.manifest.owner
        if not self.roster.quorum_of().is_qualified(agreeing):
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"no quorum of the present custodians confirms service {owner}/{self.manifest.service.name}",
                expected=self.roster.quorum_of().words(),
                actual=", ".join(agreeing) or "no custodian",
                next_step=f"Bring back missing custodians, or ask {owner} to run `keyquorum service update`.",
                details={name: why for name, why in self.problems.items() if name not in agreeing},
            )


@dataclass(frozen=True, slots=True)
class _Custodians:
    """Asks the custodians of ``roster`` about one service. Methods raise ``NO_QUORUM``."""

    link: CoordinatorLink
    roster: Roster
    manifest: Manifest

    async def ask(self, topics: Sequence[Topic], *, contents: bool = False) -> _Answer:
        tags = tuple(sorted(each.tag for each in topics))
        question = Question(secrets.token_hex(16), tags, owner=self.manifest.owner)
        request = StateRequest(question=question_message(question), contents=contents)
        sent = to_verify(await self.link.unary(self.link.changes.State, request))
        found = await asyncio.to_thread(
            LedgerStatements, self.roster, question, dict(sent.statements), dict(sent.problems)
        )
        # An agent may be one roster behind.
        answer = _Answer(self.roster, self.manifest, found.under_any_roster, found.problems, dict(sent.contents))
        # The coordinator could ask about something else, so that silence looks like an answer.
        answer.require(lambda said: tuple(each.tag for each in said.topics) == tags, "it answers another question")
        answer.require(lambda said: said.owner == question.owner, "it answers about another owner")
        return answer


def _meanings(statement: LedgerStatement, mark: Topic) -> list[str]:
    """What the mark means in the ledger, and in a lost log. Empty if neither has it."""
    state = statement.topic(mark.tag)
    return [means for digest, means in ((state.newest, state.newest_means), (state.kept, state.kept_means)) if digest]
