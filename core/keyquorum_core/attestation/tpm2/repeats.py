"""Verifies further quotes of a TPM faster: it does not parse the unchanged parts again.

Parsing takes several times as long as verifying an RSA signature. But a TPM's evidence repeats itself: key, PCR values
and event log stay the same, and in the quote only ``extraData`` and the clock change. Every signature is verified. This
module never refuses: evidence that differs in any other byte gets the full verification.
"""

from __future__ import annotations

import struct
from binascii import a2b_base64, b2a_base64
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from keyquorum_core.attestation.tpm2.keys import HASH_OBJECTS, PublicKey
from keyquorum_core.attestation.tpm2.structures import HashAlgorithm, Quote, Scheme

__all__ = ["QUOTE_MEMBER", "Pattern"]

QUOTE_MEMBER = b',"quote":"'
"""In canonical evidence, only the quote and its signature follow this."""

_SIGNATURE_MEMBER = b'","signature":"'
_RSASSA = padding.PKCS1v15()


class Pattern:
    """The constant parts of a verified quote, and of a ``TPMT_SIGNATURE`` by its key."""

    def __init__(self, quote: Quote, ak: PublicKey, algorithm: HashAlgorithm) -> None:
        start = 10 + len(quote.qualified_signer)  # after magic, type, signer and the size of extraData
        end = start + len(quote.extra_data) + 8
        self._layout = struct.Struct(f">{start}s{len(quote.extra_data)}sQ{len(quote.signed) - end}s")
        self._before, self._after = quote.signed[:start], quote.signed[end:]
        self._signer, self._state = quote.qualified_signer, quote[3:-1]
        self._key: Any = ak.key  # its class goes with _ecdsa
        self._hash = HASH_OBJECTS[algorithm.name]
        self._size = size = (ak.key.key_size + 7) // 8
        scheme = Scheme.RSASSA if isinstance(ak.key, rsa.RSAPublicKey) else Scheme.ECDSA
        self._header = struct.pack(">HHH", scheme, algorithm.id, size)
        self._ecdsa = ec.ECDSA(self._hash) if scheme is Scheme.ECDSA else None
        self._parts = struct.Struct(f">6x{size}sH{size}s" if self._ecdsa else f">6x{size}s")

    def verified(self, tail: bytes) -> Quote | None:
        """The quote in the evidence after :data:`QUOTE_MEMBER`, if it fits the pattern and the key signed it."""
        first, _, second = tail.partition(_SIGNATURE_MEMBER)
        try:
            signed, signature = a2b_base64(first), a2b_base64(second)
            before, extra_data, clock, after = self._layout.unpack(signed)
            if (
                before != self._before
                or after != self._after
                or signature[:6] != self._header
                or b2a_base64(signed, newline=False) != first
                or b2a_base64(signature, newline=False) + b'"}' != second
            ):
                return None
            parts = self._parts.unpack(signature)
            if self._ecdsa is None:
                self._key.verify(parts[0], signed, _RSASSA, self._hash)
            elif parts[1] == self._size:
                self._key.verify(
                    encode_dss_signature(int.from_bytes(parts[0]), int.from_bytes(parts[2])), signed, self._ecdsa
                )
            else:
                return None
        except (ValueError, struct.error, InvalidSignature):
            return None
        return Quote(self._signer, extra_data, clock, *self._state, signed)
