"""What a quorum states about a team: its identity, and who has acted for it (docs/spec/delegations.md)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.consistent_reads import TopicReader, from_one_reading
from keyquorum_core.changes.statement import MAX_ASKED, TopicState
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.errors import Reason, RefusedError, UnavailableError

if TYPE_CHECKING:
    from keyquorum_core.job.manifest import Manifest


async def team_identity(changes: ClusterChanges, name: str, me: PublicIdentity) -> PublicIdentity | None:
    """The identity of the owner ``name``, or None if ``me`` is its heir. Raises ``UNKNOWN_OWNER``, ``DELEGATION`` and
    ``NO_QUORUM``."""
    reading = await changes.about_owner(name)
    stated = reading.statements.fingerprint_of(name)
    if stated == me.fingerprint:
        return None
    # A member that takes itself for an heir would sign under its own identity, which changes nothing for the team.
    if not reading.team:
        raise RefusedError(
            Reason.DELEGATION,
            f"the coordinator does not name the identity of {name}, and you are not its new owner",
            expected=stated,
            next_step="Try again. If this repeats, tell the cluster's operators: the coordinator may be hostile.",
        )
    identity = PublicIdentity.from_bytes(reading.team)
    # The coordinator could pass off an identity of its own as the team's, and with it its own data and jobs.
    if identity.fingerprint != stated:
        message = f"the coordinator names another identity of {name} than the custodians"
        raise RefusedError(Reason.UNKNOWN_OWNER, message, expected=stated, actual=identity.fingerprint)
    return identity


class KnownDelegates:
    """Tells a team's jobs from those that the coordinator has signed as a delegate of its own invention."""

    def __init__(self) -> None:
        self._listed: set[Topic] = set()
        self._decided: set[Topic] = set()
        """Only these need no further question. A fork's delegate must not outlast the fork."""

    async def learn(self, changes: ClusterChanges, manifests: Iterable[Manifest], me: PublicIdentity) -> None:
        """Ask whether the owners of these manifests ever listed their delegates. Raises ``NO_QUORUM``."""
        others = [each for each in manifests if each.delegate is not None and each.signer != me]
        unknown = list({_mark(each) for each in others} - self._decided)
        for first in range(0, len(unknown), MAX_ASKED):
            some = unknown[first : first + MAX_ASKED]
            statements = (await changes.read(some)).statements
            listed = {each for each in some if statements.newest(each).digest}
            self._listed -= set(some) - self._decided
            self._listed |= listed
            for each in listed:
                with suppress(UnavailableError):  # only some custodians know of the decision
                    if statements.committed(each).digest:
                        self._decided.add(each)

    def is_real(self, manifest: Manifest, me: PublicIdentity) -> bool:
        return manifest.delegate is None or manifest.signer == me or _mark(manifest) in self._listed


@from_one_reading
async def require_still_delegated(changes: TopicReader, manifest: Manifest, clock: Callable[[], float]) -> None:
    """Raises ``DELEGATION``, ``REVOKED`` or ``NO_QUORUM`` unless this manifest's delegate acts for its owner now."""
    from keyquorum_core.changes.delegations import delegations_topic, no_delegation
    from keyquorum_core.changes.derived_entries import revoked
    from keyquorum_core.changes.owners import ended

    if manifest.delegate is None:
        return
    name, signer = manifest.delegate.name, manifest.delegate.identity.fingerprint
    mark, team, standing = _mark(manifest), delegations_topic(manifest.owner, manifest.owner_identity), revoked(signer)
    statements = (await changes.read([mark, team, standing])).statements
    # A workload has no name as an owner, so only this mark shows that its key was stolen.
    if statements.agreed(f"whether {name} is revoked", lambda each: _is_revoked(each.topic(standing.tag))):
        raise RefusedError(Reason.REVOKED, f"the operators revoked this identity of {name}", actual=signer)
    # A new log could have a withheld renewal in place of the removal. Its id has no mark ``ended``.
    if statements.is_left_out(team):
        raise RefusedError(
            Reason.DELEGATION,
            f"the successor ledger has left out a change of the delegations of {manifest.owner}",
            next_step=f"The holder of {manifest.owner}'s key must repeat it.",
        )
    # In a fork, the coordinator could list the member again with a withheld change.
    last, not_after = mark.read(statements.committed(mark))
    end = ended(manifest.owner_identity, last)
    if not last or (await changes.read([end])).statements.latest(end).digest or clock() >= not_after:
        raise no_delegation(manifest.owner, name)


def _is_revoked(mark: TopicState) -> bool:
    """A lift counts only once it is decided. So a lost one does not count either."""
    from keyquorum_core.changes.derived_entries import Standing

    return bool(mark.kept) or Standing.REVOKED in (mark.newest_means, mark.decided_means)


def _mark(manifest: Manifest) -> Topic:
    from keyquorum_core.changes.delegations import delegated
    from keyquorum_core.release.key_request import delegate_sha256

    return delegated(manifest.owner, manifest.owner_identity, delegate_sha256(manifest))
