"""Says which suites a new key may have, and which may protect a secret of another suite (docs/spec/sealing.md).

Only names are compared, so nothing here needs liboqs.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.crypto.outer_algorithms import ALGORITHMS
from keyquorum_core.errors import Reason, RefusedError

_LEVELS: Final[dict[str, int]] = {Suite.MLKEM768_X25519: 3, Suite.MLKEM1024_P384: 5}
"""NIST's security categories."""
_RECOMMENDED: Final = {1: "FrodoKEM-976-SHAKE-salted", 3: "FrodoKEM-976-SHAKE-salted", 5: "FrodoKEM-1344-SHAKE-salted"}


def why_withdrawn(suite: str) -> str:
    """Why new keys cannot have this suite. Empty if they can."""
    algorithm = ALGORITHMS.get(suite.partition("+")[2])
    return algorithm.withdrawn if algorithm else ""


def replacement(suite: str) -> str:
    """The suite for a key that replaces one of this suite. It is the same, unless that is withdrawn."""
    base, _, outer = suite.partition("+")
    return f"{base}+{_RECOMMENDED[ALGORITHMS[outer].level]}" if why_withdrawn(suite) else suite


def require_not_withdrawn(suite: str) -> None:
    """For a key that will be stored. Raises :class:`RefusedError` (``UNSUPPORTED``).

    The one-time keys of jobs and ceremonies are not checked, because existing keys must stay usable.
    """
    if why := why_withdrawn(suite):
        raise RefusedError(
            Reason.UNSUPPORTED,
            f"a new key cannot have the suite {suite}: {why}",
            next_step=f"Use --suite {replacement(suite)}. Existing keys still decrypt.",
        )


def covers(protecting: str, protected: str) -> bool:
    """Whether each layer of the suite ``protected`` has one in ``protecting`` that is at least as strong."""
    if protecting == protected:
        return True
    base, _, outer = protecting.partition("+")
    needed_base, _, needed_outer = protected.partition("+")
    if base not in _LEVELS or needed_base not in _LEVELS or _LEVELS[base] < _LEVELS[needed_base]:
        return False
    if not needed_outer or outer == needed_outer:
        return True
    if outer not in ALGORITHMS or needed_outer not in ALGORITHMS or ALGORITHMS[outer].withdrawn:
        return False
    return ALGORITHMS[outer].level >= ALGORITHMS[needed_outer].level


def covering(suites: Collection[str]) -> str:
    """A suite for a new key that covers all of these. It has one of their outer algorithms, which are installed."""
    layers = [suite.partition("+") for suite in sorted(map(replacement, suites))]
    base = max((base for base, _, _ in layers), key=lambda name: _LEVELS.get(name, 0))
    outers = [outer for _, _, outer in layers if outer in ALGORITHMS]
    return f"{base}+{max(outers, key=lambda name: ALGORITHMS[name].level)}" if outers else base
