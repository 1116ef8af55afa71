"""Bulletins: signed, versioned documents of a cluster's operators (docs/spec/bulletin.md).

Reference values, the hardware inventory, policies, lists and revocations all have this form. A bulletin is RFC 8785
JSON with a ``kind`` and a ``version``, in a DSSE envelope that a threshold of the operators signed. A reader accepts a
bulletin only if it is of the expected kind and cluster, is in date, and is not older than the last one accepted or
different under the same version (:func:`check_successor`). Each :class:`BulletinKind` has its own reader for the body.

A bulletin with a ``cluster_id`` is a *change*: it names the change that it replaces, and the ledger decides whether it
is in force (:mod:`keyquorum_core.changes`). Owners sign changes too. Changes have a payload type of their own.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final

from keyquorum_core.crypto.signing import Identity, PublicIdentity, open_multi, peek_payload, peek_type, sign_many
from keyquorum_core.encoding import jcs, record_fields
from keyquorum_core.encoding.names import within
from keyquorum_core.encoding.record_fields import (
    Cluster,
    Time,
    check_members,
    integer,
    optional,
    read_members,
    text,
    when_read,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields, loads, require_few_values
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import between, moment

BULLETIN_TYPE: Final = "application/vnd.keyquorum.bulletin.v1+json"
CHANGE_TYPE: Final = "application/vnd.keyquorum.change.v1+json"
BULLETIN_TYPES: Final = (BULLETIN_TYPE, CHANGE_TYPE)
MAX_BULLETIN: Final = 8 << 20
"""Largest payload, in bytes."""
MAX_BULLETIN_ENVELOPE: Final = 12 << 20
_MAX_DEPTH: Final = 16
_BODY: Final = when_read(record_fields.FieldKind("object", lambda value: isinstance(value, dict)))
_CANONICAL: Final = set[str]()
"""The digests of the last payloads that passed every check of the parser. A node parses each change several times."""
_MAX_CANONICAL: Final = 1024


@dataclass(frozen=True, slots=True)
class Bulletin:
    """One version of a document. It is valid for ``issued_at <= now < expires_at``, in unix seconds.

    Raises :class:`MalformedError` for bad names or numbers. The body is checked only when it is written.
    """

    cluster: Cluster
    kind: Annotated[str, text("[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?")]
    version: Annotated[int, integer(1)]
    issued_at: Time
    expires_at: Time
    body: Annotated[Mapping[str, object], _BODY]
    signers: tuple[str, ...] = field(default=(), compare=False)
    """Names of the operators whose signatures were verified. They are not part of the payload."""
    cluster_id: Annotated[str, optional(text("[0-9a-f]{64}"), "")] = field(default="", kw_only=True)
    """:attr:`Roster.cluster_id`. Only a change has this field and the two that follow it."""
    replaces: Annotated[str, optional(text("[0-9a-f]{64}"), "")] = field(default="", kw_only=True)
    """The digest of the change that is in force in the same topic. Empty if there is none."""
    last_moment: Annotated[int, optional(integer(1), 0)] = field(default=0, kw_only=True)
    """The change is rejected if it enters the ledger after this time. 0 sets no limit."""
    _digest: str = field(default="", init=False, compare=False, repr=False)
    """The digest, if it was computed when the bulletin was parsed. Large documents need it several times."""

    def __post_init__(self) -> None:
        check_members(self, "bulletin")
        within(self.expires_at, "expires_at", self.issued_at + 1)
        if not self.cluster_id and (self.replaces or self.last_moment):
            raise MalformedError(Reason.MALFORMED, "a bulletin without a cluster_id cannot replace a change")

    @property
    def payload_type(self) -> str:
        """The type under which it is signed: that of a change in the ledger if it names a cluster id."""
        return CHANGE_TYPE if self.cluster_id else BULLETIN_TYPE

    @property
    def name(self) -> str:
        """Kind and version, for messages."""
        return f"{self.kind} version {self.version}"

    def payload(self) -> bytes:
        """RFC 8785 JSON. Raises :class:`MalformedError` if the body cannot be written so, or is too large."""
        try:
            data = jcs.dumps(write_members(self))
        except (jcs.CanonicalizationError, RecursionError) as error:
            raise MalformedError(
                Reason.MALFORMED, f"the {self.kind} cannot be written as RFC 8785 JSON", actual=type(error).__name__
            ) from None
        if len(data) > MAX_BULLETIN:
            raise MalformedError(
                Reason.TOO_LARGE, f"the {self.kind} is too large", expected=f"at most {MAX_BULLETIN} bytes"
            )
        return bytes(data)

    @property
    def digest(self) -> str:
        """Lower-case hex SHA-256 of the payload. Only canonical bytes are accepted, so these are the signed ones."""
        return self._digest or hashlib.sha256(self.payload()).hexdigest()

    def check_time(self, now: int) -> None:
        """Raises :class:`RefusedError` (``NOT_YET_VALID``, ``EXPIRED``)."""
        if self.issued_at <= now < self.expires_at:
            return
        early = now < self.issued_at
        raise RefusedError(
            Reason.NOT_YET_VALID if early else Reason.EXPIRED,
            f"{self.name} is not yet valid" if early else f"{self.name} has expired",
            expected=f"a time {between(self.issued_at, self.expires_at)}",
            actual=moment(now),
            next_step="Compare the clocks." if early else "Ask the operators to sign a new version.",
        )

    @staticmethod
    def parse(payload: bytes, signers: tuple[str, ...] = ()) -> Bulletin:
        """Strict inverse of :meth:`payload`. Does not verify signatures; :func:`open_bulletin` does. Raises
        :class:`MalformedError`."""
        digest = hashlib.sha256(payload).hexdigest()
        is_known = digest in _CANONICAL
        # Each caller gets a body of its own, because it can be changed.
        if is_known:
            value = json.loads(payload)
        else:
            value = loads(payload, "bulletin", max_bytes=MAX_BULLETIN, max_depth=_MAX_DEPTH)
        bulletin = replace(read_members(Bulletin, Fields(value, "bulletin")), signers=signers)
        if not is_known and bulletin.payload() != payload:
            raise MalformedError(Reason.MALFORMED, f"the {bulletin.kind} is not canonical", expected="RFC 8785 JSON")
        if len(_CANONICAL) >= _MAX_CANONICAL:
            _CANONICAL.clear()  # in one step, because threads share it
        _CANONICAL.add(digest)
        object.__setattr__(bulletin, "_digest", digest)
        return bulletin


@dataclass(frozen=True, slots=True)
class BulletinKind[T]:
    """A kind of bulletin: its name, the reader for its body, and the rule for newer versions. The reader raises
    :class:`MalformedError`."""

    name: str
    read: Callable[[Bulletin], T]
    follows: Callable[[Any, Any], None] = lambda previous, following: None
    """Called with the values that :attr:`read` returned for the last accepted version and for the newer one. Raises
    :class:`RefusedError` if the newer one may not follow."""


def sign_bulletin(bulletin: Bulletin, operators: Iterable[Identity]) -> bytes:
    """A DSSE envelope signed by each of ``operators``. :func:`keyquorum_core.crypto.signing.merge` adds more
    signatures.

    Raises :class:`MalformedError` if readers would not accept the bulletin."""
    payload = bulletin.payload()
    _labelled(payload, bulletin.payload_type)
    return sign_many(operators, bulletin.payload_type, payload)


def _label(envelope: bytes) -> str:
    """The type under which to read a bulletin. The signatures cover it."""
    return CHANGE_TYPE if peek_type(envelope, "bulletin", MAX_BULLETIN_ENVELOPE) == CHANGE_TYPE else BULLETIN_TYPE


def _labelled(payload: bytes, label: str, signers: tuple[str, ...] = ()) -> Bulletin:
    # Anyone can get a change into the ledger, and each new custodian must parse it.
    if label == CHANGE_TYPE:
        require_few_values(payload, "the change")
    bulletin = Bulletin.parse(payload, signers)
    if bulletin.payload_type != label:
        raise MalformedError(Reason.MALFORMED, "the bulletin has the fields of another type", actual=label)
    return bulletin


def peek_bulletin(envelope: bytes) -> Bulletin:
    """The bulletin in an envelope, NOT VERIFIED: to show it, or to add a signature. Raises :class:`MalformedError`."""
    label = _label(envelope)
    return _labelled(peek_payload(envelope, label, "bulletin", MAX_BULLETIN_ENVELOPE), label)


def verify_bulletin(
    envelope: bytes, kind: str, operators: Mapping[str, PublicIdentity], threshold: int, *, cluster: str
) -> Bulletin:
    """Verifies that ``threshold`` of ``operators`` signed a bulletin of ``kind`` for ``cluster``. Ignores its dates.

    Raises :class:`MalformedError`, and :class:`RefusedError`: ``SIGNATURE…``; ``BULLETIN`` for another kind or cluster.
    """
    label = _label(envelope)
    payload, signers = open_multi(envelope, label, operators, threshold, kind, MAX_BULLETIN_ENVELOPE)
    bulletin = _labelled(payload, label, signers)
    for what, expected, actual in (("kind", kind, bulletin.kind), ("cluster", cluster, bulletin.cluster)):
        if expected != actual:
            raise RefusedError(Reason.BULLETIN, f"the bulletin is for another {what}", expected=expected, actual=actual)
    return bulletin


def open_bulletin(
    envelope: bytes,
    kind: str,
    operators: Mapping[str, PublicIdentity],
    threshold: int,
    now: int,
    *,
    cluster: str,
    minimum_version: int = 1,
) -> Bulletin:
    """Like :func:`verify_bulletin`, and also checks that the bulletin is in date at ``now`` and has at least
    ``minimum_version``.

    Also raises ``NOT_YET_VALID``, ``EXPIRED`` and ``ROLLBACK``. Callers that store the last digest also call
    :func:`check_successor`.
    """
    bulletin = verify_bulletin(envelope, kind, operators, threshold, cluster=cluster)
    check_successor(bulletin, minimum_version, "")
    bulletin.check_time(now)
    return bulletin


def check_cluster_id(bulletin: Bulletin, cluster_id: str) -> None:
    """Checks a bulletin that newly arrives under a roster with this ``cluster_id``, which can be empty. Raises
    :class:`RefusedError` (``BULLETIN``)."""
    # A discarded pilot cluster can have the same name and the same operators.
    if bulletin.cluster_id and bulletin.cluster_id != cluster_id:
        raise RefusedError(
            Reason.BULLETIN,
            f"{bulletin.name} is for another cluster with the same name, or for a later roster",
            expected=f"cluster id {cluster_id}" if cluster_id else "no cluster id",
            actual=bulletin.cluster_id,
        )
    if cluster_id and not bulletin.cluster_id:
        raise RefusedError(
            Reason.BULLETIN,
            f"{bulletin.name} has no cluster id, so it could be from another cluster with the same name",
            expected=f"cluster id {cluster_id}",
            next_step="Sign it again with this release of `keyquorum`, and give `--roster roster.json`.",
        )


def check_successor(bulletin: Bulletin, version: int, digest: str) -> None:
    """Checks that the bulletin may follow the last accepted one, which had ``version`` and ``digest`` (empty if not
    known): it must be newer, or the same. Raises :class:`RefusedError` (``ROLLBACK``)."""
    if bulletin.version < version:
        raise RefusedError(
            Reason.ROLLBACK,
            f"this {bulletin.kind} is older than the last one accepted",
            expected=f"version {version} or later",
            actual=f"version {bulletin.version}",
            next_step="Fetch the current version. If this is the current one, it was rolled back: tell the operators.",
        )
    if bulletin.version == version and digest and bulletin.digest != digest:
        raise RefusedError(
            Reason.ROLLBACK,
            f"a different {bulletin.kind} was already accepted with this version",
            expected=f"version {version} with digest {digest}",
            actual=f"digest {bulletin.digest}",
            next_step="Sign the change as a new version.",
        )
