"""Checks whether an epoch's certificate is authentic (docs/spec/ceremony.md, "The ledger").

A quorum of any earlier roster can sign a certificate at any time, so its signatures alone prove nothing. Clients,
workers and agents believe only a quorum of the present roster, through either its signatures or its statements.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from keyquorum_core.changes.epochs import ERASED
from keyquorum_core.changes.statement import LedgerStatement, TopicState
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum


def has_erased(state: TopicState) -> bool:
    # A custodian that retains an owner's notice from a lost log also keeps the seeds.
    return state.decided_means == ERASED and (not state.kept or state.kept_means == ERASED)


def same_committee(then: Roster, present: Roster) -> bool:
    """Return whether a quorum of the first roster is also one of the second, with the same keys."""
    before, today = (
        {custodian.id: custodian.identity for custodian in roster.custodians} for roster in (then, present)
    )
    return before == today and then.quorum_of() == present.quorum_of()


@dataclass(frozen=True, slots=True)
class UnverifiedEpoch:
    """An epoch, and the ``digest`` of the certificate that the coordinator sent for it.

    The methods take the current statements of the present roster's custodians. The question must have the digest in
    ``changes``, and :attr:`name` in ``keys``.
    """

    key_id: str
    epoch: int
    digest: str

    @property
    def name(self) -> str:
        return f"{self.key_id}/{self.epoch}"

    @property
    def held(self) -> str:
        """The value that a custodian with this certificate states in ``keys``."""
        return f"{self.epoch}/{self.digest}"

    def is_committed(self, statements: Mapping[str, LedgerStatement], quorum: Quorum) -> bool:
        """Return whether the certificate is a valid change in the committed part of the ledger."""
        return quorum.is_qualified([name for name, statement in statements.items() if self.digest in statement.decided])

    def is_uncontested(self, statements: Mapping[str, LedgerStatement], quorum: Quorum) -> bool:
        """Return whether the epoch predates the ledger's certificates, and each member of a quorum has this certificate
        or none.

        Custodians that joined later never had the epoch, and cannot object.
        """
        agreeing = [name for name, statement in statements.items() if statement.keys.get(self.name) in ("", self.held)]
        return quorum.is_qualified(agreeing)

    def was_erased(self, statement: LedgerStatement) -> bool:
        """Return whether a custodian knows that this older epoch is erased.

        The ledger lacks erasures from before the upgrade.
        """
        return statement.keys.get(self.name) == self.held and self.name not in statement.holds

    def holders(self, statements: Mapping[str, LedgerStatement]) -> set[str]:
        """Return the custodians that have this certificate of an epoch that predates the ledger's certificates."""
        return {name for name, statement in statements.items() if statement.keys.get(self.name) == self.held}
