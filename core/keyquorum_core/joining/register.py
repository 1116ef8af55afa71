"""Decides which documents on a board a member accepts (docs/spec/joining.md, "What a member believes").

Trust begins with the sponsor: the operator whose words the member typed. The words and the sponsor's signature select a
chain of rosters, and the newest roster says whose signatures count. Everything else is ignored. The register never goes
back, so documents may come late, twice or in any order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Final

from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import MEMBERS, REFUSAL, ROSTER, Document, read_members, read_refusal
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.joining.sponsor import Sponsor, sponsor_phrase
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.operators.roster import Roster

MAX_AHEAD: Final = 3600
"""A bulletin counts only if it begins within this many seconds. Clocks differ."""


def peek_item(data: bytes) -> JoinRequest | Document:
    """An item of a board, NOT VERIFIED. Raises :class:`KeyquorumError`."""
    return JoinRequest.parse(data) if data.startswith(b'{"cluster"') else Document.peek(data)


_remembered = lru_cache(maxsize=64)(peek_item)  # each look at a board finds mostly the same items
_SMALL = 128 << 10
_Copies = Sequence[Sequence[Document]]
"""For each document, its copies. They can have different signatures."""


class Register:
    """One member's knowledge. ``settled`` is from :meth:`settled` of its previous register, and is trusted.

    ``offered`` are requests and envelopes from any source. Without a ``sponsor``, no first roster is accepted.
    """

    def __init__(
        self, cluster: str, sponsor: Sponsor | None, settled: Iterable[bytes], offered: Iterable[bytes], now: int
    ) -> None:
        # Release 0.2 could store a roster with more signatures than any member can read.
        known = [each for each in _readable(settled) if isinstance(each, Document)]
        known.sort(key=lambda each: each.version)
        self.chain = [each for each in known if each.kind == ROSTER]
        """The rosters that are or were in force, the oldest first."""
        self.accepted = {each.slot: each for each in known if each.kind != ROSTER}
        """The newest bulletin of each slot that had enough signatures. After a change of operators it can lack some."""
        self.proposals: list[Document] = []
        """Rosters and bulletins that lack signatures, orders and refusals. An operator has signed each."""
        self.requests: dict[str, JoinRequest] = {}
        """By digest. NOT VERIFIED: use :meth:`find` or :meth:`admitted`."""
        copies = defaultdict(list, {each.digest: [each] for each in known})
        for found in _readable(offered):
            if isinstance(found, JoinRequest):
                if found.cluster == cluster:
                    self.requests[found.digest] = found
            elif found.content.cluster == cluster:
                copies[found.digest].append(found)
        newest_first = sorted(copies.values(), key=lambda each: each[0].rank, reverse=True)
        rosters = [each for each in newest_first if each[0].kind == ROSTER]
        self._shown = {each[0].digest: each[0].roster for each in rosters}  # NOT VERIFIED
        self.misses_sponsor = False
        """Whether the member had a chain before the words were typed, and it does not lead to their roster."""
        self._read_rosters(rosters, sponsor)
        self.proposals = [each for each in self.proposals if now < each.expires_at]
        self.authority = self.roster or next((each.roster for each in self.proposals), None)
        """The roster whose operators sign. Before the first one is in force, it is the sponsor's newest draft."""
        # Operators who have left could sign a version so high that no true one replaces it.
        if self.authority is not None and not self.misses_sponsor:
            self._read_others([each for each in newest_first if each[0].kind != ROSTER], self.authority, now)
        # A refusal ends with what it refuses. Otherwise short-lived proposals could use up an operator's room.
        present = {*self.requests, *(each.digest for each in (*self.chain, *self.accepted.values()))}
        present.update(each.digest for each in self.proposals if each.kind != REFUSAL)
        self.proposals = [each for each in self.proposals if each.kind != REFUSAL or each.body["refused"] in present]

    @property
    def roster(self) -> Roster | None:
        return self.chain[-1].roster if self.chain else None

    def history(self, more: Iterable[Roster] = ()) -> list[Roster]:
        """The chain's rosters, and the earlier ones that were offered or are in ``more``, the oldest first.

        Each earlier one has the digest that the next one names. A chain begins late if a roster was pinned, and has a
        gap if one was installed by hand."""
        found = {each.digest: each.roster for each in self.chain}
        shown = self._shown | {each.digest: each for each in more}
        for roster in list(found.values()):
            digest = roster.previous
            while digest in shown and digest not in found:
                found[digest] = shown[digest]
                digest = found[digest].previous
        return sorted(found.values(), key=lambda each: each.version)

    def settled(self) -> list[bytes]:
        return [each.envelope for each in (*self.chain, *self.accepted.values())]

    def last(self, slot: str) -> Document | None:
        """The version that the next one of this slot replaces."""
        return self.chain[-1] if slot == ROSTER and self.chain else self.accepted.get(slot)

    def require_room(self, document: Document) -> None:
        """As :meth:`Document.require_room`. But new operators can sign a larger one that release 0.2 has accepted."""
        last = self.last(document.slot)
        if last is None or last.digest != document.digest:
            document.require_room()

    def deciding(self, document: Document) -> list[Roster]:
        """The rosters whose thresholds a document must meet."""
        rosters = (self.roster, document.roster) if document.kind == ROSTER else (self.authority,)
        return [each for each in rosters if each is not None]

    def in_force(self, now: int) -> list[Document]:
        """The bulletins and orders that enough of today's operators have signed, and that have not expired."""
        found = (*self.accepted.values(), *(each for each in self.proposals if isinstance(each.content, CeremonyPlan)))
        return [each for each in found if self.roster and not each.missing(self.roster) and now < each.expires_at]

    def members(self) -> dict[str, str]:
        """The digest of each admitted request, by ``"ROLE NAME"``."""
        return read_members(self.accepted[MEMBERS].body) if MEMBERS in self.accepted else {}

    def admitted(self, *roles: str, members: Mapping[str, str] | None = None) -> list[JoinRequest]:
        """The admitted requests of these roles, or of all, as far as they were offered. ``members`` is a list that is
        newer than the board's."""
        found = []
        for name, digest in (self.members() if members is None else members).items():
            request = self.requests.get(digest)
            if request is None:
                continue
            # Operators read the name in the list. The request must not give its keys another name or role.
            if str(request) != name:
                continue
            if not roles or request.role in roles:
                found.append(request)
        return found

    def refusals(self, digest: str) -> dict[str, str]:
        """The reason of each operator who refused a document or request."""
        return {
            name: read_refusal(each.body)[1]
            for each in self.proposals
            if self.authority and each.kind == REFUSAL and each.body["refused"] == digest
            for name in each.signed_by(self.authority)
        }

    def find(self, words: str, role: str, name: str = "") -> JoinRequest:
        """The request with these words. Raises :class:`RefusedError`: ``DIGEST``, or ``ROLE`` for another member."""
        whose = f"{role} {name}" if name else f"the {role}"
        found = next((each for each in self.requests.values() if each.words == words), None)
        # The board could exchange a request for one with its own keys. The words then differ.
        if found is None:
            others = sum(each.role == role and name in ("", each.name) for each in self.requests.values())
            raise RefusedError(
                Reason.DIGEST,
                f"the coordinator shows no request with the fingerprint phrase of {whose}",
                actual=f"{others} with a different phrase" if others else "none at all",
                next_step="Compare the fingerprint phrase again, and check that you both used a link to the same"
                " cluster. A member "
                "that was removed needs a new request, with a new phrase. Otherwise the request was withheld"
                " or exchanged on the way: do not continue with this coordinator.",
            )
        # Someone could read out true words, and be admitted in another role or name.
        if found.role != role or name not in ("", found.name):
            raise RefusedError(
                Reason.ROLE, "this is the fingerprint phrase of another member", expected=whose, actual=str(found)
            )
        return found

    def find_sponsor(self, words: str, asked_at: int) -> Sponsor:
        """The operator and the roster with these words. ``asked_at`` is the time of this member's own request.

        Raises the errors of :meth:`find`, and ``STALE`` for words that cover no roster although the cluster has one.
        """
        for operator in (each for each in self.requests.values() if each.role == "operator"):
            for digest in self._shown:
                if sponsor_phrase(operator, digest) == words:
                    return Sponsor(operator, digest, asked_at)
        found = Sponsor(self.find(words, "operator"), "", asked_at)
        # This only explains the refusal early. A board that hides the rosters now gains nothing.
        if not self.chain and self._shown and not any(map(found.may_begin_with, self._beginnings(found))):
            raise RefusedError(
                Reason.STALE,
                "this fingerprint phrase is from before the cluster's first roster",
                next_step=f"Ask {found.request} for the current fingerprint phrase. `keyquorum sign` shows it.",
            )
        return found

    def _beginnings(self, sponsor: Sponsor) -> list[Roster]:
        pinned = sponsor.request.text("roster")
        return [each for digest, each in self._shown.items() if digest == pinned or each.version == 1]

    def _lineage(self, digest: str) -> set[str]:
        """This roster's digest and those of its predecessors, as far as they were shown."""
        found = set()
        while digest in self._shown:
            found.add(digest)
            digest = self._shown[digest].previous
        return found

    def _without_forks(self, rosters: _Copies, present: str) -> _Copies:
        """The roster with the digest ``present``, those before it, and all with higher versions."""
        if present not in self._shown:
            return []
        before, version = self._lineage(present), self._shown[present].version
        return [each for each in rosters if each[0].digest in before or each[0].version > version]

    def _read_rosters(self, rosters: _Copies, sponsor: Sponsor | None) -> None:
        if self.chain:
            # The chain can be older than the words, and operators who have left since can continue it.
            if sponsor and not sponsor.is_reached and not _descends(self.chain[-1], sponsor.roster, rosters):
                chain, _ = _followed(self.chain, self._without_forks(rosters, sponsor.roster))
                self.misses_sponsor = not _descends(chain[-1], sponsor.roster, rosters)
                if self.misses_sponsor:
                    return
                self.chain = chain
            self.chain, self.proposals = _followed(self.chain, rosters)
        elif sponsor is not None:
            identity = sponsor.request.person[1]
            # Former operators can sign another successor of a roster of their time.
            if sponsor.roster:
                rosters = self._without_forks(rosters, sponsor.roster)
            for first, *copies in rosters:
                pinned = first.digest == sponsor.request.text("roster")
                # The board could begin the chain with a later roster that it has signed itself.
                if not pinned and first.version > 1:
                    continue
                # Old words must not lead to an old roster.
                if not sponsor.may_begin_with(first.roster):
                    continue
                # Anyone can invent a first roster, unless the sponsor's words cover it.
                covered = [first.roster] if pinned or sponsor.roster else []
                first = first.verified([first.roster], copies, search=covered)
                if not first.missing(first.roster):
                    chain, proposals = _followed([first], rosters)
                    # The board could withhold signatures, so that the chain ends before the present roster.
                    if sponsor.roster and all(each.digest != sponsor.roster for each in chain):
                        continue
                    # Anyone can sign a first roster. Only the sponsor makes it this cluster's.
                    if pinned or any(identity in each.signers for each in chain):
                        self.chain, self.proposals = chain, proposals
                        return
                elif identity in first.signers and not sponsor.roster:
                    self.proposals.append(first)

    def _read_others(self, documents: _Copies, authority: Roster, now: int) -> None:
        # The documents for a proposed roster with a new cluster id are signed together with that roster.
        proposed = {each.roster.cluster_id for each in self.proposals if each.kind == ROSTER} - {""}
        for first, *copies in documents:
            last = self.accepted.get(first.slot)
            again = last is not None and last.digest == first.digest
            # The board could bring an older version back.
            if last is not None and first.version <= last.version and not again:
                continue
            # The board could ask operators to sign an order from the time of another roster.
            if isinstance(first.content, CeremonyPlan) and first.content.roster_digest != authority.digest:
                continue
            # A refusal needs no cluster id, because it names a digest.
            counts = isinstance(first.content, Bulletin) and first.kind != REFUSAL
            ours = first.cluster_id == authority.cluster_id
            # A discarded pilot cluster can have the same name and the same operators.
            if counts and not again and not ours and first.cluster_id not in proposed:
                continue
            # A later date would make a document look complete, while custodians still use the one before it.
            if counts and not again and first.issued_at > now + MAX_AHEAD:
                continue
            found = first.verified([authority], copies)
            # Operators of a roster that is only proposed can put nothing in force.
            complete = bool(self.chain) and not found.missing(authority)
            if again or (counts and ours and complete):
                self.accepted[found.slot] = found
                self.proposals = [p for p in self.proposals if (p.slot, p.version) != (found.slot, found.version)]
            elif found.signers and now < found.expires_at:
                self.proposals.append(found)


def _descends(last: Document, digest: str, rosters: _Copies) -> bool:
    """Whether ``last`` has this digest, or follows that roster with the signatures of each predecessor."""
    copies = {each[0].digest: each for each in rosters}
    while last.digest != digest:
        if last.roster.previous not in copies:
            return False
        before = copies[last.roster.previous][0]
        # A worker can skip rosters. So former operators can give it one that only names a true predecessor.
        if last.verified([before.roster], copies[last.digest]).missing(before.roster):
            return False
        last = before
    return True


def _followed(chain: list[Document], rosters: _Copies) -> tuple[list[Document], list[Document]]:
    """The chain with all its successors, and the drafts of the next one."""
    while True:
        last = chain[-1]
        drafts = []
        for first, *copies in rosters:
            # The board could leave out a roster, or bring the successor of another one.
            if first.roster.previous != last.digest:
                continue
            if first.version != last.version + 1:
                continue
            # A successor must not take the member into another cluster.
            if first.roster.first_roster != last.roster.cluster_id:
                continue
            # Anyone can invent a draft's operators, to cause work. So the present operators are checked first.
            by_present = first.verified([last.roster], copies)
            if not by_present.signers:
                continue
            agreed = [] if by_present.missing(last.roster) else [first.roster]
            drafts.append(by_present.verified([last.roster, first.roster], [first, *copies], search=agreed))
        # Without the old operators, strangers could take over. Without the new ones, nobody might hold their keys.
        following = next((each for each in drafts if not each.missing(last.roster, each.roster)), None)
        if following is None:
            return chain, drafts
        chain = [*chain, following]


def _readable(offered: Iterable[bytes]) -> Iterator[JoinRequest | Document]:
    for data in dict.fromkeys(offered):
        with suppress(KeyquorumError):
            yield (_remembered if len(data) <= _SMALL else peek_item)(data)
