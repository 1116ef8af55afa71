"""Digests in place of ML-DSA signatures, which are slow. Each message also has a real Ed25519 signature."""

import hashlib
import os

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import mldsa


def _classes(public_size, signature_size):
    def signature(public, message, context):
        return hashlib.shake_128(hashlib.sha256(public + (context or b"") + message).digest()).digest(signature_size)

    class PublicKey:
        def __init__(self, raw):
            if len(raw) != public_size:
                raise ValueError("wrong size")
            self._raw = bytes(raw)

        from_public_bytes = classmethod(lambda cls, raw: cls(raw))

        def public_bytes_raw(self):
            return self._raw

        def verify(self, given, message, context=None):
            if given != signature(self._raw, message, context):
                raise InvalidSignature

    class PrivateKey:
        def __init__(self, seed):
            self._seed = bytes(seed)
            self._public = hashlib.shake_128(seed).digest(public_size)

        from_seed_bytes = classmethod(lambda cls, seed: cls(seed))
        generate = classmethod(lambda cls: cls(os.urandom(32)))

        def private_bytes_raw(self):
            return self._seed

        def public_key(self):
            return PublicKey(self._public)

        def sign(self, message, context=None):
            return signature(self._public, message, context)

    return PrivateKey, PublicKey


def install():
    mldsa.MLDSA44PrivateKey, mldsa.MLDSA44PublicKey = _classes(1312, 2420)
    mldsa.MLDSA65PrivateKey, mldsa.MLDSA65PublicKey = _classes(1952, 3309)
