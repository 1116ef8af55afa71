"""A custodian with a locked keystore: reports its state and accepts the secrets that unseal it.

Its only private key is the TLS key, which is in a file. Everything else that it needs to be reached is public: its
configuration, and the roster, which names the coordinators and is signed by the operators.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.keystore.locked import SealedKeystore
from keyquorum_custodian.keystore.sealing.attempts import Attempts
from keyquorum_custodian.keystore.sealing.record import SealingRecord, SealingScheme, ShareSet
from keyquorum_custodian.keystore.sealing.schemes import Secret
from keyquorum_custodian.keystore.sealing.shares import HeldShares
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.node import CustodianNode, assemble, load_roster
from keyquorum_custodian.tls_files import load_tls, tls_warnings
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.tls_files import TlsFiles


@dataclass(frozen=True, slots=True)
class UnlockProgress:
    """The progress of unsealing. Times are Unix seconds, or 0 if there is none."""

    scheme: SealingScheme
    shares_held: int
    shares_needed: int
    forgotten_at: int
    failed_attempts: int
    next_attempt_at: int


class SealedNode:
    """A sealed custodian. Create it with :func:`open_sealed`, and use it from one thread only. ``clock`` returns Unix
    seconds, ``steady`` seconds that never go back."""

    def __init__(
        self,
        config: CustodianConfig,
        store: SealedKeystore,
        roster: Roster,
        tls_identity: TlsFiles,
        clock: Callable[[], float],
        steady: Callable[[], float],
        keystore: type[Keystore],
    ) -> None:
        self.config = config
        self.roster = roster
        self.tls_identity = tls_identity
        self.clock = clock
        self.started_at = int(clock())
        self._store = store
        self._steady = steady
        self._keystore = keystore
        self._idle_since = steady()
        self._attempts = store.attempts()
        self.scheme = store.scheme
        self._shares = HeldShares(_share_set(store.record), steady) if self.scheme is SealingScheme.SLIP39 else None

    @property
    def progress(self) -> UnlockProgress:
        shares, now = self._shares, int(self.clock())
        return UnlockProgress(
            self.scheme,
            len(shares) if shares is not None else 0,
            shares.set.threshold if shares is not None else 0,
            now + int(shares.seconds_left) if shares is not None and len(shares) else 0,
            self._attempts.failed,
            self._attempts.next_at(now, self._idle()),
        )

    def offer(self, secret: str) -> CustodianNode | None:
        """Try a passphrase, a PIN or one more share. Returns the open custodian, or None while shares are missing.

        The open custodian then owns the keystore. Raises ``ATTEMPTS`` too soon after wrong secrets, and the errors of
        :meth:`HeldShares.add` for an invalid share. A wrong secret raises ``PASSPHRASE`` or ``UNSEAL``, counts as a
        failed attempt and discards all shares. If the custodian's folder has a fault, it raises the errors of
        :func:`open_node`, and the custodian remains sealed.
        """
        self._attempts.check(int(self.clock()), self._idle())
        given: Secret = secret
        if self._shares is not None:
            self._shares.add(secret)
            if not self._shares.complete:
                return None
            given = self._shares.words()
        return self._try(given)

    def _try(self, secret: Secret) -> CustodianNode:
        before = self._attempts
        self._count(before.another(int(self.clock())))
        try:
            store = self._keystore.unseal(self._store, secret, module=self.config.pkcs11_module)
        except RefusedError as error:
            if error.reason not in (Reason.PASSPHRASE, Reason.UNSEAL):
                self._count(before)
                raise
            error.details["failed_attempts"] = str(self._attempts.failed)
            logger().warning("wrong secret", failed=self._attempts.failed, reason=str(error.reason))
            raise
        except KeyquorumError:
            self._count(before)
            raise
        finally:
            self.forget()
        try:
            store.clear_attempts()
            return assemble(self.config, store, self.clock)
        except BaseException:
            store.close()
            self._store = SealedKeystore.open(self.config.keystore)
            self._attempts = self._store.attempts()
            raise

    def _count(self, attempts: Attempts) -> None:
        self._store.save_attempts(attempts)
        self._attempts = attempts
        self._idle_since = self._steady()

    def _idle(self) -> float:
        return self._steady() - self._idle_since

    def expire(self) -> int:
        """Discard shares that were entered too long ago. Returns their number."""
        return self._shares.expire() if self._shares is not None else 0

    def forget(self) -> int:
        """Discard all shares. Returns their number."""
        return self._shares.forget() if self._shares is not None else 0

    def warnings(self) -> list[str]:
        """Warnings for the custodian's admin."""
        out = ["SEALED: no keys are released until `unlock`; see docs/guides/custodian/keystore.md"]
        if failed := self.progress.failed_attempts:
            out.append(f"failed attempts to unlock since the last successful one: {failed}")
        return out + tls_warnings(self.config, self.roster, self.tls_identity, int(self.clock()))

    def close(self) -> None:
        self.forget()
        self._store.close()


def open_sealed(
    directory: Path,
    *,
    clock: Callable[[], float] = time.time,
    steady: Callable[[], float] = time.monotonic,
    keystore: type[Keystore] = Keystore,
) -> SealedNode:
    """Open a custodian's folder without a secret. Raises a typed error if its files do not fit together."""
    config = load_config(directory)
    roster, _ = load_roster(config, int(clock()))
    tls_identity = load_tls(config, roster.custodian(config.id).tls_certificate)
    store = SealedKeystore.open(config.keystore)
    try:
        _check(config, store, roster, tls_identity)
        return SealedNode(config, store, roster, tls_identity, clock, steady, keystore)
    except BaseException:
        store.close()
        raise


def _check(config: CustodianConfig, store: SealedKeystore, roster: Roster, tls_identity: TlsFiles) -> None:
    newest = store.newest_roster()
    if store.custodian_id != config.id:
        raise RefusedError(
            Reason.ROSTER,
            "the id of the keystore on disk is not the one in the roster",
            expected=config.id,
            actual=store.custodian_id,
            next_step="Use --dir with the folder whose enrolment card is in the roster.",
        )
    tls_identity.current()  # raises unless the roster names the certificate
    if newest is not None and (
        roster.version < newest[0] or (roster.version == newest[0] and roster.digest != newest[1])
    ):
        raise RefusedError(
            Reason.ROSTER,
            "the roster on disk is older than the newest one that this custodian has used, or contradicts it",
            expected=f"version {newest[0]} ({newest[1]}) or newer",
            actual=f"version {roster.version} ({roster.digest})",
            next_step="Get the present roster from the cluster's operators and save it as roster.json.",
        )


def _share_set(record: bytes) -> ShareSet:
    by = SealingRecord.parse(record).by
    if not isinstance(by, ShareSet):
        raise StateError(Reason.STATE, "officers' shares do not unlock this keystore")
    return by
