"""Gives the rosters, bulletins and orders on a board one interface, and reads admissions and refusals.

Only a cluster with a board has these two kinds of bulletins.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from keyquorum_core.ceremony.plan import PLAN_TYPE, CeremonyPlan
from keyquorum_core.ceremony.states import PLAN_LIFETIME
from keyquorum_core.crypto.signing import MAX_SIGNERS, PublicIdentity, keep_signatures, peek_payload, peek_type
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.joining.request import DRILL_OWNER, PARTS
from keyquorum_core.operators.bulletin import BULLETIN_TYPES, Bulletin, BulletinKind, peek_bulletin
from keyquorum_core.operators.roster import Roster, peek_roster

MAX_DOCUMENT: Final = 4 << 20
"""The largest envelope that every release reads, in bytes."""
_SIGNATURES: Final = MAX_SIGNERS * (5 << 10)
MAX_PAYLOAD: Final = (MAX_DOCUMENT - _SIGNATURES) * 3 // 4
"""The largest payload of a new document. In base64 and with all signatures, it fits into :data:`MAX_DOCUMENT`."""
MAX_STORED: Final = MAX_DOCUMENT + _SIGNATURES
"""The largest envelope that is read. Release 0.2 added signatures to documents that had no room for them."""
ROSTER: Final = "roster"
CEREMONY: Final = "ceremony"
MEMBERS: Final = "members"
REFUSAL: Final = "refusal"
COORDINATORS_POLICY: Final = "policy of the coordinator"
CUSTODIANS_POLICY: Final = "policy of the custodians"


def read_members(body: Mapping[str, object]) -> dict[str, str]:
    """The digest of each admitted request, by ``"ROLE NAME"``. Raises :class:`MalformedError`."""
    fields = Fields(dict(body), MEMBERS)
    for member in fields.names():
        role, _, name = member.partition(" ")
        check(PRINCIPAL, name, "name of a member")
        if role not in PARTS:
            raise MalformedError(Reason.ROLE, "a member has an unknown role", expected=", ".join(PARTS))
    return {member: fields.hex(member, 32).hex() for member in fields.names()}


def listed_owners(body: Mapping[str, object]) -> frozenset[tuple[str, str]]:
    """The name of each owner in a list of members, with the digest of its request. The drills have an owner too."""
    found = set()
    for member, digest in read_members(body).items():
        role, _, name = member.partition(" ")
        if role in ("owner", "coordinator"):
            found.add((name if role == "owner" else DRILL_OWNER, digest))
    return frozenset(found)


ADMITTED: Final = BulletinKind(MEMBERS, lambda bulletin: listed_owners(bulletin.body))
"""The list of members, read as its owners."""


def read_refusal(body: Mapping[str, object]) -> tuple[str, str]:
    """The digest of the refused document or request, and the reason. Raises :class:`MalformedError`."""
    fields = Fields(dict(body), REFUSAL)
    found = fields.hex("refused", 32).hex(), fields.text("reason", max_length=500)
    fields.done()
    return found


@dataclass(frozen=True, slots=True)
class Document:
    """A document with its verified ``signers``. All versions of the same document have the same ``slot``."""

    kind: str
    slot: str
    digest: str
    version: int
    issued_at: int
    expires_at: int
    content: Roster | Bulletin | CeremonyPlan = field(repr=False)
    envelope: bytes = field(repr=False)
    signers: frozenset[PublicIdentity] = frozenset()

    @staticmethod
    def peek(envelope: bytes) -> Document:
        """Return the document in an envelope WITHOUT VERIFYING it, and therefore without signers. Raises
        :class:`KeyquorumError`."""
        payload_type = peek_type(envelope, "document", MAX_STORED)
        # Whatever is read here must still be readable with all signatures.
        _limit_payload(envelope, MAX_DOCUMENT * 3 // 4)
        if payload_type == PLAN_TYPE:
            plan = CeremonyPlan.parse(peek_payload(envelope, PLAN_TYPE, "order", MAX_STORED))
            slot = f"order to {plan.kind} {plan.key_id} epoch {plan.epoch} {plan.target}".strip()
            end = plan.created_at + PLAN_LIFETIME
            return Document(
                kind=CEREMONY,
                slot=slot,
                digest=plan.digest,
                version=0,
                issued_at=plan.created_at,
                expires_at=end,
                content=plan,
                envelope=envelope,
            )
        found = peek_bulletin(envelope) if payload_type in BULLETIN_TYPES else peek_roster(envelope)
        kind, slot = (found.kind, _slot(found)) if isinstance(found, Bulletin) else (ROSTER, ROSTER)
        return Document(
            kind=kind,
            slot=slot,
            digest=found.digest,
            version=found.version,
            issued_at=found.issued_at,
            expires_at=found.expires_at,
            content=found,
            envelope=envelope,
        )

    @property
    def title(self) -> str:
        """The document's readable name, such as ``inventory, version 4``."""
        return f"{self.slot}, version {self.version}" if self.version else self.slot

    @property
    def rank(self) -> tuple[int, int, str]:
        """A sort key for the documents of one slot, which puts the newest last."""
        return self.version, self.issued_at, self.digest

    @property
    def roster(self) -> Roster:
        """The content, if it is a roster. Raises :class:`MalformedError` otherwise."""
        if not isinstance(self.content, Roster):
            raise MalformedError(Reason.ROSTER, f"{self.title} is not a roster")
        return self.content

    @property
    def body(self) -> Mapping[str, object]:
        """A bulletin's body. Other documents have an empty one."""
        return self.content.body if isinstance(self.content, Bulletin) else {}

    @property
    def cluster_id(self) -> str:
        """The cluster that a change names. Other documents have none."""
        return self.content.cluster_id if isinstance(self.content, Bulletin) else ""

    @property
    def replaces(self) -> str:
        """The digest of the change that this one replaces. Other documents have none."""
        return self.content.replaces if isinstance(self.content, Bulletin) else ""

    def require_room(self) -> None:
        """Raises :class:`MalformedError` (``TOO_LARGE``) unless every release could read it with all signatures."""
        _limit_payload(self.envelope, MAX_PAYLOAD)

    def verified(
        self, rosters: Iterable[Roster], copies: Iterable[Document] = (), *, search: Iterable[Roster] | None = None
    ) -> Document:
        """Return the document with exactly the valid signatures of these rosters' operators, from itself or its
        ``copies``.

        A signature without a correct hint is found only for the rosters in ``search``, by default all of them. That
        costs one check for each operator and signature, so omit any roster that anyone could have invented.
        """
        operators = _operators(rosters)
        searched = operators if search is None else _operators(search)
        envelopes = [each.envelope for each in (self, *copies)]
        signers, envelope = keep_signatures(envelopes, operators, MAX_STORED, search=searched)
        return replace(self, signers=signers, envelope=envelope)

    def signed_by(self, roster: Roster) -> tuple[str, ...]:
        """The names of this roster's operators who have signed."""
        return tuple(each.name for each in roster.operators if each.identity in self.signers)

    def missing(self, *rosters: Roster) -> int:
        """The minimum number of further operators who must sign to meet the threshold of each roster."""
        return max(0, *(each.operator_threshold - len(self.signed_by(each)) for each in rosters))


def _operators(rosters: Iterable[Roster]) -> list[PublicIdentity]:
    return [operator.identity for roster in rosters for operator in roster.operators]


def _limit_payload(envelope: bytes, limit: int) -> None:
    if len(envelope) * 3 // 4 <= limit:  # the payload is in base64
        return
    size = len(peek_payload(envelope, peek_type(envelope, "document", MAX_STORED), "document", MAX_STORED))
    if size > limit:
        raise MalformedError(
            Reason.TOO_LARGE,
            "the document is too large for the board, because its signatures need room too",
            expected=f"a payload of at most {limit} bytes",
            actual=f"{size} bytes",
        )


def _slot(bulletin: Bulletin) -> str:
    # Such a bulletin would take the slot of a roster or an order, without their rules.
    if bulletin.kind in (ROSTER, CEREMONY):
        raise MalformedError(Reason.BULLETIN, f"a {bulletin.kind} is not a bulletin")
    if bulletin.kind == MEMBERS:
        read_members(bulletin.body)
    if bulletin.kind == REFUSAL:
        read_refusal(bulletin.body)
    if bulletin.kind == "policy":
        return COORDINATORS_POLICY if bulletin.body.get("seat") == "coordinator" else CUSTODIANS_POLICY
    return bulletin.kind
