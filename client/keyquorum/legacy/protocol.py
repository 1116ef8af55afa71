"""Chooses between today's protocol and that of a cluster without a minimum cluster version.

A profile can get a newer roster at any moment. So callers ask :func:`protocol_of` again at each step.
"""

from __future__ import annotations

import pkgutil
import typing
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, Literal, NamedTuple, cast

from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum_core.operators.roster import Roster

_Feature = Literal["approvals", "migrations", "reports of backups", "small secrets", "teams", "transfers", "workloads"]

OLDER_PARTS: Final = {
    "ClusterChanges": "keyquorum.legacy.changes:NoChanges",
    "KeyLists": "keyquorum.legacy.keys:OlderKeyLists",
    "KeyStates": "keyquorum.legacy.keys:OlderKeyStates",
    "NewEpoch": "keyquorum.legacy.ceremonies:OlderNewEpoch",
    "NoticeClient": "keyquorum.legacy.receipts:OlderNoticeClient",
    "Outcomes": "keyquorum.legacy.ceremonies:OlderOutcomes",
    "RevocationLists": "keyquorum.legacy.revocation_lists:OlderRevocationLists",
}
"""The subclass that replaces each of today's classes. It is loaded when an older cluster first needs it."""


class ClientProtocol(NamedTuple):
    """What differs. The defaults are today's."""

    by_ledger: bool = True
    """Whether custodians state what the ledger has decided."""
    marks_new_data: bool = True
    """Whether a key request can say that it is for new data. Custodians then refuse a retired epoch."""
    confirms_sealing_keys: bool = True
    """Whether data needs a confirmed sealing key. Custodians of release 0.1 sign none."""
    confirms_key_list: bool = True
    """Whether a quorum confirms that the list of keys is complete."""
    content_ids: bool = True
    """Whether a file under a data key can be registered by its content, and not only by the id in its header."""
    large_hash: Literal["blake3"] | None = "blake3"
    """The hash of a large data set's blocks. None is SHA-256."""
    registers_before_rewrap: bool = True
    """Whether a quorum must confirm the new epoch of a data set before its rewrapped header is stored."""
    signed_deletions: bool = True
    """Whether the owner signs the deletion of a job or a data set."""
    listed_grants: bool = True
    """Whether grants are listed in the ledger. Otherwise the weaker format of release 0.2 is the default."""
    no_review: bool = True
    """Whether a manifest can rule out the review of its outputs."""
    attachments_apart: bool = True
    """Whether a job's large attachments can be stored apart from its bundle."""
    candidates: bool = True
    """Whether an opening can name the other keys that lying custodians may have caused."""
    short_calls: bool = True
    """Whether one call submits a job and asks for its key, and one waits for a job and fetches its result."""
    job_names: bool = True
    """Whether every coordinator keeps the names of jobs."""
    threshold_ceremonies: tuple[str, ...] = ("destroy",)
    """The kinds of ceremony that always need as many operators as a new roster."""
    no_statement: str = "no quorum of custodians agrees on it"
    """Why custodians state nothing about a subject, for people."""

    def part[T](self, todays: type[T]) -> type[T]:
        """This class, or its subclass for an older cluster."""
        if self.by_ledger:
            return todays
        return cast("type[T]", pkgutil.resolve_name(OLDER_PARTS[todays.__name__]))

    def require(self, feature: _Feature) -> None:
        """Raise :class:`RefusedError` (``ROSTER``; ``UNSUPPORTED`` for small secrets) in an older cluster."""
        if not self.by_ledger:
            raise _refusal(feature)


_TODAY: Final = ClientProtocol()
_OLDER: Final = ClientProtocol(
    by_ledger=False,
    marks_new_data=False,
    confirms_sealing_keys=False,
    confirms_key_list=False,
    content_ids=False,
    large_hash=None,
    registers_before_rewrap=False,
    signed_deletions=False,
    listed_grants=False,
    no_review=False,
    attachments_apart=False,
    candidates=False,
    short_calls=False,
    job_names=False,
    threshold_ceremonies=("destroy", "replace"),
    no_statement="the roster sets no minimum cluster version",
)


def protocol_of(roster: Roster) -> ClientProtocol:
    return _TODAY if roster.cluster_id else _OLDER


class _Session(typing.Protocol):
    @property
    def profile(self) -> Any: ...


def skipped_if_older[S: _Session, **P, T](
    check: Callable[Concatenate[S, P], Awaitable[T]],
) -> Callable[Concatenate[S, P], Coroutine[None, None, T | None]]:
    """For a check of the coordinator's word against the custodians' statements. Its first argument is the session.

    An older cluster has no statements. There the check does not run, and the result is None."""

    @wraps(check)
    async def run(session: S, /, *given: P.args, **named: P.kwargs) -> T | None:
        if not protocol_of(session.profile.roster).by_ledger:
            return None
        return await check(session, *given, **named)

    return run


def _refusal(feature: _Feature) -> RefusedError:
    if feature == "small secrets":
        step = "Ask the operators to finish the upgrade. `keyquorum status` says how."
        message = "small secrets need a roster that sets a minimum cluster version"
        return RefusedError(Reason.UNSUPPORTED, message, next_step=step)
    if feature == "transfers":
        step = "Ask the operators to raise it; see docs/guides/operator/upgrading.md."
        return RefusedError(
            Reason.ROSTER, "transfers need a roster that sets a minimum cluster version", next_step=step
        )
    step = "The operators must set `oldest_release` in the roster; see docs/guides/operator/upgrading.md."
    return RefusedError(Reason.ROSTER, f"this cluster's roster is too old for {feature}", next_step=step)
