"""The statement that a custodian signs about the state that it has read (docs/spec/changes.md, "Statements").

A statement repeats the caller's nonce and question, so the coordinator can neither replay it nor pass it off as the
answer to another question.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Annotated, ClassVar, Final

from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL, SHA256_HEX
from keyquorum_core.encoding.record_fields import (
    Bool,
    Count,
    JsonRecord,
    Sha256,
    Time,
    check_members,
    integer,
    optional,
    records,
    string,
    table,
    text,
    texts,
)

STATEMENT_TYPE: Final = "application/vnd.keyquorum.statement.v1+json"
MAX_ATTACHED: Final = 30 << 20
"""The size limit in bytes for the attachments of one kind in an answer. Each custodian has an equal share."""
MAX_ASKED: Final = 1024
"""The most topics, and the most changes, in one question."""
MAX_OWNERS: Final = 100
MAX_PUBLISHED: Final = 256 << 10
"""The size limit in bytes for a statement that the log serves to its readers."""
LOSS: Final = Topic("missing", "history")
"""No change has this topic. A custodian states the time of a loss of history as the topic's retained value."""
_DIGEST_OR_NONE: Final = text("([0-9a-f]{64})?")
_DIGESTS: Final = texts(text(SHA256_HEX), MAX_ASKED)
_HELD: Final = text("([0-9]{1,16}/[0-9a-f]{64})?")
_KEY_OR_EPOCH: Final = text(f"{KEY_ID.pattern}(/[1-9][0-9]{{0,15}})?")
_MAX_SUBJECT: Final = 300
_NONCE: Final = text("[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class Question:
    """What a caller asks: tags of ``topics``, digests of ``changes``, and the last committed ``history`` that it
    saw."""

    nonce: Annotated[str, _NONCE]
    topics: Annotated[tuple[str, ...], _DIGESTS] = ()
    changes: Annotated[tuple[str, ...], _DIGESTS] = ()
    history: Annotated[str, _DIGEST_OR_NONE] = ""
    keys: Annotated[tuple[str, ...], texts(_KEY_OR_EPOCH, MAX_ASKED)] = field(default=(), kw_only=True)
    """Each is the id of a key, or ``KEY/EPOCH``."""
    status: Bool = field(default=False, kw_only=True)
    """Also asks for the custodian's description and its list of epochs, unless that is one of ``known_lists``."""
    outlook: Bool = field(default=False, kw_only=True)
    """Also asks what the custodian would release."""
    subject: Annotated[str, string(_MAX_SUBJECT, 0)] = field(default="", kw_only=True)
    """``TARGET TEXT``: also asks which subjects of revocations match this text."""
    owner: Annotated[str, text(f"(?:{PRINCIPAL.pattern})?")] = field(default="", kw_only=True)
    """A name: also asks which identity this owner has."""
    known_lists: Annotated[tuple[str, ...], _DIGESTS] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        check_members(self, "question")


@dataclass(frozen=True, slots=True)
class TopicState:
    """The digests and values of a topic's newest change and of its newest committed change.

    They are empty if there is no such change.
    """

    tag: Sha256
    newest: Annotated[str, _DIGEST_OR_NONE] = ""
    newest_means: Annotated[str, string(256, 0)] = ""
    decided: Annotated[str, _DIGEST_OR_NONE] = ""
    decided_means: Annotated[str, string(256, 0)] = ""
    kept: Annotated[str, optional(text(SHA256_HEX), "")] = ""
    """A change that a successor ledger has left out, and that the custodian uses in place of ``newest``."""
    kept_means: Annotated[str, optional(string(256), "")] = ""

    def __post_init__(self) -> None:
        check_members(self, "state of a topic")


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerStatement(JsonRecord, SignedRecord):
    """One custodian's answer to a :class:`Question`. Times are in unix seconds."""

    NAME: ClassVar[str] = "custodian's statement"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (STATEMENT_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = 4 << 20
    MAX_BYTES: ClassVar[int] = 2 << 20

    cluster_id: Sha256
    nonce: Annotated[str, _NONCE]
    roster: Sha256
    """The digest of the roster that the custodian uses."""
    ledger_roster: Annotated[str, _DIGEST_OR_NONE]
    """The digest of the newest roster that the custodian has read in the ledger."""
    size: Count
    """The number of ledger entries that the custodian has read."""
    decided_size: Count
    time: Time
    """The time on the custodian's own clock."""
    decided_at: Time
    """A commit quorum has confirmed the custodian's view of the ledger up to this time."""
    max_decision_age: Count
    """The custodian releases nothing once ``decided_at`` is more than this many seconds old."""
    ledger_time: Time
    """The highest time in the ledger entries of the changes that the custodian has read."""
    decided_time: Time
    """The highest time in the ledger entries of the committed changes."""
    history: Sha256
    """The running hash of the committed changes."""
    knows: Annotated[str, _DIGEST_OR_NONE]
    """The caller's ``history``, if this custodian's changes begin with those."""
    knows_decided: Bool
    """Whether the custodian's committed changes begin with the caller's ``history``."""
    topics: Annotated[tuple[TopicState, ...], records(TopicState, MAX_ASKED)] = ()
    asked: Annotated[tuple[str, ...], _DIGESTS] = ()
    """The changes in the question. ``applied`` has the valid ones, and ``decided`` those that are committed too."""
    applied: Annotated[tuple[str, ...], _DIGESTS] = ()
    decided: Annotated[tuple[str, ...], _DIGESTS] = ()
    held_back: Annotated[tuple[str, ...], _DIGESTS] = ()
    """Valid changes that the custodian does not use yet, because they wait for its admin."""
    leaving: Annotated[int, optional(integer(1), 0)] = 0
    """How many custodians' identities the pending rosters in its ledger remove."""
    keys: Annotated[Mapping[str, str], optional(table(_KEY_OR_EPOCH, _HELD, MAX_ASKED), {})] = field(
        default_factory=dict
    )
    """For each key in the question that has no certificate in the ledger: the custodian's newest epoch of it, as
    ``NUMBER/DIGEST`` of its certificate. Empty if it never had the key. For ``KEY/EPOCH``, the same about this epoch,
    unless the custodian knows that it does not predate the ledger's certificates.
    """
    holds: Annotated[tuple[str, ...], optional(texts(_KEY_OR_EPOCH, MAX_ASKED, 1), ())] = ()
    """Each ``KEY/EPOCH`` in ``keys`` whose seeds the custodian has."""
    waiting: Annotated[Mapping[str, int], optional(table(text(SHA256_HEX), integer(), MAX_ASKED), {})] = field(
        default_factory=dict
    )
    """For each change in the question that waits: when this custodian's waiting period ends, or 0 if it has not
    begun."""
    subject: Annotated[str, optional(string(_MAX_SUBJECT), "")] = ""
    """The question's ``subject``. ``subjects`` has its matches at this custodian."""
    subjects: Annotated[tuple[str, ...], optional(texts(string(), 64, 1), ())] = ()
    owner: Annotated[str, optional(text(PRINCIPAL), "")] = ""
    """The question's ``owner``."""
    owner_fingerprint: Annotated[str, optional(text(SHA256_HEX), "")] = ""
    """The fingerprint of the identity that has this name.

    If there is none, ``owners`` has the first names that exist.
    """
    owners: Annotated[tuple[str, ...], optional(texts(text(PRINCIPAL), MAX_OWNERS, 1), ())] = ()
    passed_on: Annotated[str, optional(text("[0-9a-f]{32}"), "")] = ""
    """The id of a service that the new owner of ``owner`` has inherited, if the question has exactly two topics: the
    service's list, and its derived entry ``ended``.
    """
    description: Annotated[str, optional(text(SHA256_HEX), "")] = ""
    """If the status was asked for: the digest of the custodian's description. ``epochs`` is that of its list."""
    epochs: Annotated[str, optional(text(SHA256_HEX), "")] = ""
    outlook: Annotated[str, optional(text(SHA256_HEX), "")] = ""
    """If it was asked for: the digest of its verdicts on what it would release (docs/spec/outlook.md)."""

    @classmethod
    def parse(cls, data: bytes) -> LedgerStatement:
        """Parse a statement. Custodians that agree mostly sign the same bytes, so short statements are cached."""
        return (_read_once if len(data) <= _SHORT else _read)(data)

    @property
    def current(self) -> bool:
        """Return whether the custodian would release shares on this state now.

        A fresh signature alone does not prove fresh state.
        """
        return self.time - self.decided_at <= self.max_decision_age

    def topic(self, tag: str) -> TopicState:
        """Return the state of a topic in the question."""
        return next(state for state in self.topics if state.tag == tag)


def _read(data: bytes) -> LedgerStatement:
    return super(LedgerStatement, LedgerStatement).parse(data)


_SHORT: Final = 64 << 10
_read_once = lru_cache(maxsize=4)(_read)


def state_loss(lost_before: int) -> TopicState:
    return TopicState(LOSS.tag, kept=LOSS.tag, kept_means=str(lost_before)) if lost_before else TopicState(LOSS.tag)


def read_loss(state: TopicState) -> int:
    """Return the unix time of the loss of history, or 0 if the custodian knows of none."""
    return int(state.kept_means) if state.kept_means.isdecimal() else 0
