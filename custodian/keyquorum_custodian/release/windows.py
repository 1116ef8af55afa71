"""The custodian's 30-second windows. Each has a nonce for fresh evidence and a key that signs answers.

See docs/spec/release.md. The nonce is the HMAC of the window's number under a secret that is made at every start. The
answer key is a short-lived Ed25519 key. The custodian's hybrid identity signs one statement about both per window. This
takes an ML-DSA signature of about a millisecond, so a thread calls :meth:`Windows.prepare` in advance. After a restart,
all nonces are new, and evidence with an old nonce is no longer fresh.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keyquorum_core.crypto.signing import Identity
from keyquorum_core.release.protocol import make_nonce, make_window, window_of


@dataclass(frozen=True, slots=True)
class OpenWindow:
    """One window: its number, its private answer key and its signed statement (a DSSE envelope)."""

    number: int
    answer_key: Ed25519PrivateKey = field(repr=False)
    statement: bytes


class Windows:
    """One custodian's windows. ``clock`` returns Unix seconds. The two windows before the newest are kept."""

    def __init__(self, cluster: str, custodian_id: str, identity: Identity, clock: Callable[[], float]) -> None:
        self._cluster = cluster
        self._custodian_id = custodian_id
        self.identity = identity
        self._clock = clock
        self._boot_secret = os.urandom(32)
        self._open: dict[int, OpenWindow] = {}

    def number(self) -> int:
        """The number of the current window."""
        return window_of(int(self._clock()))

    def current(self) -> OpenWindow:
        """The current window. It is prepared now if no thread has done it before."""
        number = self.number()
        return self._open.get(number) or self.prepare(number)

    def prepare(self, number: int) -> OpenWindow:
        """Make and sign a window, or return it if it exists. Any thread may call this."""
        window = self._open.get(number)
        if window is None:
            key = Ed25519PrivateKey.generate()
            public = key.public_key().public_bytes_raw()
            statement = make_window(self._cluster, self._custodian_id, number, self._boot_secret, public)
            made = OpenWindow(number, key, statement.sign(self.identity))
            # The first thread wins, so that a window never has two answer keys.
            window = self._open.setdefault(number, made)
            # Iterates over a copy, because another thread may add a window.
            for old in [each for each in list(self._open) if each < number - 2]:
                self._open.pop(old, None)
        return window

    def prepare_next(self) -> OpenWindow:
        """Prepare the next window."""
        return self.prepare(self.number() + 1)

    def current_nonces(self) -> dict[int, bytes]:
        """The nonces (32 bytes) of the current and the previous window, by window number."""
        number = self.number()
        return {each: make_nonce(self._boot_secret, each) for each in (number - 1, number)}
