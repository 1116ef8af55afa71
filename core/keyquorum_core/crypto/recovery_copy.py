"""The recovery copy of an owner's or operator's key file and profile (docs/spec/recovery-copy.md).

The copy has the key file as it is, so its passphrase opens the copy. It can also have the same keys under a random
recovery code, for an owner who has forgotten the passphrase. The other files are encrypted under a key that is derived
from the private keys. So whoever can write to the copy cannot put another roster into the profile.
"""

from __future__ import annotations

import base64
import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto.keywrap import KEYS_PURPOSE, MIN_MEMLIMIT, unwrap, wrap
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads, require_few_values
from keyquorum_core.encoding.transcript import H, transcript
from keyquorum_core.errors import MalformedError, Reason, RefusedError

MAX_COPY: Final = 256 << 20
_FORMAT: Final = "keyquorum/v1/recovery-copy"
_WHAT: Final = "recovery copy"
_MAX_KEY_FILE: Final = 2 << 20
_MAX_FILES: Final = 20_000
_FILE_NAME: Final = re.compile(r"rosters/[0-9]{1,16}\.json|[a-z0-9][a-z0-9.-]{0,99}\.(?:json|pem|toml|db)")
"""No such name leaves the profile's folder, or enters its state folder."""
_CODE_BYTES: Final = 20
_CODE: Final = re.compile("[A-Z2-7]{32}")
_LOOKALIKES: Final = str.maketrans("018", "OIB", " -\t\r\n")


def new_recovery_code(rng: Callable[[int], bytes] = secrets.token_bytes) -> str:
    """160 random bits. They are not words, so that no one reads them out like a fingerprint phrase."""
    return parse_recovery_code(base64.b32encode(rng(_CODE_BYTES)).decode())


def parse_recovery_code(typed: str) -> str:
    """The code in eight groups of four characters. Raises :class:`MalformedError`, without the typed text."""
    characters = typed.upper().translate(_LOOKALIKES)
    if not _CODE.fullmatch(characters):
        raise MalformedError(
            Reason.MALFORMED, "this is not a recovery code", expected="eight groups of four letters or digits"
        )
    return "-".join(characters[start : start + 4] for start in range(0, len(characters), 4))


def wrap_with_code(keys: bytes, code: str, rng: Callable[[int], bytes] = secrets.token_bytes) -> bytes:
    """A key file for the decrypted content of another one. The code is random, so it needs no stretching."""
    return wrap(keys, code, purpose=KEYS_PURPOSE, rng=rng, opslimit=1, memlimit=MIN_MEMLIMIT)


@dataclass(frozen=True, slots=True)
class RecoveryCopy:
    """A copy as it is stored. In the methods, ``keys`` is the decrypted content of the key file."""

    key_file: bytes
    key_file_by_code: bytes
    """Empty if the copy has no recovery code."""
    nonce: bytes
    ciphertext: bytes

    @staticmethod
    def seal(
        keys: bytes,
        key_file: bytes,
        key_file_by_code: bytes,
        files: Mapping[str, bytes],
        rng: Callable[[int], bytes] = secrets.token_bytes,
    ) -> RecoveryCopy:
        """``files`` are named by their paths in the profile's folder."""
        nonce = rng(12)
        plaintext = jcs.dumps({name: _base64(content) for name, content in files.items()})
        ciphertext = _cipher(keys).encrypt(nonce, plaintext, transcript(_FORMAT, key_file, key_file_by_code))
        return RecoveryCopy(key_file, key_file_by_code, nonce, ciphertext)

    @staticmethod
    def parse(data: bytes) -> RecoveryCopy:
        """Raises :class:`MalformedError`."""
        require_few_values(data, _WHAT, 16)
        fields = Fields(loads(data, _WHAT, max_bytes=MAX_COPY, max_depth=1), _WHAT)
        fields.literal("format", _FORMAT)
        copy = RecoveryCopy(
            fields.base64("key_file", max_bytes=_MAX_KEY_FILE),
            fields.base64("key_file_by_code", max_bytes=_MAX_KEY_FILE, min_bytes=0),
            fields.hex("nonce", 12),
            fields.base64("ciphertext", max_bytes=MAX_COPY, min_bytes=16),
        )
        fields.done()
        return copy

    def encode(self) -> bytes:
        """RFC 8785 JSON."""
        return jcs.dumps(
            {
                "ciphertext": _base64(self.ciphertext),
                "format": _FORMAT,
                "key_file": _base64(self.key_file),
                "key_file_by_code": _base64(self.key_file_by_code),
                "nonce": self.nonce.hex(),
            }
        )

    def keys_by_passphrase(self, passphrase: str) -> bytes:
        """Raises ``PASSPHRASE`` and :class:`MalformedError`."""
        try:
            return unwrap(self.key_file, passphrase, KEYS_PURPOSE)
        except RefusedError as error:
            error.next_step = "Enter the passphrase that the key file had when the copy was made."
            if self.key_file_by_code:
                error.next_step += " If you have forgotten it, use the recovery code, with --code."
            raise

    def keys_by_code(self, typed: str) -> bytes:
        """Raises ``PASSPHRASE`` and :class:`MalformedError`."""
        if not self.key_file_by_code:
            raise RefusedError(Reason.PASSPHRASE, "this copy has no recovery code", next_step="Use its passphrase.")
        try:
            return unwrap(self.key_file_by_code, parse_recovery_code(typed), KEYS_PURPOSE)
        except RefusedError:
            raise RefusedError(
                Reason.PASSPHRASE,
                "this is not the copy's recovery code, or the copy is damaged",
                next_step="Type the code again, or use the passphrase.",
            ) from None

    def files(self, keys: bytes) -> dict[str, bytes]:
        """Raises ``DIGEST`` if any byte of the copy was changed, and :class:`MalformedError`."""
        associated = transcript(_FORMAT, self.key_file, self.key_file_by_code)
        try:
            return parse_copied_files(_cipher(keys).decrypt(self.nonce, self.ciphertext, associated))
        except InvalidTag:
            raise RefusedError(
                Reason.DIGEST, "the recovery copy is damaged, or belongs to other keys", next_step="Use another copy."
            ) from None


def parse_copied_files(plaintext: bytes) -> dict[str, bytes]:
    """The files by their relative paths. Raises :class:`MalformedError`."""
    require_few_values(plaintext, _WHAT, _MAX_FILES)
    fields = Fields(loads(plaintext, _WHAT, max_bytes=MAX_COPY, max_depth=1), _WHAT)
    # Someone could pass off a copy of their own keys, so that a restore writes to any path.
    if not all(_FILE_NAME.fullmatch(name) for name in fields.names()):
        raise MalformedError(Reason.MALFORMED, "the recovery copy has a file that does not belong to a profile")
    return {name: fields.base64(name, max_bytes=MAX_COPY, min_bytes=0) for name in fields.names()}


def _cipher(keys: bytes) -> AESGCM:
    return AESGCM(H("keyquorum/v1/recovery-copy-key", keys))


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
