"""Who signs a document in its owner's place (docs/spec/delegations.md)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Final

from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    CustodianId,
    binary,
    check_members,
    nested,
    optional,
    records,
    text,
)
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason

MAX_TOKEN: Final = 8192


@dataclass(frozen=True, slots=True)
class SealedToken:
    """A token that only one custodian can read."""

    custodian: CustodianId
    sealed: Annotated[bytes, binary(48 << 10)] = field(repr=False)

    def __post_init__(self) -> None:
        check_members(self, "sealed token")


@dataclass(frozen=True, slots=True)
class Delegate:
    """A signer's claim to act under the owner's delegation ``name``. Only the ledger shows whether the claim is true.

    A person has no ``issuer``. A workload has an issuer, and either one ``token`` for all custodians or a sealed token
    for each.
    """

    name: Annotated[str, text(PRINCIPAL)]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    issuer: Annotated[str, optional(text(PRINCIPAL), "")] = ""
    token: Annotated[str, optional(text(r"(?s).*"), "")] = field(default="", repr=False)
    sealed_tokens: Annotated[tuple[SealedToken, ...], optional(records(SealedToken, 64, 1), ())] = ()

    def __post_init__(self) -> None:
        check_members(self, "delegate")
        # This error, unlike that of a member's kind, does not repeat the value.
        if len(self.token) > MAX_TOKEN or not self.token.isascii():
            raise MalformedError(Reason.TOKEN, "the token cannot be used", expected=f"{MAX_TOKEN} characters of ASCII")
        if bool(self.token) + bool(self.sealed_tokens) > bool(self.issuer):
            raise MalformedError(
                Reason.MALFORMED, "delegate: bad tokens", expected="none for a person, and one kind for a workload"
            )

    def without_tokens(self) -> Delegate:
        """The same delegate without its tokens, plain or sealed."""
        return replace(self, token="", sealed_tokens=())

    def digest(self, owner: PublicIdentity) -> str:
        """:func:`delegate_digest` for this delegate of ``owner``."""
        return delegate_digest(owner, self.name, self.issuer, "" if self.issuer else self.identity.fingerprint)


DELEGATE: Final = optional(nested(Delegate))
"""The member ``delegate`` of a signed document."""


def delegate_digest(owner: PublicIdentity, name: str, issuer: str, fingerprint: str) -> str:
    """How leaves name a delegate, in hex. The public does not know ``owner``, so it cannot guess the name."""
    return H("keyquorum/v1/delegate", owner.to_bytes(), name.encode(), issuer.encode(), fingerprint.encode()).hex()
