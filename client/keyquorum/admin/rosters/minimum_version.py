"""The minimum cluster version that a roster permits, and the nodes that raising it would lock out."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.roster import RELEASE, RELEASES, Roster

_FIRST: Final = "0.1"
"""A roster that permits the first release names no oldest one."""


def minimum_version_after(current: Roster | None, wanted: str | None) -> str:
    """The ``oldest_release`` of the roster after ``current``, or of a first roster. None asks for the default.

    Raises :class:`MalformedError` for an unknown release, and :class:`RefusedError` (``ROSTER``) for a lower one.
    """
    if wanted is None:
        return current.oldest_release if current else RELEASE
    known = (_FIRST, *RELEASES)
    if wanted not in known:
        raise MalformedError(
            Reason.MALFORMED, "unknown minimum cluster version", expected=" or ".join(known), actual=ascii(wanted[:16])
        )
    if current and _numbers(wanted) < _numbers(current.oldest_release):
        raise RefusedError(
            Reason.ROSTER,
            "the minimum cluster version cannot be lowered",
            expected=current.oldest_release,
            actual=wanted,
            next_step="Upgrade the older nodes.",
        )
    return "" if wanted == _FIRST else wanted


def older_nodes(versions: Mapping[str, str], release: str) -> list[str]:
    """The nodes whose version is unknown or below ``release``, each with its version. ``versions`` are by name."""
    return [
        f"{name} ({version or 'no answer'})"
        for name, version in versions.items()
        if _numbers(version) < _numbers(release)
    ]


def _numbers(version: str) -> tuple[int, ...]:
    found = re.match(r"([0-9]+)\.([0-9]+)", version)
    return tuple(map(int, found.groups())) if found else ()
