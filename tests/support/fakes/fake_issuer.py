"""An issuer of workloads' tokens."""

import json

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from keyquorum_core.attestation.formats.base64url import encode

SUBJECT = "repo:acme/app:ref:refs/heads/main"


def _number(value, size=0):
    return encode(value.to_bytes(size or (value.bit_length() + 7) // 8, "big"))


class Issuer:
    def __init__(self, url="https://issuer.example", key=None):
        self.url = url
        self.key = key or ec.generate_private_key(ec.SECP256R1())

    def change_key(self):
        """The next key is RSA, as those of Kubernetes and GitHub are."""
        self.key = rsa.generate_private_key(65537, 2048)

    def jwk(self):
        numbers = self.key.public_key().public_numbers()
        if isinstance(self.key, rsa.RSAPrivateKey):
            return {"kty": "RSA", "n": _number(numbers.n), "e": _number(numbers.e)}
        return {"kty": "EC", "crv": "P-256", "x": _number(numbers.x, 32), "y": _number(numbers.y, 32)}

    def entry(self):
        return {"url": self.url, "keys": [self.jwk()]}

    def token(self, audience, now, header=(), **changes):
        """A claim that is changed to None is left out."""
        is_rsa = isinstance(self.key, rsa.RSAPrivateKey)
        claims = {"iss": self.url, "sub": SUBJECT, "aud": audience, "iat": int(now), "exp": int(now) + 600} | changes
        parts = (
            {"alg": "RS256" if is_rsa else "ES256", **dict(header)},
            {k: v for k, v in claims.items() if v is not None},
        )
        signed = ".".join(encode(json.dumps(each).encode()) for each in parts)
        if is_rsa:
            signature = self.key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256())
        else:
            pair = decode_dss_signature(self.key.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
            signature = b"".join(each.to_bytes(32, "big") for each in pair)
        return f"{signed}.{encode(signature)}"
