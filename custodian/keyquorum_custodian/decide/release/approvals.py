"""Counts the people who have approved a release, by their changes in the ledger (docs/spec/approval.md).

Invariants:

- Only a person's last approval of a scope counts, once it is committed, and until it expires or is withdrawn.
- Each identity counts once. The requester and the owner never count, under any name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass

from keyquorum_core.changes.approvals import Approval, Asker, approved
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.policy.facts import ApprovalFacts, JobFacts
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide.views import View


@dataclass(frozen=True, slots=True)
class Approvers:
    """The approvals for one request. ``identity_of`` returns an owner's own identity, or raises an error."""

    identity_of: Callable[[str], PublicIdentity]
    revocations: Revocations
    asker: Asker
    owner_identity: PublicIdentity
    payload_sha256: str
    now: int

    def among(self, view: View, job: JobFacts, people: Collection[str]) -> tuple[frozenset[str], list[ApprovalFacts]]:
        """Return the people whom a refusal may suggest as approvers, and the approvals so far."""
        return frozenset(name for name in people if not self._is_asking(name)), self.find(view, job, people)

    def _is_asking(self, name: str) -> bool:
        try:
            return self.identity_of(name) in (self.asker.identity, self.owner_identity)
        except KeyquorumError:
            return False

    def find(self, view: View, job: JobFacts, people: Collection[str]) -> list[ApprovalFacts]:
        """Return the approvals of these people, in one group for each reason."""
        scopes = self.asker.for_document(self.payload_sha256), self.asker.for_period(job.key, job.classification)
        by_reason: dict[str, dict[str, str]] = defaultdict(dict)
        for name in sorted(people):
            if (identity := self._approver(name)) is None:
                continue
            for scope in scopes:
                if (approval := self._in_force(view, name, identity, scope)) is not None:
                    # One person could be a member under two names.
                    by_reason[approval.reason].setdefault(identity.fingerprint, name)
        return [ApprovalFacts(tuple(names.values()), reason) for reason, names in sorted(by_reason.items())]

    def _approver(self, name: str) -> PublicIdentity | None:
        try:
            identity = self.identity_of(name)
            # A thief could approve with the key of a person who was revoked.
            self.revocations.require_standing("owner", identity.fingerprint)  # check
        except KeyquorumError:
            return None
        # The requester could approve its own request under a second name.
        if identity in (self.asker.identity, self.owner_identity):  # check
            return None
        return identity

    def _in_force(self, view: View, name: str, identity: PublicIdentity, scope: str) -> Approval | None:
        entry = view.entry(approved(identity, scope))
        if entry is None:
            return None
        # An approval in a fork could release a key, and then vanish from the ledger.
        if not view.is_committed(entry):  # check
            return None
        approval = Approval.of(entry.content)
        # An approval under one name must not count for another name with the same keys.
        if approval.owner != name:  # check
            return None
        # The coordinator could keep using an approval that has expired.
        if self.now >= approval.not_after:  # check
            return None
        # The approver may have withdrawn it.
        if not view.value(approval.topic).is_approved:  # check
            return None
        return approval
