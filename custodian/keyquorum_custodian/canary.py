"""The only way from a drill into releases and ceremonies (docs/guides/operator/drills.md).

A canary key protects no data: its certified policy says permanently, from the first epoch on, that the key is for
drills only. A coordinator that can inject faults for such a key therefore gains nothing from it.
"""

from __future__ import annotations

from typing import Protocol

from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_custodian.decide.records import Epoch
from keyquorum_custodian.keys.epochs import EpochsInUse, Falsify, HeldEpoch


class Faults(Protocol):
    """The faults in force, by key."""

    @property
    def any(self) -> bool: ...

    def falsifier(self, key_id: str) -> Falsify | None:
        """Set while this custodian must lie."""
        ...

    def require_one_history(self, key_id: str) -> None:
        """Refuses if this custodian has proof that the drill's own log forked."""
        ...

    def delay(self, key_id: str) -> float | None:
        """The seconds by which an answer must be late: infinite while this custodian must be silent."""
        ...

    async def hold(self, key_id: str) -> None:
        """Waits before a step of a ceremony."""
        ...


class Canary:
    """``faults`` is ``None`` until the first drill has loaded :mod:`keyquorum_custodian.drills`."""

    def __init__(self) -> None:
        self.faults: Faults | None = None

    @property
    def any(self) -> bool:
        """Whether a fault may be in force."""
        return self.faults is not None and self.faults.any

    def at_gate(self, epoch: Epoch) -> None:
        """A fault can refuse a release or spoil a share, and never allows one."""
        if self.faults is not None and epoch.policy.canary:
            self.faults.require_one_history(epoch.key_id)

    def falsifier(self, key_id: str, policy: KeyPolicy) -> Falsify | None:
        """Set if this custodian must give a wrong share, or commit to wrong seeds."""
        if self.faults is None or not policy.canary:
            return None
        return self.faults.falsifier(key_id)

    def delay(self, key_id: str) -> float | None:
        """See :meth:`Faults.delay`."""
        return None if self.faults is None else self.faults.delay(key_id)

    async def hold(self, key_id: str) -> None:
        """See :meth:`Faults.hold`."""
        if self.faults is not None:
            await self.faults.hold(key_id)


def require_canary(epochs: EpochsInUse, key_id: str) -> HeldEpoch:
    """The newest epoch of a canary key. Raises ``UNKNOWN_KEY``, or ``CANARY`` for any other key."""
    held = epochs.newest(key_id)
    if held is None:
        raise StateError(
            Reason.UNKNOWN_KEY,
            "unknown key",
            expected="a canary key whose seeds this custodian holds",
            actual=ascii(key_id[:64]),
        )
    if not held.policy.canary:
        raise RefusedError(
            Reason.CANARY,
            f"key {key_id} is not a canary key, so a drill cannot inject a fault for it",
            expected="a key whose certified policy says canary",
            actual="a key that protects data",
            next_step="Create a key for drills: keyquorum key create NAME --canary",
        )
    return held
