"""Writes files as age does. ``tests/interop`` uses the real program."""

import base64
import hmac
import io

from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from keyquorum.secrets.age.plugin import AgeConversation
from keyquorum_core.derivation import hkdf_sha256

FILE_KEY = bytes(range(16))
CHUNK = 64 << 10


def age_file(stanza, plaintext):
    """``stanza`` has sealed ``FILE_KEY``."""
    header = io.BytesIO()
    header.write(b"age-encryption.org/v1\n")
    AgeConversation(io.BytesIO(), header).send(*stanza.arguments, body=stanza.body)
    covered = header.getvalue() + b"---"
    mac = hmac.digest(hkdf_sha256(FILE_KEY, salt=b"", info=b"header", length=32), covered, "sha256")
    nonce = bytes(16)
    cipher = ChaCha20Poly1305(hkdf_sha256(FILE_KEY, salt=nonce, info=b"payload", length=32))
    chunks = [plaintext[start : start + CHUNK] for start in range(0, len(plaintext) or 1, CHUNK)]
    payload = b"".join(
        cipher.encrypt(number.to_bytes(11, "big") + bytes([number == len(chunks) - 1]), chunk, None)
        for number, chunk in enumerate(chunks)
    )
    return covered + b" " + base64.b64encode(mac).rstrip(b"=") + b"\n" + nonce + payload
