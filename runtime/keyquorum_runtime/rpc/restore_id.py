"""The metadata with which a coordinator tells custodians from which restore its databases come."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_KEY: Final = "keyquorum-restore"


def restore_metadata(restore_id: str) -> tuple[tuple[str, str], ...]:
    return ((_KEY, restore_id),) if restore_id else ()


def restore_id_of(metadata: Iterable[tuple[str, str]] | None) -> str:
    """Empty for a coordinator that was never restored, or that runs release 0.4."""
    return next((value for key, value in metadata or () if key == _KEY), "")
