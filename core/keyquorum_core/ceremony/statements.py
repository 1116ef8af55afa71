"""The base class of the statements that custodians sign in a ceremony. Exact bytes: docs/spec/ceremony.md."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Self, TypeAlias

from keyquorum_core.crypto.hpke import MAX_PUBLIC
from keyquorum_core.encoding.names import CUSTODIAN_ID, SHA256_HEX
from keyquorum_core.encoding.record_fields import CustodianId, FieldKind, JsonRecord, Sha256, binary, integer
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.quorum import MAX_CUSTODIANS, MAX_SEEDS_EACH


def _read_digests(payload: Fields, name: str) -> dict[str, str]:
    entries = payload.object(name).rest()
    if len(entries) > MAX_CUSTODIANS:
        raise MalformedError(Reason.TOO_LARGE, f"a statement has too many {name}", expected=MAX_CUSTODIANS)
    digests = {each: value for each, value in entries.items() if isinstance(value, str) and SHA256_HEX.fullmatch(value)}
    if len(digests) != len(entries) or not all(map(CUSTODIAN_ID.fullmatch, entries)):
        raise MalformedError(
            Reason.MALFORMED,
            f"{payload.what}: bad field {name!r}",
            expected="custodian ids with 32 bytes as lower-case hex",
        )
    return digests


_DIGESTS = FieldKind("digests by custodian", lambda value: isinstance(value, Mapping), _read_digests, dict)

Digests: TypeAlias = Annotated[Mapping[str, str], _DIGESTS]
"""Custodian id → digest. Checked only when it is read."""
PublicKey: TypeAlias = Annotated[bytes, binary(MAX_PUBLIC)]
"""An encoded HPKE key."""
SeedCount: TypeAlias = Annotated[int, integer(0, MAX_SEEDS_EACH)]


@dataclass(frozen=True, slots=True)
class CeremonyStatement(JsonRecord):
    """A statement that ``custodian`` signs about the plan with the digest ``plan_digest``."""

    plan_digest: Sha256
    custodian: CustodianId
    _payload: bytes = field(default=b"", init=False, repr=False, compare=False)

    def payload(self) -> bytes:
        if not self._payload:
            object.__setattr__(self, "_payload", JsonRecord.payload(self))
        return self._payload

    @classmethod
    def parse(cls, data: bytes) -> Self:
        statement = super(CeremonyStatement, cls).parse(data)
        object.__setattr__(statement, "_payload", data)  # a statement that was read is then named by its digest
        return statement

    @property
    def digest(self) -> str:
        """SHA-256 of the payload in hex. Other statements name it."""
        return hashlib.sha256(self.to_payload()).hexdigest()

    to_payload = payload
    """Plans and certificates have this method too."""
