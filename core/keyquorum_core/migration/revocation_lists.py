"""How the revocations of release 0.2 enter the ledger, so that its grants and services work at every custodian.

In that release, each custodian keeps its own list of revocations. It signs the list as a change, with the time at which
the list began. A revocation was complete only when all custodians had it. So the lists of a quorum contain every
complete revocation since the latest of their beginnings.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from keyquorum_core.changes.state import Effect, LedgerState, require_predecessor, roster_in_force
from keyquorum_core.changes.topics import Topic, number
from keyquorum_core.crypto.signing import PublicIdentity, open_envelope
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    TRUE,
    CustodianId,
    Time,
    check_members,
    optional,
    read_members,
    text,
    texts,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import RefusedError
from keyquorum_core.operators.bulletin import (
    CHANGE_TYPE,
    MAX_BULLETIN_ENVELOPE,
    Bulletin,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.operators.roster import Roster
from keyquorum_core.quorum import Quorum

KIND: Final = "old-revocations"
COVERED: Final = Topic("covered", "old-revocations", parse=number)
"""The mark that means the time from which on the ledger has all complete revocations."""
OPERATORS_COVERED: Final = Topic("covered", "revocations")
"""The mark that says that the ledger has all revocations that the operators signed before it decided."""
MAX_REVOKED: Final = 50_000
"""A longer list is entered in parts."""


def revoked(owner: str, grant_id: str, *, listed: bool = False) -> Topic:
    """The mark that a revocation of release 0.2 ends this grant or service. It names the owner, not its identity.

    No entry has its owner's signature. So it takes a quorum's lists to end what has the member ``listed``."""
    return Topic("revoked-at-quorum" if listed else "revoked", f"{owner}/{grant_id}")


def revoked_at(owner: str, grant_id: str, custodian: str) -> Topic:
    """The mark for an entry in a list of the custodian with this fingerprint."""
    return Topic("revoked-at", f"{owner}/{grant_id}/{custodian}")


@dataclass(frozen=True, slots=True)
class RevocationList:
    """The entries of a custodian's list that the ledger lacks, each as ``OWNER/ID``. ``since`` is the time at which the
    list began, or 0 if more entries follow. With ``operators_covered``, the custodian says that it knows the
    operators' revocations of release 0.2, and that there are none or a decided change continues them."""

    custodian: CustodianId
    since: Time
    revoked: Annotated[tuple[str, ...], texts(text(f"{PRINCIPAL.pattern}/[0-9a-f]{{32}}"), MAX_REVOKED)]
    operators_covered: Annotated[bool, optional(TRUE, False)] = False

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return Topic(KIND, self.custodian)

    @staticmethod
    def read(change: Bulletin) -> RevocationList:
        """Does not verify signatures. Raises :class:`MalformedError`."""
        return read_members(RevocationList, Fields(dict(change.body), KIND))


def judge_list(content: bytes, state: LedgerState) -> Effect:
    """The rule for these lists."""
    roster, change = roster_in_force(state), peek_bulletin(content)
    found = RevocationList.read(change)
    # Only a present custodian's list counts: the keys of replaced ones may have been stolen.
    signer = {found.custodian: roster.custodian(found.custodian).identity}
    verify_bulletin(content, KIND, signer, 1, cluster=roster.cluster)
    # The list leaves out what its earlier parts had. In another history, they may be missing.
    require_predecessor(change, state.newest(found.topic))
    marks = dict.fromkeys(_derived_entries(found, roster, state), "")
    lists = {found.custodian: found}
    for each in roster.custodians:
        if each.id not in lists and (other := list_of(state, each.id, each.identity)) is not None:
            lists[each.id] = other
    # One custodian could hide the operators' list from a new one.
    if roster.quorum_of().is_qualified([name for name, each in lists.items() if each.operators_covered]):
        marks[OPERATORS_COVERED] = ""
    began = {name: each.since for name, each in lists.items()}
    covered, before = _covered(began, roster.quorum_of()), state.newest(COVERED)
    if covered and (before is None or covered < COVERED.read(before)):
        marks[COVERED] = str(covered)
    return Effect(found.topic, change.digest, str(found.since), marks)


def _derived_entries(found: RevocationList, roster: Roster, state: LedgerState) -> Iterator[Topic]:
    others, quorum = {each.id: each.identity.fingerprint for each in roster.custodians}, roster.quorum_of()
    signer = others.pop(found.custodian)
    for owner, own_id in (each.split("/") for each in found.revoked):
        names = [found.custodian]
        if state.newest(revoked(owner, own_id)) is not None:
            names += [name for name, each in others.items() if state.newest(revoked_at(owner, own_id, each))]
        yield from (revoked(owner, own_id), revoked_at(owner, own_id, signer))
        # One custodian could end every grant and service.
        if quorum.is_qualified(names):
            yield revoked(owner, own_id, listed=True)


def list_of(state: LedgerState, custodian: str, identity: PublicIdentity) -> RevocationList | None:
    """The custodian's newest list in the ledger, if this identity signed it."""
    listed = state.newest(Topic(KIND, custodian))
    if listed is None:
        return None
    content = listed.content
    try:
        # A replaced custodian's lie must not count for its successor with the same id.
        open_envelope(content, CHANGE_TYPE, identity, KIND, MAX_BULLETIN_ENVELOPE)
    except RefusedError:
        return None
    return RevocationList.read(peek_bulletin(content))


def _covered(began: Mapping[str, int], quorum: Quorum) -> int:
    """The earliest time at which the complete lists of a quorum had begun. 0 if there is none."""
    complete = sorted((name for name in began if began[name]), key=began.__getitem__)
    for count in range(1, len(complete) + 1):
        if quorum.is_qualified(complete[:count]):
            return began[complete[count - 1]]
    return 0
