"""The two public keys of a witness, types 0x04 and 0x06. The roster has such a pair for each custodian.

The keys of a custodian are named ``<cluster>/<custodian id>``. No other key of the cluster has this name.
"""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.ledger.verifier_keys import SignatureType, VerifierKey

MAX_WITNESS_KEY = 4096
"""The most characters in the encoded keys of one witness, or of one log."""


def witness_name(cluster: str, custodian_id: str) -> str:
    """The name of a custodian's witness keys."""
    return f"{cluster}/{custodian_id}"


@dataclass(frozen=True, slots=True)
class WitnessKeys:
    """The two keys of one witness. Raises :class:`MalformedError` for other types, or if the names differ."""

    ed25519: VerifierKey
    ml_dsa_44: VerifierKey

    def __post_init__(self) -> None:
        types = (self.ed25519.type, self.ml_dsa_44.type)
        if (
            types != (SignatureType.ED25519_COSIGNATURE, SignatureType.ML_DSA_44)
            or self.ed25519.name != self.ml_dsa_44.name
        ):
            raise MalformedError(
                Reason.MALFORMED,
                "these are not the two keys of one witness",
                expected="types 0x04 and 0x06 under one name",
                actual=f"types {types[0]:#04x} and {types[1]:#04x}, {self.ed25519.name} and {self.ml_dsa_44.name}",
            )

    @property
    def name(self) -> str:
        return self.ed25519.name

    @property
    def pair(self) -> tuple[VerifierKey, VerifierKey]:
        """Type 0x04, then type 0x06, as :func:`keyquorum_core.ledger.cosignatures.witnessed` needs them."""
        return self.ed25519, self.ml_dsa_44

    def encode(self) -> str:
        """The two keys as text with a space between them, as in the ``witness_key`` of a roster entry."""
        return f"{self.ed25519.encode()} {self.ml_dsa_44.encode()}"

    @staticmethod
    def parse(text: str) -> WitnessKeys:
        """Read the output of :meth:`encode`. Raises :class:`MalformedError`, like :meth:`VerifierKey.parse`."""
        parts = text.split(" ") if len(text) <= MAX_WITNESS_KEY else []
        if len(parts) != 2:
            raise MalformedError(
                Reason.MALFORMED,
                "this is not a witness's pair of keys",
                expected="two verifier keys, types 0x04 and 0x06",
                actual=ascii(text[:80]),
            )
        return WitnessKeys(VerifierKey.parse(parts[0]), VerifierKey.parse(parts[1]))
