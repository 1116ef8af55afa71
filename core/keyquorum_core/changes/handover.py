"""The change with which a custodian declares that it has renewed its keys, and still remembers what it cosigned.

The custodian signs it with its old identity. Its new keys then vote in place of the old keys when the next roster is
committed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from keyquorum_core.changes.state import Effect
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, Identity, PublicIdentity
from keyquorum_core.encoding.record_fields import read_members, write_members
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, sign_bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster

KIND: Final = "handover"


@dataclass(frozen=True, slots=True)
class _Handover:
    old: Annotated[PublicIdentity, IDENTITY_MEMBER]
    new: Annotated[PublicIdentity, IDENTITY_MEMBER]


def topic(old: PublicIdentity, new: PublicIdentity) -> Topic:
    """Return the topic that has a change if the holder of ``old`` has handed over to ``new``."""
    return Topic(KIND, new.fingerprint, old)


def _read(change: Bulletin) -> _Handover:
    return read_members(_Handover, Fields(dict(change.body), KIND))


def topic_of(change: Bulletin) -> Topic:
    """Return the topic of a handover WITHOUT VERIFYING it. Raises :class:`MalformedError`."""
    handover = _read(change)
    return topic(handover.old, handover.new)


def sign_handover(old: Identity, new: PublicIdentity, roster: Roster, now: int) -> bytes:
    """Return the signed change as a DSSE envelope. ``roster`` is the one that names the new keys."""
    body = write_members(_Handover(old.public, new))
    change = Bulletin(roster.cluster, KIND, 1, now, roster.expires_at, body, cluster_id=roster.cluster_id)
    return sign_bulletin(change, [old])


def judge_handover(content: bytes) -> Effect:
    """A handover is valid if the old identity has signed it.

    It has an effect only if rosters name both identities, so this rule needs no list of custodians.
    """
    unverified = peek_bulletin(content)
    # Otherwise a successor that knows nothing could pose as the custodian.
    change = verify_bulletin(content, KIND, {"custodian": _read(unverified).old}, 1, cluster=unverified.cluster)
    return Effect(topic_of(change), change.digest)
