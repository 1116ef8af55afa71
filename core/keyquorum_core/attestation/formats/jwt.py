"""Signed JSON Web Tokens (RFC 7519) and public JSON Web Keys (RFC 7517).

The caller brings the keys. Those that a token's header contains or points to are ignored.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from keyquorum_core.attestation.formats.base64url import decode
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason

MAX_TOKEN = 60_000
CURVES = {"ES256": "secp256r1", "ES384": "secp384r1", "ES512": "secp521r1"}
_HASHES = {"256": hashes.SHA256(), "384": hashes.SHA384(), "512": hashes.SHA512()}
_JWK_CURVES = {"P-256": ec.SECP256R1(), "P-384": ec.SECP384R1(), "P-521": ec.SECP521R1()}

Key = rsa.RSAPublicKey | ec.EllipticCurvePublicKey


@dataclass(frozen=True, slots=True)
class WebToken:
    """A parsed token. It is not verified."""

    algorithm: str
    claims: object = field(repr=False)
    signed: bytes = field(repr=False)
    signature: bytes = field(repr=False)

    @classmethod
    def parse(cls, text: str, what: str = "the token of an attestation service") -> WebToken:
        """Read the compact form. Raises :class:`MalformedError`."""
        if len(text) <= MAX_TOKEN and text.count(".") == 2:
            head, payload, signature = (decode(each, what) for each in text.split("."))
            header = Fields(loads(head, what), what)
            if "crit" not in header:
                with suppress(ValueError, RecursionError):  # claims can contain fractions, which `loads` refuses
                    claims = json.loads(payload.decode())
                    return cls(header.text("alg"), claims, text.rpartition(".")[0].encode(), signature)
        raise MalformedError(
            Reason.MALFORMED,
            f"{what} cannot be read",
            expected=f"a signed JWT of at most {MAX_TOKEN} characters, without critical headers",
            actual="other text",
        )

    def claim(self, name: str) -> str | int | float | None:
        """The value of a claim. ``None`` if it is missing, a list or an object."""
        value = self.claims
        for part in name.split("."):
            value = value.get(part) if isinstance(value, dict) else None
        return value if isinstance(value, str | int | float) else None

    def is_for(self, audience: str) -> bool:
        """Whether this is its only audience."""
        return isinstance(self.claims, dict) and self.claims.get("aud") in (audience, [audience])

    def is_signed_by(self, key: Key) -> bool:
        family, chosen = self.algorithm[:2], _HASHES.get(self.algorithm[2:])
        if chosen is None:
            return False
        with suppress(InvalidSignature):
            if isinstance(key, rsa.RSAPublicKey) and family in ("RS", "PS"):
                scheme = padding.PKCS1v15() if family == "RS" else padding.PSS(padding.MGF1(chosen), padding.PSS.AUTO)
                key.verify(self.signature, self.signed, scheme, chosen)
                return True
            if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == CURVES.get(self.algorithm):
                size = (key.key_size + 7) // 8
                r, s = int.from_bytes(self.signature[:size], "big"), int.from_bytes(self.signature[size:], "big")
                key.verify(encode_dss_signature(r, s), self.signed, ec.ECDSA(chosen))
                return len(self.signature) == 2 * size
        return False


def key_of_jwk(jwk: Fields) -> Key:
    """Raises :class:`MalformedError`, also for a private key. Members that it does not need are ignored."""

    def number(name: str) -> int:
        return int.from_bytes(decode(jwk.text(name, max_length=1400), f"the field {name} of a key"), "big")

    kind = jwk.text("kty")
    key: Key | None = None
    if "d" in jwk:
        raise MalformedError(Reason.MALFORMED, "a key is private", expected="only public keys")
    with suppress(ValueError):
        if kind == "RSA":
            key = rsa.RSAPublicNumbers(number("e"), number("n")).public_key()
        elif kind == "EC" and (curve := _JWK_CURVES.get(jwk.text("crv"))):
            key = ec.EllipticCurvePublicNumbers(number("x"), number("y"), curve).public_key()
    if key is None or (isinstance(key, rsa.RSAPublicKey) and key.key_size < 2048):
        raise MalformedError(
            Reason.MALFORMED, "a key cannot be used", expected="RSA of at least 2048 bits, P-256, P-384 or P-521"
        )
    return key
