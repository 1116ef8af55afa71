"""Creates and uses keys in a PKCS#11 token (OASIS PKCS #11 v2.40). The keys never leave the token.

All keys are created as sensitive and not extractable. A token that does not support this is refused. Only HMAC-SHA-256
is needed for sealing: modules differ too much in AES-GCM, where some choose the nonce themselves.

A login that is lost is renewed (:mod:`keyquorum_custodian.keystore.sealing.token_session`). Keys are therefore named by
their CKA_ID, not by handles, which end with the session.
"""

from __future__ import annotations

import contextlib
import hmac
import os
from collections.abc import Callable, Sequence
from typing import Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_custodian.keystore.sealing.module_thread import BULK_SECONDS
from keyquorum_custodian.keystore.sealing.record import KEY_ID_SIZE, TokenKey
from keyquorum_custodian.keystore.sealing.token_session import TokenSession, is_refusal

_TAG_BITS: Final = 128
_KEY_SIZE: Final = 32


class Pkcs11Token:
    """A token with an open login. Create it with :meth:`open`. Its methods can be called from any thread."""

    def __init__(self, session: TokenSession) -> None:
        self.session = session

    def __repr__(self) -> str:
        return f"Token({self.label!r}, {self.serial!r})"

    @classmethod
    def open(cls, module: str, pin: str, label: str, serial: str = "") -> Pkcs11Token:
        """Log in to the token with this label and serial number. An empty ``serial`` matches any token. ``module`` is
        the path of the PKCS#11 library. Raises the errors of :meth:`TokenSession.open`."""
        session = TokenSession(module, pin, label, serial)
        session.open()
        return cls(session)

    @property
    def label(self) -> str:
        return self.session.label

    @property
    def serial(self) -> str:
        return self.session.serial

    def close(self) -> None:
        """Log out. The keys stay in the token."""
        self.session.close()

    # -- the key that wraps the keystore's ---------------------------------------------------------------------------

    def make_wrapping_key(self, key_id: bytes, custodian: str) -> TokenKey:
        """Generate a key in the token, to wrap the key of one keystore. Raises ``UNSUPPORTED`` if the token lacks
        something that is needed to use it."""
        from pkcs11 import Attribute, KeyType, Mechanism, MechanismFlag
        from pkcs11.constants import DEFAULT
        from pkcs11.exceptions import PKCS11Error

        needed = {f"CKM_{each.name}": int(each) for each in (Mechanism.GENERIC_SECRET_KEY_GEN, Mechanism.SHA256_HMAC)}
        offered = self.session.mechanisms()
        lacking = [name for name, number in needed.items() if number not in offered]
        if lacking:
            raise UnavailableError(
                Reason.UNSUPPORTED,
                "the token cannot lock a keystore, because it lacks a mechanism; nothing was changed",
                expected=" and ".join(needed),
                actual=f"a token without {' and '.join(lacking)}",
                next_step="Use another token or another scheme.",
            )
        # Only what is needed: some modules refuse other attributes, even if they are false.
        template = {
            Attribute.SENSITIVE: True,
            Attribute.EXTRACTABLE: False,
            Attribute.PRIVATE: True,
            **dict.fromkeys(
                (
                    Attribute.ENCRYPT,
                    Attribute.DECRYPT,
                    Attribute.VERIFY,
                    Attribute.WRAP,
                    Attribute.UNWRAP,
                    Attribute.DERIVE,
                ),
                DEFAULT,
            ),
        }
        hmac_only = {Attribute.KEY_TYPE: KeyType.SHA256_HMAC, Attribute.VALUE_LEN: DEFAULT}  # YubiHSM 2

        def make(session: Any) -> None:
            for more in ({Attribute.KEY_TYPE: KeyType.GENERIC_SECRET}, hmac_only):
                try:
                    key = session.generate_key(
                        KeyType.GENERIC_SECRET,
                        8 * _KEY_SIZE,
                        id=key_id,
                        label=f"keyquorum keystore {custodian}",
                        store=True,
                        capabilities=MechanismFlag.SIGN,
                        template={**template, **more},
                    )
                    break
                except PKCS11Error as error:
                    if not is_refusal(error) or more is hmac_only:
                        raise
            _check_retained(key)

        try:
            self.session.call(make, repeat=False)
        except KeyquorumError:
            self.destroy(key_id)
            raise
        return TokenKey(self.label, self.serial, key_id)

    def decrypt(self, key: TokenKey, nonce: bytes, data: bytes, associated: bytes) -> bytes:
        """Decrypt with AES-256-GCM (CKM_AES_GCM), for sealing records of earlier releases. Raises ``UNSEAL`` for every
        PKCS#11 error, because tokens report a wrong tag with different ones."""
        from pkcs11 import GCMParams, KeyType, Mechanism
        from pkcs11.exceptions import PKCS11Error

        def decrypt(session: Any) -> bytes | str:
            wrapping = self._key(session, key.key_id)
            wrapping.key_type = KeyType.AES  # as in _hmac
            try:
                parameters = GCMParams(nonce, associated, _TAG_BITS)
                return bytes(wrapping.decrypt(data, mechanism=Mechanism.AES_GCM, mechanism_param=parameters))
            except PKCS11Error as error:
                return type(error).__name__

        opened = self.session.call(decrypt)
        if isinstance(opened, str):
            raise does_not_open(opened)
        return opened

    def destroy_wrapping_key(self, key: TokenKey) -> None:
        """Destroy a wrapping key, if it is in the token. The values that it wrapped are then lost permanently."""
        self.destroy(key.key_id)

    def keeps(self, key: TokenKey) -> bool:
        """Whether ``key`` belongs to this token."""
        return (self.label, self.serial) == (key.label, key.serial)

    # -- all keys ----------------------------------------------------------------------------------------------------

    def has(self, key_id: bytes) -> bool:
        """Whether the token has a key with this CKA_ID."""
        return bool(self.session.search(lambda session: _find(session, key_id)))

    def mac(self, key_id: bytes, message: bytes) -> bytes:
        """HMAC-SHA-256 with a key in the token (CKM_SHA256_HMAC), 32 bytes."""
        return self.session.call(self.macs([key_id], message))[0]

    def macs(self, key_ids: Sequence[bytes], message: bytes) -> Callable[[Any], list[bytes]]:
        """A call for :attr:`session` that returns :meth:`mac` of several keys."""
        return lambda session: [_hmac(self._key(session, key_id), message) for key_id in key_ids]

    def destroy(self, key_id: bytes) -> None:
        """Destroy the keys with this CKA_ID, if there are any."""

        def destroy(session: Any) -> int:
            self.session.handles.pop(key_id, None)
            found = _find(session, key_id)
            for key in found:
                key.destroy()
            return len(found)

        self.session.search(destroy)

    # -- seeds -------------------------------------------------------------------------------------------------------

    def check_accepts_seeds(self) -> None:
        """Store and destroy a random key. Raises the errors of :meth:`put_seed`."""
        probe = os.urandom(KEY_ID_SIZE)
        self.put_seed(probe, "keyquorum probe", os.urandom(_KEY_SIZE))
        self.destroy(probe)

    def put_seed(self, key_id: bytes, label: str, seed: bytes) -> None:
        """Store a seed in the token as a key that can only sign. Raises ``UNSUPPORTED`` if the token does not import
        keys, and ``STORAGE`` if it is full."""
        from pkcs11 import Attribute, KeyType, ObjectClass
        from pkcs11.exceptions import PKCS11Error

        template = {
            Attribute.CLASS: ObjectClass.SECRET_KEY,
            Attribute.VALUE: seed,
            Attribute.ID: key_id,
            Attribute.LABEL: label,
            Attribute.TOKEN: True,
            Attribute.PRIVATE: True,
            Attribute.SENSITIVE: True,
            Attribute.EXTRACTABLE: False,
            Attribute.SIGN: True,
        }

        def put(session: Any) -> str:
            refused = ""
            for kind in (KeyType.GENERIC_SECRET, KeyType.SHA256_HMAC):  # the second for YubiHSM 2
                try:
                    key = session.create_object({**template, Attribute.KEY_TYPE: kind})
                except PKCS11Error as error:
                    if not is_refusal(error):
                        raise
                    refused = refused or type(error).__name__
                else:
                    _check_retained(key)
                    self.session.handles[key_id] = key
                    return ""
            return refused

        try:
            refused = self.session.call(put, repeat=False)
        except KeyquorumError:
            with contextlib.suppress(KeyquorumError):  # the first error is the one that explains the failure
                self._undo_put(key_id, label, seed)
            raise
        if refused:
            raise UnavailableError(
                Reason.UNSUPPORTED,
                "the token does not accept seeds",
                expected="a token that stores secret keys which were made outside (C_CreateObject)",
                actual=refused,
                next_step="Use the scheme pkcs11, which keeps the seeds in the keystore.",
            )

    def _undo_put(self, key_id: bytes, label: str, seed: bytes) -> None:
        """Destroy whatever a failed :meth:`put_seed` has stored, because no erasure would find it later.

        A YubiHSM 2 stores the key first, and its CKA_ID in a second object. If it has room for only one of them, the
        seed remains under an id that the module chose. An HMAC tells that copy from the keys of other keystores.
        """
        self.destroy(key_id)
        challenge = os.urandom(_KEY_SIZE)
        expected = hmac.digest(seed, challenge, "sha256")
        for stored_id in self.seeds(label):
            if len(stored_id) != len(key_id) and hmac.compare_digest(self.mac(stored_id, challenge), expected):
                self.destroy(stored_id)

    def seeds(self, label: str) -> set[bytes]:
        """The CKA_ID of all keys with this label."""
        from pkcs11 import Attribute, ObjectClass

        def read(session: Any) -> set[bytes]:
            wanted = {Attribute.CLASS: ObjectClass.SECRET_KEY, Attribute.LABEL: label}
            found = {bytes(key[Attribute.ID]): key for key in session.get_objects(wanted)}
            self.session.handles.update(found)
            return set(found)

        return self.session.search(read, seconds=BULK_SECONDS)

    def digest(self, key_id: bytes, before: bytes, after: bytes) -> bytes:
        """SHA-256(before ‖ key ‖ after) with C_DigestKey, 32 bytes. Raises ``UNSUPPORTED`` if the token refuses."""
        from pkcs11 import Mechanism
        from pkcs11.exceptions import PKCS11Error

        def digest(session: Any) -> bytes | str:
            parts = [part for part in (before, self._key(session, key_id), after) if part != b""]
            try:
                return bytes(session.digest(parts, mechanism=Mechanism.SHA256))
            except PKCS11Error as error:
                if not is_refusal(error):
                    raise
                # A module without C_DigestKey leaves the digest active, and would refuse every later operation.
                self.session.end_operation()
                return type(error).__name__

        made = self.session.call(digest)
        if isinstance(made, str):
            raise UnavailableError(
                Reason.UNSUPPORTED,
                "the token cannot hash its keys",
                expected="a token with C_DigestKey for keys that are sensitive and not extractable",
                actual=made,
            )
        return made

    def _key(self, session: Any, key_id: bytes) -> Any:
        key = self.session.handles.get(key_id)
        if key is None:
            found = _find(session, key_id)
            if len(found) != 1:
                raise UnavailableError(
                    Reason.UNAVAILABLE,
                    "a key of the keystore is missing in the token",
                    expected=f"one key with CKA_ID {key_id.hex()}",
                    actual=len(found),
                    next_step="Connect the token with which the keystore was locked, or replace this custodian.",
                )
            key = found[0]
            _check_retained(key)
            self.session.handles[key_id] = key
        return key


def does_not_open(why: str) -> RefusedError:
    """The error for a key in a token that does not fit the sealing record."""
    return RefusedError(
        Reason.UNSEAL,
        "the token's key does not open the keystore",
        expected="a key and a sealing record that were made together",
        actual=why,
        next_step="Restore the keystore from a backup, or replace this custodian.",
    )


def _find(session: Any, key_id: bytes) -> list[Any]:
    from pkcs11 import Attribute, ObjectClass

    return list(session.get_objects({Attribute.CLASS: ObjectClass.SECRET_KEY, Attribute.ID: key_id}))


def _hmac(key: Any, message: bytes) -> bytes:
    from pkcs11 import KeyType, Mechanism

    # Unless it is given the key's type, python-pkcs11 reads CKA_KEY_TYPE, which it needs only to choose a default
    # mechanism. Yubico's module 2.7.2 to 2.8.0 cannot report that attribute for HMAC keys.
    key.key_type = KeyType.GENERIC_SECRET
    return bytes(key.sign(message, mechanism=Mechanism.SHA256_HMAC))


def _check_retained(key: Any) -> None:
    """Raise ``UNSUPPORTED`` if the key could be exported from the token."""
    from pkcs11 import Attribute

    if key[Attribute.EXTRACTABLE] or not key[Attribute.SENSITIVE]:
        raise RefusedError(
            Reason.UNSUPPORTED,
            "the token allows the export of its keys",
            expected="a key that is sensitive and not extractable",
            actual="a key that can be exported",
            next_step="Use a token that supports keys which cannot be exported.",
        )
