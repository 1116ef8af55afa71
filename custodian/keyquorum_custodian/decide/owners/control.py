"""Combines what all views say about an owner's name. :class:`Names` has the rules for one view.

Invariant: a name has an identity only if every view gives it the same one. A fact that grants a right must hold in all
views, whereas one view is enough for a fact that restricts.
"""

from __future__ import annotations

from collections.abc import Callable

from keyquorum_core.changes.transfers import retired, steps_from, transferred
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_custodian.decide.owners.files import OwnerFiles
from keyquorum_custodian.decide.owners.names import Names, of_another
from keyquorum_custodian.decide.views import Sources


class NameControl:
    """Asks :class:`Names` in every view. The methods raise the same errors as those of :class:`Names`."""

    def __init__(self, files: OwnerFiles, sources: Sources) -> None:
        self.files = files
        self.sources = sources

    def require[T](self, check: Callable[[Names], T], *, right: str = "") -> T:
        """Run a check that reads names in every view, as :meth:`Views.require` does."""
        return self.sources.views().require(lambda view: check(Names(view, self.files)), right=right)

    def _each[T](self, ask: Callable[[Names], T]) -> list[T]:
        # Transfers are final, so the committed state adds nothing. Each check that grants a right requires them to be
        # committed.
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
        """Return the retired identities that had this name."""
        first, *others = self._each(lambda names: [identity for chain in names.chains(name) for identity in chain])
        return [identity for identity in first if all(identity in other for other in others)]

    def is_retired_for_good(self, identity: PublicIdentity) -> bool:
        return self.sources.views().newest.committed(retired(identity.fingerprint)) is not None

    def is_closed_to(self, name: str, fingerprint: str) -> bool:
        """Return whether a committed chain of transfers has passed this name to an owner with another name, and this
        identity's own chain does not lead to that owner.
        """
        committed = self.sources.views().newest.committed
        chain_start = transferred(name).read(committed(transferred(name)))
        steps = steps_from(chain_start, committed) if chain_start else []
        if not steps or steps[-1][0].heir == name:
            return False
        identity_steps = steps_from(fingerprint, committed)
        return not identity_steps or identity_steps[-1][0].heir_fingerprint != steps[-1][0].heir_fingerprint
