"""Officers' shares: k of n SLIP-39 shares (SatoshiLabs, 2017) combine to a secret that opens the keystore.

The shares are one SLIP-39 group without a SLIP-39 passphrase, with the extendable backup flag and iteration exponent 0.
The secret is 32 random bytes, so more iterations would not make it stronger.

A share is 33 words from the SLIP-39 list. It includes the identifier of its set, its own number, the threshold and a
checksum. A misspelt share, a share of another set and a repeated share are therefore all found before shares are
combined. Fewer shares than the threshold reveal nothing about the secret.

Error messages contain a share's number and the position of a wrong word, but never a word. The time that the library
needs depends on the secret. This is acceptable because it runs only when officers unseal, and outsiders cannot measure
that (docs/adr/0015-sealing.md).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from typing import Any, Final

from keyquorum_core.derivation import hkdf_sha256
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_custodian.keystore.sealing.record import SALT_SIZE, ShareSet

WORDS: Final = 33
"""Number of words in a share of a 32-byte secret."""
HOLD_SECONDS: Final = 600
"""Seconds to enter all shares, counted from the first. After that, all entered shares are forgotten."""
_SECRET_SIZE: Final = 32
_MAX_TEXT: Final = 1024


def new_shares(
    threshold: int, count: int, rng: Callable[[int], bytes] = secrets.token_bytes
) -> tuple[ShareSet, bytes, tuple[str, ...]]:
    """Generate a secret. Returns its set of shares, the secret (32 bytes) and the shares, each 33 words. Raises
    :class:`MalformedError`."""
    from shamir_mnemonic import shamir

    made = ShareSet(int.from_bytes(rng(2), "big") >> 1, threshold, count, rng(SALT_SIZE))
    secret = rng(_SECRET_SIZE)
    encrypted = shamir.EncryptedMasterSecret.from_master_secret(secret, b"", made.identifier, True, 0)
    ((*shares,),) = shamir.split_ems(1, [(threshold, count)], encrypted)
    words = tuple(share.mnemonic() for share in shares)
    if combine(made, words[-threshold:]) != secret:  # check before officers rely on them
        raise MalformedError(Reason.INTERNAL, "the new shares do not combine to their secret")
    return made, secret, words


def share_key(shares: ShareSet, custodian: str, secret: bytes) -> bytes:
    """The AES-256 key that wraps the KEK: HKDF-SHA-256(secret, salt, H("keyquorum/v1/keystore-shares", custodian))."""
    info = H("keyquorum/v1/keystore-shares", custodian.encode())
    return hkdf_sha256(secret, salt=shares.salt, info=info, length=32)


def combine(shares: ShareSet, texts: Sequence[str]) -> bytes:
    """Combine enough shares to their secret. Raises the errors of :meth:`HeldShares.add` and
    :meth:`HeldShares.take`."""
    held = HeldShares(shares, lambda: 0.0)
    for text in texts:
        held.add(text)
    return held.take()


class HeldShares:
    """The shares that officers have entered so far, in memory only. ``clock`` returns monotonic seconds."""

    def __init__(self, shares: ShareSet, clock: Callable[[], float]) -> None:
        self.set = shares
        self._clock = clock
        self._held: dict[int, Any] = {}
        self._first = 0.0

    def __repr__(self) -> str:
        return f"HeldShares({len(self)} of {self.set.threshold})"

    def __len__(self) -> int:
        self.expire()
        return len(self._held)

    @property
    def complete(self) -> bool:
        return len(self) >= self.set.threshold

    @property
    def seconds_left(self) -> float:
        """Seconds until the entered shares are forgotten; 0 if there are none."""
        return self._first + HOLD_SECONDS - self._clock() if len(self) else 0.0

    def expire(self) -> int:
        """Forget all shares if the time to enter them is over. Returns the number of forgotten shares."""
        if not self._held or self._clock() - self._first < HOLD_SECONDS:
            return 0
        return self.forget()

    def forget(self) -> int:
        """Forget all shares. Returns their number."""
        count = len(self._held)
        self._held.clear()
        return count

    def add(self, text: str) -> None:
        """Add one share, given as its words.

        Raises :class:`MalformedError` (not a valid share), :class:`RefusedError` (``UNSEAL``: a share of another set)
        or :class:`StateError` (``EXISTS``: already entered). The shares entered before are kept in any case.
        """
        share = _read(text)
        self._check_set(share)
        self.expire()
        if share.index in self._held:
            if self._held[share.index] == share:
                raise StateError(
                    Reason.EXISTS,
                    f"share {share.index + 1} was already entered",
                    expected="another officer's share",
                    actual=f"share {share.index + 1} again",
                )
            raise RefusedError(
                Reason.UNSEAL,
                f"a different share {share.index + 1} was already entered: one of the two is forged",
                next_step="Run `keyquorum-custodian lock` to forget all shares. Then enter each share again.",
            )
        if not self._held:
            self._first = self._clock()
        self._held[share.index] = share

    def _check_set(self, share: Any) -> None:
        wanted = self.set
        for what, expected, actual in (
            ("identifier", wanted.identifier, share.identifier),
            ("threshold", wanted.threshold, share.member_threshold),
            ("kind", (True, 0, 0, 1, 1), (share.extendable, share.iteration_exponent, *_group(share))),
            ("number", True, share.index < wanted.count),
            ("size", _SECRET_SIZE, len(share.value)),
        ):
            if expected != actual:
                raise RefusedError(
                    Reason.UNSEAL,
                    f"this share does not belong to this keystore: it has another {what}",
                    expected=expected
                    if what in ("identifier", "threshold")
                    else f"the {what} of this keystore's shares",
                    actual=actual if what in ("identifier", "threshold") else f"another {what}",
                    next_step="Use the share that you got when this custodian was last locked with shares.",
                )

    def words(self) -> tuple[str, ...]:
        """The entered shares, each as its words."""
        return tuple(share.mnemonic() for share in self._held.values())

    def take(self) -> bytes:
        """Combine the entered shares to the secret, and forget them.

        Raises :class:`StateError` if there are too few; then they are kept. Raises :class:`RefusedError` (``UNSEAL``)
        if they are not shares of one secret.
        """
        from shamir_mnemonic import MnemonicError
        from shamir_mnemonic.shamir import ShareGroup, recover_ems

        if not self.complete:
            raise StateError(
                Reason.SEALED,
                "there are too few shares",
                expected=f"{self.set.threshold} shares",
                actual=f"{len(self)}",
            )
        group = ShareGroup()
        for share in list(self._held.values())[: self.set.threshold]:
            group.add(share)
        self.forget()
        try:
            return bytes(recover_ems({0: group}).decrypt(b""))
        except MnemonicError:
            raise wrong_shares() from None


def wrong_shares() -> RefusedError:
    """The error for shares that are each valid and of the right set, but do not open the keystore together."""
    return RefusedError(
        Reason.UNSEAL,
        "the shares do not fit together: at least one of them is forged",
        expected="the shares that the officers got",
        actual="other shares",
        next_step="All entered shares are forgotten. Enter them again, and replace doubtful shares by those of other"
        " officers.",
    )


def _group(share: Any) -> tuple[int, int, int]:
    return share.group_index, share.group_threshold, share.group_count


def _read(text: str) -> Any:
    from shamir_mnemonic import MnemonicError
    from shamir_mnemonic.share import Share
    from shamir_mnemonic.wordlist import WORD_INDEX_MAP

    if len(text) > _MAX_TEXT:
        raise MalformedError(
            Reason.TOO_LARGE, "this is not a SLIP-39 share", expected=f"{WORDS} words", actual=f"{len(text)} characters"
        )
    words = text.lower().split()
    if len(words) != WORDS:
        raise MalformedError(
            Reason.MALFORMED, "this is not a SLIP-39 share", expected=f"{WORDS} words", actual=f"{len(words)} words"
        )
    unknown = [number for number, word in enumerate(words, 1) if word not in WORD_INDEX_MAP]
    if unknown:
        raise MalformedError(
            Reason.MALFORMED,
            "the share has words that are not in the SLIP-39 list",
            expected="words from the list",
            actual=f"unknown words at position {', '.join(map(str, unknown[:5]))}",
            next_step="Check the spelling of these words, then enter the share again.",
        )
    try:
        return Share.from_mnemonic(" ".join(words))
    except MnemonicError:
        raise MalformedError(
            Reason.MALFORMED,
            "the share's checksum is wrong: at least one word is wrong, or words are in the wrong order",
            expected="the words of the share in their order",
            actual="other words, or another order",
            next_step="Compare the words with your copy of the share, then enter it again.",
        ) from None
