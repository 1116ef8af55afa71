"""Which of the operators' revocations apply to a request.

A revocation applies as soon as any view contains it, whether its list is accepted, pending, or retained from a lost
log. So a reinstatement takes effect only when every view has it. If the accepted list is not valid now, or may be
incomplete, the custodian releases nothing. If it has never had a list, nothing is revoked.
"""

from __future__ import annotations

from collections.abc import Callable, Set

from keyquorum_core.revocations import NOTHING, REVOCATIONS, Revocations
from keyquorum_custodian.decide.views import Sources


class RevocationChecks:
    """Used from one thread.

    ``require_known`` raises an error if the operators may have revoked more than this custodian knows. ``on_revoked``
    is called with the subjects that a change of the views has revoked. It is not called for those in ``applied``.
    """

    def __init__(
        self,
        sources: Sources,
        require_known: Callable[[], None],
        on_revoked: Callable[[Set[tuple[str, str]]], None],
        applied: Revocations,
    ) -> None:
        self._sources = sources
        self._require_known = require_known
        self._on_revoked = on_revoked
        self._union = applied

    def current(self) -> Revocations:
        """Return the union of the lists in all views. Every request must be compared with it.

        Raises ``EXPIRED``, ``NOT_YET_VALID`` or ``SIGNATURE…`` if the accepted list is not valid now, and ``STALE`` if
        a list may be missing.
        """
        accepted, *others = self._sources.views(REVOCATIONS).each(lambda view: view.document(REVOCATIONS))
        self._require_known()
        union = NOTHING if accepted is None else accepted.value
        pending = {listed.digest: listed for listed in others if listed is not None and listed is not accepted}
        digest = "+".join((union.digest, *pending))
        # A list can have many thousands of entries, so the union is built only when one of its lists changes.
        if digest != self._union.digest:
            for listed in pending.values():
                union = Revocations(listed.version, digest, {**union.revoked, **listed.value.revoked}, {})
            self._on_revoked(union.revoked.keys() - self._union.revoked.keys())
            self._union = union
        return self._union

    def require_unlisted(self, target: str, subject: str) -> None:
        """Raises ``REVOKED``. Unlike :meth:`current`, it needs no valid list: a new custodian must get its seeds."""
        for listed in self._sources.views(REVOCATIONS).each(lambda view: view.last(REVOCATIONS)):
            if listed is not None:
                listed.value.require_standing(target, subject)

    def require_signer(self, fingerprint: str) -> None:
        """Check the signer of a change in the ledger. Raises ``REVOKED`` and ``STALE``.

        A change is read only once, perhaps while the list has expired, so this needs no valid list either.
        """
        self.require_unlisted("owner", fingerprint)
        self._require_known()
