"""Compares the variables of the job's ``modules`` with the caller's, and replaces those that differ.

The job imports each module that the caller has imported. A value with the caller's fingerprint stays the job's own.
:mod:`keyquorum.executor.offers` is the caller's side.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Collection
from contextlib import suppress
from typing import Any, NamedTuple

from .. import variables
from . import SettingError, environment
from .fingerprints import fingerprint
from .library_settings import Settings, apply_settings, changed_settings
from .module_variables import Absent, Address, holder_at, name_of, read, variables_of, write


class Offer(NamedTuple):
    """One variable at home."""

    fingerprint: bytes
    part: int = 0
    """Its snapshot, or 0 if it cannot travel."""
    identity: int = 0
    reference: tuple[int, int] | None = None
    """How other snapshots refer to its value."""


class Offers(NamedTuple):
    """The modules that the caller has imported since its last offers."""

    modules: list[str]
    packages: frozenset[str]
    roots: frozenset[str]
    per_machine: frozenset[str]
    variables: dict[Address, Offer]
    """Those that are not listed in ``per_machine``."""
    names: frozenset[Address]
    """All variables that exist at home."""
    settings: Settings
    parts: dict[int, bytes]
    """The snapshots that come unasked."""


class PartsWantedError(Exception):
    """The arguments are the numbers of the snapshots that the job needs."""


_MOST_NAMES = 20
_comparisons: dict[int, _Comparison] = {}
_not_imported: set[str] = set()
"""The modules whose import has failed in this job, so that they were not compared."""


def compare(part: int, *, may_ask: bool) -> None:
    """Raises :class:`SettingError`, and :class:`PartsWantedError` at most once if ``may_ask`` is set."""
    if part not in _comparisons:
        comparison = _comparisons[part] = _Comparison(variables.load_part(part))
        if may_ask and (wanted := comparison.wanted()):
            raise PartsWantedError(*wanted)
    _comparisons[part].finish()


def are_equal(first: object, second: object) -> bool:
    return fingerprint(first, (), ()) == fingerprint(second, (), ())


def require_all_compared() -> None:
    if late := _not_imported & sys.modules.keys():
        raise SettingError(
            f"the job could import {min(late)} only after other code had run, so its variables were not compared with"
            " yours. Make it importable from the start, or name it in the option `per_machine`"
        )


def is_listed(address: Address, per_machine: Collection[str]) -> bool:
    """An entry names a module, a variable with its module, or all variables with this name."""
    name = name_of(address)
    return any(f"{name}.".startswith(f"{entry}.") or entry in name.split(".")[1:] for entry in per_machine)


class _Comparison:
    def __init__(self, offers: Offers) -> None:
        self._offers = offers
        self._in_use = set(offers.modules) & sys.modules.keys()
        self._failure: SettingError | None = None
        self._differing: list[Address] = []
        for number, content in offers.parts.items():
            variables.keep_part(number, content)
        own_settings = changed_settings()
        imported = {name for name in offers.modules if self._import(name)}
        by_imports = changed_settings().items() - own_settings.items()
        apply_settings({key: offers.settings[key] for key, _ in by_imports if key in offers.settings})
        roots = {*offers.roots, os.path.dirname(os.path.dirname(os.path.dirname(__file__)))}
        for address, offer in offers.variables.items():
            if address[0] not in imported:
                continue
            if fingerprint(value := _value_at(address), offers.packages, roots) != offer.fingerprint:
                if not environment.is_path_of_job(value):
                    self._differing.append(address)
            elif offer.part:
                variables.adopt((address[:-1], address[-1]), offer.part, offer.identity, offer.reference, value)
        for name in imported:
            own = (address for address, _ in variables_of(sys.modules[name]) if len(address) == 2)
            only_here = (address for address in own if address not in offers.names)
            self._differing += [address for address in only_here if not is_listed(address, offers.per_machine)]
        self._check_origin()

    def _check_origin(self) -> None:
        """The caller's value must not undo what the job's own environment has set."""
        causes = sorted(environment.read_differing - self._offers.per_machine)
        if self._failure or not (causes and self._differing):
            return
        names = sorted(set(map(name_of, self._differing)))
        self._failure = SettingError(
            f"your modules read {', '.join(causes)}, which the job has with another value, and these variables differ"
            f" from yours: {', '.join(names[:_MOST_NAMES])}. Pass per_machine={causes!r}, and add each variable that"
            " should keep the job's value"
        )

    def _import(self, name: str) -> bool:
        """A module that the job cannot import matters only to the calls that use it, and these fail by themselves."""
        try:
            importlib.import_module(name)
        except (Exception, SystemExit):
            _not_imported.add(name)
            with suppress(SettingError):
                environment.require_none_missed()
            return False
        try:
            environment.require_none_missed()
        except SettingError as error:
            self._failure = error
        return True

    def wanted(self) -> list[int]:
        offers = (self._offers.variables.get(address) for address in self._differing)
        return [] if self._failure else [offer.part for offer in offers if offer and offer.part]

    def finish(self) -> None:
        """After a failure, each later call fails in the same way."""
        if self._failure is not None:
            raise SettingError(*self._failure.args)
        while self._differing:
            self._replace(self._differing[0])
            del self._differing[0]

    def _replace(self, address: Address) -> None:
        name, own = name_of(address), _value_at(address)
        remedy = f"Pass your value as an argument, or keep the job's with per_machine=[{name.rpartition('.')[2]!r}]"
        if address[0] in self._in_use:
            raise SettingError(f"`{name}` differs from yours, and the job has used that module already. {remedy}")
        try:
            if (offer := self._offers.variables.get(address)) is None:
                write(holder_at(address[:-1]), address[-1], Absent)
            else:
                variables.take_over(offer.part, are_equal)
        except Exception as error:
            raise SettingError(f"`{name}` has another value in the job, and yours cannot travel. {remedy}") from error
        if _value_at(address) is not own:
            print(f"keyquorum: `{name}` now has the caller's value instead of the job's own", file=sys.stderr)


def _value_at(address: Address) -> Any:
    return read(holder_at(address[:-1]), address[-1])
