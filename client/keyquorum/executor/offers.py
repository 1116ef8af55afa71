"""Describes the variables of the caller's ``modules`` to its jobs, each by a fingerprint and a snapshot.

A job takes a snapshot only if its own value differs (:mod:`keyquorum.executor.inherited.comparison`). An executor's
job asks for those snapshots when it starts. A job with one call cannot ask, so it gets all small ones.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from keyquorum.executor.inherited.comparison import Offer, Offers
from keyquorum.executor.inherited.library_settings import changed_settings
from keyquorum.executor.inherited.module_variables import Address
from keyquorum.executor.module_values import ModuleValues
from keyquorum.executor.project import Project

_MAX_UNASKED: Final = 4 << 20
_MAX_ASKED: Final = 1 << 30
_SHORTEST_SECRET: Final = 6
_LARGEST_ENVIRONMENT: Final = 1 << 20
_SECRET_NAME: Final = re.compile(r"PASS|SECRET|TOKEN|CREDENTIAL|AUTH(?!OR)|_KEY|APIKEY|DSN|_UR[IL]$", re.I)
_PUBLIC: Final = ("KEYQUORUM_KEY", "KEYQUORUM_CLASSIFICATION")


class OfferedSnapshot(NamedTuple):
    part: int
    identity: int
    reference: tuple[int, int] | None
    pieces: Sequence[bytes | memoryview]
    has_generator: bool


def offers_of(
    values: ModuleValues,
    modules: list[str],
    snapshot_of: Callable[[Address], OfferedSnapshot | None],
    *,
    can_be_asked: bool,
) -> Offers:
    project, packages = values.project, set(modules)
    private = _private_variables(project)
    secrets = [value for name, value in private.items() if _SECRET_NAME.search(name) or project.mentions(name)]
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
        elif _contains(snapshot, secrets) or _copies_environment(snapshot, private):
            offers[address] = Offer(b"")  # a fingerprint would let someone test guesses
        else:
            # Every job would start an equal generator of its own from the same seed, and no one would notice.
            fingerprint = b"" if snapshot.has_generator else value.fingerprint
            offers[address] = Offer(fingerprint, snapshot.part, snapshot.identity, snapshot.reference)
            if not can_be_asked:
                unasked[snapshot.part] = b"".join(snapshot.pieces)
    names = frozenset(address for address in values.names if address[0] in packages and len(address) == 2)
    settings = changed_settings(None, project.per_machine)
    return Offers(modules, project.names, project.roots, project.per_machine, offers, names, settings, unasked)


def _private_variables(project: Project) -> dict[str, bytes]:
    """The environment variables whose values neither the job's options nor the files of ``modules`` contain."""
    return {
        name: os.fsencode(value)
        for name, value in os.environ.items()
        if len(value) >= _SHORTEST_SECRET
        and name not in _PUBLIC
        and not (value.startswith("/") or value in project.given.values() or project.mentions(value))
    }


def _contains(snapshot: OfferedSnapshot, texts: Iterable[bytes]) -> bool:
    return any(text in piece for text in texts for piece in snapshot.pieces)


def _copies_environment(snapshot: OfferedSnapshot, private: dict[str, bytes]) -> bool:
    """Whether it has a variable's name and its value, as ``dict(os.environ)`` does."""
    if sum(map(len, snapshot.pieces)) > _LARGEST_ENVIRONMENT:
        return False
    content = b"".join(snapshot.pieces)
    return any(value in content and os.fsencode(name) in content for name, value in private.items())
