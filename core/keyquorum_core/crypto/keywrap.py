"""Encrypts private keys with a passphrase, for storage in key files.

It uses Argon2id (RFC 9106, from libsodium) and AES-256-GCM. The result is JSON. Everything in it except the ciphertext
is the header, which is authenticated: the purpose and the cost parameters cannot be changed. Cost parameters are
limited when a file is read, so that a malicious file cannot use up the machine's memory or time. Exact bytes: "Key
files" in docs/spec/signatures.md.
"""

from __future__ import annotations

import base64
import secrets
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.hpke import RecipientKey, Suite
from keyquorum_core.crypto.outer_kem import OuterKEMs, liboqs_kem
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError

DEFAULT_OPSLIMIT: Final = 3
DEFAULT_MEMLIMIT: Final = 64 << 20
"""In bytes. 3 passes over 64 MiB are the second recommendation of RFC 9106 §4. libsodium uses a single lane."""
MAX_OPSLIMIT: Final = 10
MIN_MEMLIMIT: Final = 8 << 10
MAX_MEMLIMIT: Final = 1 << 30
KEYS_PURPOSE: Final = "keyquorum/v1/keys"

_MAX_SECRET: Final = 1 << 20
_MAX_PASSPHRASE: Final = 1024
_FORMAT: Final = "keyquorum/v1/keywrap"


def wrap(
    secret: bytes,
    passphrase: str,
    *,
    purpose: str,
    rng: Callable[[int], bytes] = secrets.token_bytes,
    opslimit: int = DEFAULT_OPSLIMIT,
    memlimit: int = DEFAULT_MEMLIMIT,
) -> bytes:
    """Encrypt up to 1 MiB with a passphrase. ``memlimit`` is in bytes. :func:`unwrap` needs the same ``purpose``.

    Raises :class:`MalformedError` for a secret or parameters out of bounds, and :class:`RefusedError` (``PASSPHRASE``)
    for an empty passphrase or one that is too long.
    """
    if len(secret) > _MAX_SECRET:
        raise MalformedError(
            Reason.TOO_LARGE, "the secret is too large to wrap", expected=f"at most {_MAX_SECRET} bytes"
        )
    header = _header(purpose, rng(16), rng(12), opslimit, memlimit)
    ciphertext = _cipher(header, passphrase).encrypt(_nonce(header), secret, _aad(header))
    return jcs.dumps({**header, "ciphertext": base64.b64encode(ciphertext).decode()})


def unwrap(blob: bytes, passphrase: str, purpose: str) -> bytes:
    """Decrypt the output of :func:`wrap`.

    Raises :class:`MalformedError` unless ``blob`` is a wrapped key for this ``purpose``. Raises :class:`RefusedError`
    (``PASSPHRASE``) if the passphrase is wrong or the file was changed: decryption cannot tell which.
    """
    fields = Fields(loads(blob, "wrapped key", max_bytes=2 * _MAX_SECRET, max_depth=1), "wrapped key")
    fields.literal("format", _FORMAT)
    fields.literal("kdf", "argon2id")
    fields.literal("aead", "aes-256-gcm")
    fields.literal("purpose", purpose)
    header = _header(
        purpose,
        fields.hex("salt", 16),
        fields.hex("nonce", 12),
        fields.integer("opslimit", 1, MAX_OPSLIMIT),
        fields.integer("memlimit", MIN_MEMLIMIT, MAX_MEMLIMIT),
    )
    ciphertext = fields.base64("ciphertext", max_bytes=_MAX_SECRET + 16, min_bytes=16)
    fields.done()
    try:
        return _cipher(header, passphrase).decrypt(_nonce(header), ciphertext, _aad(header))
    except InvalidTag:
        raise RefusedError(
            Reason.PASSPHRASE,
            "cannot decrypt the wrapped key",
            expected="the passphrase of this file, and an unchanged file",
            actual="another passphrase, or changed bytes",
            next_step="Enter the passphrase again. If it is right, restore the file from a backup.",
        ) from None


def _header(purpose: str, salt: bytes, nonce: bytes, opslimit: int, memlimit: int) -> dict[str, str | int]:
    if not 1 <= opslimit <= MAX_OPSLIMIT or not MIN_MEMLIMIT <= memlimit <= MAX_MEMLIMIT:
        raise MalformedError(
            Reason.MALFORMED,
            "Argon2id parameters out of bounds",
            expected=f"opslimit 1…{MAX_OPSLIMIT}, memlimit {MIN_MEMLIMIT}…{MAX_MEMLIMIT} bytes",
            actual=f"{opslimit}, {memlimit}",
        )
    return {
        "aead": "aes-256-gcm",
        "format": _FORMAT,
        "kdf": "argon2id",
        "memlimit": memlimit,
        "nonce": nonce.hex(),
        "opslimit": opslimit,
        "purpose": purpose,
        "salt": salt.hex(),
    }


def _aad(header: dict[str, str | int]) -> bytes:
    return transcript(_FORMAT, jcs.dumps({**header}))


def _nonce(header: dict[str, str | int]) -> bytes:
    return bytes.fromhex(str(header["nonce"]))


def _cipher(header: dict[str, str | int], passphrase: str) -> AESGCM:
    import nacl.exceptions
    from nacl.pwhash import argon2id

    try:
        password = unicodedata.normalize("NFC", passphrase).encode()
    except UnicodeEncodeError:
        password = b""
    if not 0 < len(password) <= _MAX_PASSPHRASE:
        raise RefusedError(
            Reason.PASSPHRASE,
            "the passphrase is empty, too long or not text",
            expected=f"1…{_MAX_PASSPHRASE} bytes of UTF-8",
        )
    salt = bytes.fromhex(str(header["salt"]))
    try:
        key = argon2id.kdf(32, password, salt, opslimit=int(header["opslimit"]), memlimit=int(header["memlimit"]))
    except (nacl.exceptions.CryptoError, MemoryError):
        raise UnavailableError(
            Reason.UNAVAILABLE,
            "Argon2id could not run: not enough memory",
            expected=f"{int(header['memlimit']) >> 10} KiB of free memory",
            next_step="Free some memory and try again.",
        ) from None
    return AESGCM(key)


@dataclass(frozen=True, slots=True)
class LoadedKeys:
    """The private keys of a user or service. ``role`` is for example ``owner`` or ``operator``."""

    name: str
    role: str
    identity: Identity = field(repr=False)
    recipient: RecipientKey = field(repr=False)
    delegate: Delegate | None = None
    """Set while these keys act for a team. ``name`` and ``team`` are then the team's."""
    team: PublicIdentity | None = field(default=None, repr=False)

    @property
    def owner_identity(self) -> PublicIdentity:
        """Whose data and jobs these keys work on. ``identity`` signs."""
        return self.team or self.identity.public

    def recipient_for(self, suite: str) -> RecipientKey:
        """This owner's key of a suite: the one in the file, or one that follows from the file's secrets. So one file
        serves every epoch of a key that changes its suite. Raises ``RECIPIENT`` for another nested suite."""
        if suite == self.recipient.suite:
            return self.recipient
        if suite not in set(Suite):
            raise RefusedError(
                Reason.RECIPIENT,
                f"the key uses another sealing suite than {self.name}'s key file",
                expected=suite[:100],
                actual=self.recipient.suite,
                next_step=f"A nested suite needs its own owner: keyquorum identity create NAME --suite {suite[:100]}",
            )
        # Whoever breaks the file's own suite must not get this key too, so the identity's seeds go in as well.
        secret = *self.identity.seeds(), self.recipient.to_seed_bytes()
        return RecipientKey.derive(suite, transcript("keyquorum/v1/owner-recipient", suite.encode(), *secret))


def save_keys(
    identity: Identity,
    recipient: RecipientKey,
    passphrase: str,
    role: str,
    name: str,
    *,
    rng: Callable[[int], bytes] = secrets.token_bytes,
    opslimit: int = DEFAULT_OPSLIMIT,
    memlimit: int = DEFAULT_MEMLIMIT,
) -> bytes:
    """Make a key file: the identity's two seeds and the recipient key, encrypted. Raises the errors of :func:`wrap`."""
    check(PRINCIPAL, role, "role")
    check(PRINCIPAL, name, "name")
    ed25519, ml_dsa = identity.seeds()
    secret = jcs.dumps(
        {
            "ed25519": ed25519.hex(),
            "ml_dsa_65": ml_dsa.hex(),
            "name": name,
            "recipient": base64.b64encode(recipient.to_seed_bytes()).decode(),
            "role": role,
        }
    )
    return wrap(secret, passphrase, purpose=KEYS_PURPOSE, rng=rng, opslimit=opslimit, memlimit=memlimit)


def load_keys(blob: bytes, passphrase: str, *, kems: OuterKEMs = liboqs_kem) -> LoadedKeys:
    """Read a key file. Raises the errors of :func:`unwrap` and of :meth:`RecipientKey.from_seed_bytes`."""
    return keys_from(unwrap(blob, passphrase, KEYS_PURPOSE), kems=kems)


def keys_from(secret: bytes, *, kems: OuterKEMs = liboqs_kem) -> LoadedKeys:
    """Read the decrypted content of a key file. Raises the errors of :meth:`RecipientKey.from_seed_bytes`."""
    fields = Fields(loads(secret, "key file", max_depth=1), "key file")
    keys = LoadedKeys(
        name=fields.text("name"),
        role=fields.text("role"),
        identity=Identity.from_seeds(fields.hex("ed25519", 32), fields.hex("ml_dsa_65", 32)),
        recipient=RecipientKey.from_seed_bytes(fields.base64("recipient", max_bytes=_MAX_SECRET), kems=kems),
    )
    fields.done()
    return keys
