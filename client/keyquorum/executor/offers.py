"""Describes the variables of the caller's ``modules`` to its jobs, each by a fingerprint and a snapshot.

A job takes a snapshot only if its own value differs (:mod:`keyquorum.executor.inherited.comparison`). An executor's
job asks for those snapshots when it starts. A job with one call cannot ask, so it gets all small ones.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from keyquorum.executor.inherited.comparison import Offer, Offers
from keyquorum.executor.inherited.library_settings import changed_settings
from keyquorum.executor.inherited.module_variables import Address
from keyquorum.executor.module_values import ModuleValues
from keyquorum.executor.project import Project

_MAX_UNASKED: Final = 4 << 20
_MAX_ASKED: Final = 1 << 30
_SHORTEST_SECRET: Final = 6


class OfferedSnapshot(NamedTuple):
    part: int
    identity: int
    reference: tuple[int, int] | None
    pieces: Sequence[bytes | memoryview]


def offers_of(
    values: ModuleValues,
    modules: list[str],
    snapshot_of: Callable[[Address], OfferedSnapshot | None],
    *,
    can_be_asked: bool,
) -> Offers:
    project, packages = values.project, set(modules)
    secrets = _secrets_of(project)
    new = {address: value for address, value in values.offered.items() if address[0] in packages}
    offers = {address: Offer(value.fingerprint) for address, value in new.items()}
    unasked = {}
    # An object gets its snapshot before the larger ones that contain it, so that these refer to it.
    for address, value in sorted(new.items(), key=lambda item: item[1].size):
        is_too_large = value.size > (_MAX_ASKED if can_be_asked else _MAX_UNASKED)
        snapshot = None if is_too_large or values.is_own_definition(address, value.value) else snapshot_of(address)
        if address in values.changed:
            del offers[address]
        elif snapshot is None:
            continue
        elif any(secret in piece for secret in secrets for piece in snapshot.pieces):
            offers[address] = Offer(b"")  # a fingerprint would let someone test guesses
        else:
            offers[address] = Offer(value.fingerprint, snapshot.part, snapshot.identity, snapshot.reference)
            if not can_be_asked:
                unasked[snapshot.part] = b"".join(snapshot.pieces)
    names = frozenset(address for address in values.names if address[0] in packages and len(address) == 2)
    settings = changed_settings(None, project.per_machine)
    return Offers(modules, project.names, project.roots, project.per_machine, offers, names, settings, unasked)


def _secrets_of(project: Project) -> list[bytes]:
    """The values that stay at home, of the environment variables that a module may have copied into its own."""
    names = [
        name for name, public in project.environment().at_home.items() if public is None and project.mentions(name)
    ]
    values = [os.fsencode(os.environ.get(name, "")) for name in names]
    return [value for value in values if len(value) >= _SHORTEST_SECRET and not value.startswith(b"/")]
