"""What all views agree on about an owner's name. :class:`Names` has the rules for one view.

Invariant: a name has an identity only if every view gives it the same one. A fact that gives a right must hold in all
views, and one view is enough for a fact that restricts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from keyquorum_core.changes.transfers import retired, steps_from, transferred
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_custodian.decide.owners.files import OwnerFiles
from keyquorum_custodian.decide.owners.names import Names, of_another
from keyquorum_custodian.decide.views import Sources

T = TypeVar("T")


class NameControl:
    """Methods raise as those of :class:`Names`."""

    def __init__(self, files: OwnerFiles, sources: Sources) -> None:
        self.files = files
        self.sources = sources

    def require(self, check: Callable[[Names], T], *, right: str = "") -> T:
        """:meth:`Views.require`, for a check that reads names."""
        return self.sources.views().require(lambda view: check(Names(view, self.files)), right=right)

    def _each(self, ask: Callable[[Names], T]) -> list[T]:
        # Transfers are final, so the decided state adds nothing. Each check that gives a right needs them decided.
        return self.sources.views().latest.each(lambda view: ask(Names(view, self.files)))

    def identity(self, name: str) -> PublicIdentity:
        known, *others = self._each(lambda names: names.identity(name))
        for other in others:
            if other != known:
                raise of_another(name, known, other)
        return known

    def person(self, name: str) -> PublicIdentity:
        return self._each(lambda names: names.person(name))[0]

    def acting_for(self, name: str) -> set[str]:
        return set(self._each(lambda names: names.acting_for(name)))

    def is_retired(self, identity: PublicIdentity) -> bool:
        return any(self._each(lambda names: names.is_retired(identity)))

    def has_held(self, name: str, identity: PublicIdentity) -> bool:
        return all(self._each(lambda names: names.has_held(name, identity)))

    def awaits_file(self, name: str, identity: PublicIdentity) -> bool:
        return all(self._each(lambda names: names.awaits_file(name, identity)))

    def earlier(self, name: str) -> list[PublicIdentity]:
        """The retired identities that had this name."""
        first, *others = self._each(lambda names: [each for chain in names.chains(name) for each in chain])
        return [each for each in first if all(each in other for other in others)]

    def is_retired_for_good(self, identity: PublicIdentity) -> bool:
        return self.sources.views().newest.decided(retired(identity.fingerprint)) is not None

    def is_closed_to(self, name: str, fingerprint: str) -> bool:
        """Whether an owner with another name has inherited this one for good, and not from this identity."""
        decided = self.sources.views().newest.decided
        first = transferred(name).read(decided(transferred(name)))
        steps = steps_from(first, decided) if first else []
        if not steps or steps[-1][0].heir == name:
            return False
        own = steps_from(fingerprint, decided)
        return not own or own[-1][0].heir_fingerprint != steps[-1][0].heir_fingerprint
