"""Whether an epoch's certificate is real (docs/spec/ceremony.md, "The ledger").

A quorum of any earlier roster can sign a certificate at any time, so its signatures alone prove nothing. Clients,
workers and agents believe only a quorum of the present roster: by its own signatures, or by its statements.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from keyquorum_core.changes.epochs import ERASED
from keyquorum_core.changes.statement import LedgerStatement, TopicState
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum


def has_erased(state: TopicState) -> bool:
    # A custodian that keeps an owner's notice from a lost log also keeps the seeds.
    return state.decided_means == ERASED and (not state.kept or state.kept_means == ERASED)


def same_committee(then: Roster, present: Roster) -> bool:
    """Whether a quorum of the first roster is also one of the second, with the same keys."""
    before, today = ({each.id: each.identity for each in roster.custodians} for roster in (then, present))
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
        """What a custodian that has this certificate states in ``keys``."""
        return f"{self.epoch}/{self.digest}"

    def is_committed(self, statements: Mapping[str, LedgerStatement], quorum: Quorum) -> bool:
        """Whether the certificate is a valid change in the decided part of the ledger."""
        return quorum.is_qualified([name for name, each in statements.items() if self.digest in each.decided])

    def is_uncontested(self, statements: Mapping[str, LedgerStatement], quorum: Quorum) -> bool:
        """Whether the epoch is older than the ledger's say, and each member of a quorum has this certificate or none.
        Custodians that joined later never had the epoch, and cannot object."""
        agreeing = [name for name, each in statements.items() if each.keys.get(self.name) in ("", self.held)]
        return quorum.is_qualified(agreeing)

    def was_erased(self, statement: LedgerStatement) -> bool:
        """Whether a custodian knows this older epoch as erased. The ledger has no erasure from before its say."""
        return statement.keys.get(self.name) == self.held and self.name not in statement.holds

    def holders(self, statements: Mapping[str, LedgerStatement]) -> set[str]:
        """The custodians that have this certificate of an epoch that is older than the ledger's say."""
        return {name for name, each in statements.items() if each.keys.get(self.name) == self.held}
