"""Remembers on the disk which PINs a token has refused, because a supervisor's restarts would lock the token.

A refused PIN is often the right one with a typing error. So its mark has only 12 bits: one guess in 4096 fits it.
Argon2id also makes each guess slow. A short PIN is still at risk (docs/spec/keystore-sealing.md).
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from nacl.pwhash import argon2id

from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_custodian.keystore.sealing.record import TokenKey
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.system.logs import logger

_FILE: Final = "refused-pins"
_KEPT: Final = 16
_ALSO_FOR_THE_RIGHT_PIN: Final = ("PinLocked", "PinExpired", "UserPinNotInitialized")


class RememberedPinError(RefusedError):
    """The token was not asked, because it has refused this PIN before."""


class PinMark:
    """The mark of one PIN for one token, in the file in ``folder``. Methods raise ``STORAGE``."""

    def __init__(self, folder: Path, token: TokenKey, pin: str) -> None:
        self._path = folder / _FILE
        salt = H("keyquorum/v1/refused-pin", token.label.encode(), token.serial.encode())[:16]
        slow = argon2id.kdf(16, pin.encode("utf-8", "surrogateescape"), salt, opslimit=2, memlimit=32 << 20)
        self._line = f"{salt.hex()}:{slow.hex()[:3]}".encode()

    def require_untried(self) -> None:
        """Raises :class:`RememberedPinError` if the token has refused this PIN."""
        marks = self._marks()
        if self._line in marks:
            raise RememberedPinError(
                Reason.PASSPHRASE,
                "the token has refused this PIN before, so it is not tried again",
                next_step="Give the right PIN. If this one is right now, start the custodian and run `unlock` with it.",
            )
        self._write(marks)  # a PIN is tried only if the disk can record its refusal

    def refused(self, refusal: RefusedError) -> None:
        """Adds the mark if the PIN was wrong. A failure is logged, so that it does not hide the token's refusal."""
        if refusal.reason is not Reason.PASSPHRASE:
            return
        # These answers are given to the right PIN too. Its mark would let a thief of the file test guesses.
        if refusal.actual in _ALSO_FOR_THE_RIGHT_PIN:
            return
        try:
            self._write([*(each for each in self._marks() if each != self._line), self._line][-_KEPT:])
        except KeyquorumError as error:
            logger().error("the refused PIN could not be recorded", **error.as_dict())

    def accepted(self) -> None:
        """Removes this mark only: the supervisor may still have another PIN that is wrong."""
        marks = self._marks()
        if self._line in marks:
            self._write([each for each in marks if each != self._line])

    def _marks(self) -> list[bytes]:
        return read_bytes(self._path, "the marks of refused PINs").split() if self._path.exists() else []

    def _write(self, marks: list[bytes]) -> None:
        replace_file(self._path, b"".join(each + b"\n" for each in marks), mode=0o600)
