"""The quorum rule and lease terms of a job's epoch. A quorum of the worker's roster is the only source for them."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import dataclass

from keyquorum_core.ceremony.certified import open_certificate, peek_certificate
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.real_epochs import UnverifiedEpoch, same_committee
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.succession import MAX_EARLIER, earlier_rosters
from keyquorum_core.quorum import Quorum
from keyquorum_core.release.protocol import LeaseTerms
from keyquorum_gpu_worker.cluster.connection import CoordinatorLink
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import StateRequest
from keyquorum_runtime.rpc.changes import question_message
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.rpc.unverified import UnverifiedValue, to_verify


@dataclass(frozen=True, slots=True)
class EpochRules:
    """What an epoch's certificate says. ``terms`` and ``epoch`` are None if there is no certificate.

    :func:`confirm` must succeed before each lease, because the roster can change while the work runs.
    ``signed_under`` is the certificate's roster, if the worker knows it.
    """

    quorum: Quorum
    terms: LeaseTerms | None = None
    epoch: UnverifiedEpoch | None = None
    signed_under: Roster | None = None


def rules_of(claimed: UnverifiedValue[pb.Job], manifest: Manifest, roster: Roster) -> EpochRules:
    """Read and verify the certificate that came with a job. The worker's roster has the digests of earlier rosters.

    Raises :class:`MalformedError`, :class:`RefusedError` (``ROSTER``, ``SIGNATURE…``, ``CEREMONY``, ``QUORUM_RULE``,
    ``EPOCH``), and :class:`UnavailableError` if the certificate is missing.
    """
    job = to_verify(claimed)
    # The coordinator could hide another rule, so that honest answers look wrong.
    if not job.certificate:
        message = f"the coordinator sent no certificate for epoch {manifest.epoch} of key {manifest.key_id}"
        raise UnavailableError(Reason.UNAVAILABLE, message, next_step="If this repeats, tell the operators.")
    known = {roster.digest: roster, **earlier_rosters(roster, list(job.rosters)[:MAX_EARLIER])}
    certificate = peek_certificate(job.certificate)
    plan, then = certificate.plan, known.get(certificate.plan.roster_digest)
    # The epoch of a newer roster can be used if it has the same rule.
    if then is not None or plan.quorum != roster.quorum_of():
        open_certificate(job.certificate, list(known.values()))
    if (plan.key_id, plan.epoch) != (manifest.key_id, manifest.epoch):
        raise RefusedError(
            Reason.EPOCH,
            "the coordinator sent the certificate of another epoch",
            expected=f"{manifest.key_id} epoch {manifest.epoch}",
            actual=f"{plan.key_id} epoch {plan.epoch}",
        )
    terms = LeaseTerms(plan.policy.lease_seconds, plan.policy.reattest_seconds)
    return EpochRules(plan.quorum, terms, UnverifiedEpoch(plan.key_id, plan.epoch, certificate.digest), then)


async def confirm(link: CoordinatorLink, rules: EpochRules, roster: Roster, *, patience: float = 30.0) -> None:
    """Have the present custodians confirm the certificate, if they have not signed it. They are asked once for each
    epoch and roster. Raises :class:`UnavailableError` (``NO_QUORUM``) after ``patience`` seconds, or (``UNAVAILABLE``)
    if the rule has changed since the work began without a certificate."""
    epoch, then = rules.epoch, rules.signed_under
    if then is not None and same_committee(then, roster):
        return
    if epoch is None:
        # Without a certificate, those who answer choose the lease. They could all be corrupt today.
        if rules.quorum != roster.quorum_of():
            message = "this work began without its epoch's certificate, and the quorum rule has changed since"
            raise UnavailableError(Reason.UNAVAILABLE, message, next_step="Start the job or the agent again.")
        return
    if link.confirmed.use(roster.digest + epoch.digest):
        return
    may_be_older = then is None or not then.cluster_id
    backoff = Backoff.within(patience, first=0.25)
    while True:
        question = Question(secrets.token_hex(16), changes=(epoch.digest,), keys=(epoch.name,))
        answer = to_verify(await link.unary(link.changes.State, StateRequest(question=question_message(question))))
        found = await asyncio.to_thread(
            LedgerStatements, roster, question, dict(answer.statements), dict(answer.problems)
        )
        # A quorum of an earlier roster could invent a certificate, with a rule and a lease of its choice.
        if _is_real(epoch, rules.quorum, found, roster.quorum_of(), may_be_older=may_be_older):
            link.confirmed[roster.digest + epoch.digest] = True  # the coordinator could be hiding a later roster
            return
        if not await backoff.wait():
            raise UnavailableError(
                Reason.NO_QUORUM,
                f"no quorum of custodians confirms the certificate of epoch {epoch.epoch} of key {epoch.key_id}",
                expected=roster.quorum_of().words(),
                actual=f"statements of {', '.join(found.under_any_roster) or 'no custodian'}",
                next_step="Bring back missing custodians. If none is missing, tell the operators: the coordinator"
                " may be hostile.",
                details=found.problems,
            )


def _is_real(
    epoch: UnverifiedEpoch, rule: Quorum, found: LedgerStatements, present: Quorum, *, may_be_older: bool
) -> bool:
    statements = found.under_any_roster  # a worker may be one roster behind, and a real epoch stays real
    if epoch.is_committed(statements, present):
        return True
    # Nobody objects to an epoch of a key that does not exist yet, and the worker would remember it.
    if not may_be_older:
        return False
    # One liar and some new custodians could be a quorum. A release needs these holders anyway.
    has_holders = rule.is_qualified(epoch.holders(statements) & set(rule.ids))
    return has_holders and epoch.is_uncontested(statements, present)
