"""Counts the people who have approved a release, by their changes in the ledger (docs/spec/approval.md)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass

from keyquorum_core.changes.approvals import APPROVED, REFUSED, Approval, Asker, approved
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.policy.facts import Approvals, JobFacts
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.ledger.changes import Changes

__all__ = ["Approvers"]


@dataclass(frozen=True, slots=True)
class Approvers:
    """The approvals for one request. ``identity_of`` returns an owner's own identity, or raises an error."""

    changes: Changes
    identity_of: Callable[[str], PublicIdentity]
    revocations: Revocations
    asker: Asker
    owner_identity: PublicIdentity
    payload_sha256: str
    now: int

    def among(self, job: JobFacts, people: Collection[str]) -> tuple[frozenset[str], list[Approvals]]:
        """Those of these people whom a refusal may tell the caller to ask, and the approvals so far."""
        return frozenset(name for name in people if not self._is_asking(name)), self.find(job, people)

    def _is_asking(self, name: str) -> bool:
        try:
            return self.identity_of(name) in (self.asker.identity, self.owner_identity)
        except KeyquorumError:
            return False

    def find(self, job: JobFacts, people: Collection[str]) -> list[Approvals]:
        """The approvals of these people, in one group for each reason."""
        scopes = self.asker.for_document(self.payload_sha256), self.asker.for_period(job.key, job.classification)
        by_reason: dict[str, dict[str, str]] = defaultdict(dict)
        for name in sorted(people):
            if (identity := self._approver(name)) is None:
                continue
            for scope in scopes:
                if (approval := self._in_force(name, identity, scope)) is not None:
                    # One person could be a member under two names.
                    by_reason[approval.reason].setdefault(identity.fingerprint, name)
        return [Approvals(tuple(names.values()), reason) for reason, names in sorted(by_reason.items())]

    def _approver(self, name: str) -> PublicIdentity | None:
        try:
            identity = self.identity_of(name)
            # A thief could approve with the key of a person who was revoked.
            self.revocations.require_standing("owner", identity.fingerprint)  # check
        except KeyquorumError:
            return None
        # The asker could approve its own request under a second name.
        if identity in (self.asker.identity, self.owner_identity):  # check
            return None
        return identity

    def _in_force(self, name: str, identity: PublicIdentity, scope: str) -> Approval | None:
        # An approval in a fork could open a key, and then vanish from the ledger.
        mark = self.changes.decided(approved(identity, scope))
        if mark is None:
            return None
        approval = Approval.of(mark.content)
        # An approval under one name must not count for another name with the same keys.
        if approval.owner != name:  # check
            return None
        # The coordinator could keep using an approval whose period has ended.
        if self.now >= approval.not_after:  # check
            return None
        # The approver may have taken it back.
        if any(each.means.startswith(REFUSED) for each in self.changes.restricting(approval.topic)):  # check
            return None
        # The coordinator could keep the next approval undecided, so that its refusal would end nothing.
        if self._is_successor_refused(approval, mark.index):  # check
            return None
        # A continuation could leave out the shorter approval that has replaced it.
        kept = self.changes.kept(approval.topic.tag, self.changes.decided_size)
        # Redundant: the check above sees a kept refusal. A kept replacement also sets the mark of the check below.
        if any(each.means != APPROVED for each in kept):  # check
            return None
        # It could also leave out the approval that has made this withheld one void.
        if self.changes.kept(approved(identity, scope).tag, self.changes.decided_size):  # check
            return None
        return approval

    def _is_successor_refused(self, approval: Approval, leaf: int) -> bool:
        """Whether its signer has approved the same scope again after this leaf, and has taken that back."""
        while (later := self.changes.after(approval.follows.tag, leaf)) is not None:
            decisions = self.changes.restricting(Approval.of(later.content).topic)
            if any(each.means.startswith(REFUSED) for each in decisions):
                return True
            leaf = later.index
        return False
