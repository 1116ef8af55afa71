"""HPKE's key schedule from the primitives, to check the library's against."""

import hmac


def key_and_nonce(kem_id: int, shared: bytes, info: bytes, aead_id: int = 2) -> tuple[bytes, bytes]:
    """RFC 9180 §5.1, base mode and HKDF-SHA-256, from a KEM's shared secret. AEAD 2 is AES-256-GCM."""
    suite_id = b"HPKE" + kem_id.to_bytes(2, "big") + b"\x00\x01" + aead_id.to_bytes(2, "big")

    def extract(salt: bytes, label: bytes, ikm: bytes) -> bytes:
        return hmac.digest(salt or bytes(32), b"HPKE-v1" + suite_id + label + ikm, "sha256")

    def expand(secret: bytes, label: bytes, context: bytes, size: int) -> bytes:
        text = size.to_bytes(2, "big") + b"HPKE-v1" + suite_id + label + context
        return hmac.digest(secret, text + b"\x01", "sha256")[:size]

    context = b"\x00" + extract(b"", b"psk_id_hash", b"") + extract(b"", b"info_hash", info)
    secret = extract(shared, b"secret", b"")
    return expand(secret, b"key", context, 32), expand(secret, b"base_nonce", context, 12)
