"""A delegation, as the client shows it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass

from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.crypto.signing import PublicIdentity


@dataclass(frozen=True, slots=True)
class DelegationRecord:
    """What a person (``fingerprint``) or workloads (``issuer``, ``claims``) may do for ``owner``.

    ``state`` is ``active``, ``pending`` until the delegation is committed to the ledger, or ``ended`` once it expires
    at ``not_after`` (unix seconds). Until a removal or replacement is committed, the state is ``ending``, and the
    delegation may still work. An empty limit allows everything. ``ledger_name`` is the ``delegate_sha256`` in the
    ledger entries of its releases.
    """

    owner: str
    name: str
    state: str
    actions: tuple[str, ...]
    not_after: int
    fingerprint: str
    issuer: str
    claims: Mapping[str, str]
    keys: tuple[str, ...]
    classifications: tuple[str, ...]
    names: tuple[str, ...]
    ledger_name: str

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return asdict(self)


def record_of(owner: str, identity: PublicIdentity, each: Delegation, state: str) -> DelegationRecord:
    members = {name: value for name, value in asdict(each).items() if name != "nonce"}
    return DelegationRecord(owner=owner, state=state, ledger_name=each.digest(identity), **members)
