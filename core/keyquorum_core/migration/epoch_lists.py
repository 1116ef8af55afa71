"""How the epochs from before the ledger's say enter it (docs/spec/ceremony.md, "Older epochs").

Each custodian signs a list of those that it knows. The last list of a roster imports them, once. All lists are needed:
only one honest custodian may have a key's newest epoch, and the others can have missed it or deny it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple

from keyquorum_core.changes.state import Effect, LedgerState, roster_in_force
from keyquorum_core.changes.topics import UPGRADED, Topic
from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.encoding.record_fields import CustodianId, Sha256, check_members, read_members, text, texts
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, verify_bulletin
from keyquorum_core.quorum import Quorum

KIND: Final = "old-epochs"
IMPORTED: Final = Topic("covered", KIND)
"""The mark of the change that has imported the epochs."""
HELD: Final = "/held"
"""The end of an entry whose seeds exist."""
MAX_LISTED: Final = 50_000
_ENTRY: Final = text(f"{KEY_ID.pattern}/[1-9][0-9]{{0,15}}/[0-9a-f]{{64}}({HELD})?")


class ImportedKey(NamedTuple):
    """A key's highest epoch in any list. ``certificate`` is its digest, or empty if no quorum has listed it."""

    epoch: int = 0
    certificate: str = ""

    def __str__(self) -> str:
        return f"{self.epoch}/{self.certificate}" if self.certificate else str(self.epoch)

    @staticmethod
    def parse(text: str) -> ImportedKey:
        epoch, _, certificate = text.partition("/")
        return ImportedKey(int(epoch or 0), certificate)


class ImportedEpoch(NamedTuple):
    """The digest of the ``certificate`` that a quorum lists, and whether any list has its seeds."""

    certificate: str = ""
    is_held: bool = False

    @staticmethod
    def parse(text: str) -> ImportedEpoch:
        return ImportedEpoch(text.removesuffix(HELD).rpartition("/")[2], text.endswith(HELD))


def old_key(key_id: str) -> Topic[ImportedKey]:
    return Topic("old-key", key_id, parse=ImportedKey.parse)


def old_epoch(name: str) -> Topic[ImportedEpoch]:
    """The mark for ``KEY/EPOCH``. Its text is an entry of :class:`OldEpochs`."""
    return Topic("old-epoch", name, parse=ImportedEpoch.parse)


@dataclass(frozen=True, slots=True)
class OldEpochs:
    """A custodian's list, for the ``roster`` with this digest. An entry is ``KEY/EPOCH/DIGEST`` of a certificate, with
    :data:`HELD` if the custodian has the seeds."""

    custodian: CustodianId
    roster: Sha256
    epochs: Annotated[tuple[str, ...], texts(_ENTRY, MAX_LISTED)]

    def __post_init__(self) -> None:
        check_members(self, KIND)

    @property
    def topic(self) -> Topic:
        return Topic(KIND, self.custodian)

    @staticmethod
    def read(change: Bulletin) -> OldEpochs:
        """Does not verify signatures. Raises :class:`MalformedError`."""
        return read_members(OldEpochs, Fields(dict(change.body), KIND))


def _is_due(state: LedgerState) -> bool:
    """Whether the cluster was upgraded, and its epochs are not imported yet."""
    return state.newest(UPGRADED) is not None and state.newest(IMPORTED) is None


def judge_list(content: bytes, state: LedgerState) -> Effect:
    """The rule for these lists."""
    roster, change = roster_in_force(state), peek_bulletin(content)
    found = OldEpochs.read(change)
    # The keys of replaced custodians may have been stolen.
    signer = {found.custodian: roster.custodian(found.custodian).identity}
    verify_bulletin(content, KIND, signer, 1, cluster=roster.cluster)
    # A list that was kept back could push aside the one for the present roster.
    if found.roster != roster.digest:
        raise RefusedError(Reason.ROSTER, "the list is for another roster", expected=roster.digest, actual=found.roster)
    # Custodians that join or turn corrupt later must have no say about the past.
    if not _is_due(state):
        raise RefusedError(Reason.STATE, "the ledger has no epochs to import any more")
    lists = {found.custodian: found.epochs}
    for each in roster.custodians:
        if each.id != found.custodian:
            topic = Topic(KIND, each.id)
            other = state.newest(topic)
            if other is None or topic.read(other) != roster.digest:
                return Effect(found.topic, change.digest, roster.digest)
            lists[each.id] = OldEpochs.read(peek_bulletin(other.content)).epochs
    return Effect(found.topic, change.digest, roster.digest, _imported(lists, roster.quorum_of()))


def _imported(lists: Mapping[str, Sequence[str]], quorum: Quorum) -> dict[Topic, str]:
    listing: dict[str, set[str]] = defaultdict(set)
    for custodian, entries in lists.items():
        for entry in entries:
            listing[entry.removesuffix(HELD)].add(custodian)
    # One custodian is enough against an erasure, because it may be the only honest one with the seeds.
    held = {entry.removesuffix(HELD) for entries in lists.values() for entry in entries if entry.endswith(HELD)}
    marks: dict[Topic, str] = {IMPORTED: ""}
    highest: dict[str, int] = {}
    for entry in sorted(listing):
        key_id, number, digest = entry.split("/")
        # One custodian is enough against an earlier epoch, because it may be the only honest one with a later one.
        if int(number) > highest.get(key_id, 0):
            highest[key_id] = int(number)
            marks[old_key(key_id)] = str(ImportedKey(int(number)))
        # Fewer could invent an epoch, with the keys of an earlier roster.
        if quorum.is_qualified(listing[entry]):
            marks[old_epoch(f"{key_id}/{number}")] = entry + HELD if entry in held else entry
            if int(number) == highest[key_id]:
                marks[old_key(key_id)] = str(ImportedKey(int(number), digest))
    return marks
