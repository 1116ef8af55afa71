"""Wraps and unwraps a keystore's key with each sealing scheme.

The code for tokens and for officers' shares is loaded only by a keystore that uses it.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.crypto import keywrap
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_custodian.keystore.sealing.record import (
    KEY_ID_SIZE,
    TOKEN_FORMAT,
    SealingRecord,
    SealingScheme,
    ShareSet,
    TokenKey,
    scheme_of,
)

if TYPE_CHECKING:
    from keyquorum_custodian.keystore.sealing.token import Pkcs11Token

PURPOSE: Final = "keyquorum/v1/keystore"
_NONCE: Final = 12

Secret = str | Sequence[str]
"""The secret that opens a keystore: its passphrase, its token's PIN, or the words of enough shares."""


class Wrapping(Protocol):
    """A sealing scheme with everything it needs to seal a keystore."""

    @property
    def scheme(self) -> SealingScheme: ...

    @property
    def token(self) -> Pkcs11Token | None:
        """The token that holds the scheme's keys, or None."""

    @property
    def token_key(self) -> TokenKey | None:
        """The key that :meth:`wrap` generates in the token, or None."""

    def wrap(self, kek: bytes, custodian: str) -> bytes:
        """Wrap ``kek``, and return the sealing record."""

    def reopen(self, record: bytes, custodian: str) -> bytes:
        """Unwrap the key in a record of :meth:`wrap`, as the next start of the custodian will do it."""


@dataclass(frozen=True, slots=True)
class PassphraseWrapping:
    """Wraps with a key that Argon2id derives from a passphrase. ``memlimit`` is in bytes."""

    passphrase: str = field(repr=False)
    opslimit: int = keywrap.DEFAULT_OPSLIMIT
    memlimit: int = keywrap.DEFAULT_MEMLIMIT
    scheme: SealingScheme = SealingScheme.PASSPHRASE
    token: Pkcs11Token | None = None
    token_key: TokenKey | None = None

    def wrap(self, kek: bytes, custodian: str) -> bytes:
        return keywrap.wrap(kek, self.passphrase, purpose=PURPOSE, opslimit=self.opslimit, memlimit=self.memlimit)

    def reopen(self, record: bytes, custodian: str) -> bytes:
        return keywrap.unwrap(record, self.passphrase, PURPOSE)


@dataclass(frozen=True, slots=True)
class SharesWrapping:
    """Wraps with the secret of a set of shares. The officers must have their shares before this is used."""

    shares: ShareSet
    secret: bytes = field(repr=False)
    rng: Callable[[int], bytes] = secrets.token_bytes
    scheme: SealingScheme = SealingScheme.SLIP39
    token: Pkcs11Token | None = None
    token_key: TokenKey | None = None

    def wrap(self, kek: bytes, custodian: str) -> bytes:
        from keyquorum_custodian.keystore.sealing.shares import share_key

        record = SealingRecord(self.scheme, custodian, self.shares, self.rng(_NONCE))
        cipher = AESGCM(share_key(self.shares, custodian, self.secret))
        return replace(record, ciphertext=cipher.encrypt(record.nonce, kek, record.associated_data())).to_bytes()

    def reopen(self, record: bytes, custodian: str) -> bytes:
        return _from_shares(SealingRecord.parse(record), self.shares, self.secret)


@dataclass(frozen=True, slots=True)
class TokenWrapping:
    """Wraps with a new key in a PKCS#11 token. ``key_id`` is known before :meth:`wrap` generates the key, so
    :meth:`wrap` can be called only once.

    With ``SealingScheme.PKCS11_SEEDS``, the token also holds the seeds.
    """

    token: Pkcs11Token
    scheme: SealingScheme
    key_id: bytes = field(default_factory=lambda: os.urandom(KEY_ID_SIZE))

    @property
    def token_key(self) -> TokenKey:
        return TokenKey(self.token.label, self.token.serial, self.key_id)

    def wrap(self, kek: bytes, custodian: str) -> bytes:
        key = self.token.make_wrapping_key(self.key_id, custodian)
        record = SealingRecord(self.scheme, custodian, key, os.urandom(_NONCE), format=TOKEN_FORMAT)
        try:
            associated = record.associated_data()
            cipher = AESGCM(self.token.mac(self.key_id, associated))
        except BaseException:
            self.token.destroy_wrapping_key(key)
            raise
        return replace(record, ciphertext=cipher.encrypt(record.nonce, kek, associated)).to_bytes()

    def reopen(self, record: bytes, custodian: str) -> bytes:
        self.token.session.renew()
        return _with_token(self.token, SealingRecord.parse(record), self.token_key)


def seal_key(wrapping: Wrapping, kek: bytes, custodian: str) -> bytes:
    """Wrap the keystore's key, and return the sealing record after it was opened again.

    Hardware modules differ, so a record is not used before it has opened. Raises the errors of the scheme, or
    ``UNSUPPORTED``. The new key in the token is then destroyed.
    """
    record = wrapping.wrap(kek, custodian)
    try:
        if not hmac.compare_digest(wrapping.reopen(record, custodian), kek):
            raise RefusedError(Reason.UNSEAL, "another key came out")
    except KeyquorumError as error:
        if wrapping.token is not None and wrapping.token_key is not None:
            with contextlib.suppress(KeyquorumError):
                wrapping.token.destroy_wrapping_key(wrapping.token_key)
        raise UnavailableError(
            Reason.UNSUPPORTED,
            "the new scheme did not open what it had locked; nothing was changed",
            expected=f"{wrapping.scheme} unlocks the keystore after a new login",
            actual=f"{error.reason}: {error.message}",
            next_step="Check the token, or use another one or another scheme.",
        ) from None
    return record


@dataclass(frozen=True, slots=True)
class Unwrapped:
    """A keystore's key (32 bytes). ``token`` is the open token that unwrapped it, if the scheme uses one."""

    kek: bytes = field(repr=False)
    token: Pkcs11Token | None = None


def unwrap(record: bytes, custodian: str, secret: Secret, module: str = "") -> Unwrapped:
    """Unwrap the key in the sealing record of ``custodian``'s keystore. ``module`` is the PKCS#11 library.

    Raises :class:`RefusedError` (``PASSPHRASE``: wrong passphrase or PIN; ``UNSEAL``: wrong shares or a changed
    record), ``SEALED`` if ``secret`` is of the wrong kind for the scheme, :class:`MalformedError`, or the errors of
    :meth:`Pkcs11Token.open`.
    """
    scheme = scheme_of(record)
    if scheme is SealingScheme.PASSPHRASE:
        return Unwrapped(keywrap.unwrap(record, _text(secret, scheme), PURPOSE))
    parsed = SealingRecord.parse(record)
    if parsed.custodian != custodian:
        raise RefusedError(
            Reason.UNSEAL,
            "the sealing record belongs to another custodian's keystore",
            expected=custodian,
            actual=parsed.custodian,
            next_step="Restore the keystore from a backup.",
        )
    by = parsed.by
    if isinstance(by, ShareSet):
        if isinstance(secret, str):
            raise StateError(
                Reason.SEALED,
                "this keystore needs officers' shares to unlock",
                expected=f"{by.threshold} of {by.count} shares",
                actual="a passphrase",
                next_step="Start the custodian locked (`serve --locked`). Each officer then runs"
                " `keyquorum-custodian unlock`.",
            )
        from keyquorum_custodian.keystore.sealing.shares import combine

        return Unwrapped(_from_shares(parsed, by, combine(by, secret)))
    return _from_token(parsed, by, _text(secret, scheme), module)


def _from_shares(record: SealingRecord, shares: ShareSet, secret: bytes) -> bytes:
    from keyquorum_custodian.keystore.sealing.shares import share_key, wrong_shares

    cipher = AESGCM(share_key(shares, record.custodian, secret))
    try:
        return cipher.decrypt(record.nonce, record.ciphertext, record.associated_data())
    except InvalidTag:
        raise wrong_shares() from None


def _from_token(record: SealingRecord, key: TokenKey, pin: str, module: str) -> Unwrapped:
    from keyquorum_custodian.keystore.sealing.token import Pkcs11Token

    token = Pkcs11Token.open(module, pin, key.label, key.serial)
    try:
        return Unwrapped(_with_token(token, record, key), token)
    except BaseException:
        token.close()
        raise


def _with_token(token: Pkcs11Token, record: SealingRecord, key: TokenKey) -> bytes:
    from keyquorum_custodian.keystore.sealing.token import does_not_open

    associated = record.associated_data()
    if record.format != TOKEN_FORMAT:
        return token.decrypt(key, record.nonce, record.ciphertext, associated)
    try:
        return AESGCM(token.mac(key.key_id, associated)).decrypt(record.nonce, record.ciphertext, associated)
    except InvalidTag:
        raise does_not_open(InvalidTag.__name__) from None


def _text(secret: Secret, scheme: SealingScheme) -> str:
    if isinstance(secret, str):
        return secret
    raise StateError(
        Reason.SEALED,
        "this keystore does not use officers' shares",
        expected="its passphrase" if scheme is SealingScheme.PASSPHRASE else "its token's PIN",
        actual=f"{len(secret)} shares",
    )
