"""The items in an operator's inbox: documents and requests to join, with their states and changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Final, Literal

from keyquorum.admin.documents.lineage import on_its_way
from keyquorum.admin.proposals.effects import Consequence, in_lines
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, MEMBERS, REFUSAL, ROSTER, Document, read_members
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_core.joining.pools import is_pool
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_runtime.joining.differences import NOT_SHOWABLE, REVOCABLE, differences, removals, revoked_notes

State = Literal["waiting", "postponed", "refused", "signed", "superseded", "complete"]
REQUEST: Final = "certificate-request"
MAX_SKIP: Final = 1000
"""An operator signs no bulletin that is more versions than this ahead of the newest complete one."""


@dataclass(frozen=True, slots=True)
class Item:
    """A document whose signatures this machine has verified, or a request to join that is still unverified."""

    digest: str
    kind: str
    title: str
    changes: tuple[str, ...]
    """The diff against the version in force, as lines that begin with ``+``, ``-`` or a space."""
    state: State
    """The item's state. ``signed`` means that it is waiting only for other operators."""
    signed_by: tuple[str, ...] = ()
    missing: int = 0
    refusals: tuple[str, ...] = ()
    needs_words: bool = False
    """Whether this is a request to join. To sign it, the operator must type the fingerprint phrase that the sender
    reads out."""
    words_of: tuple[str, ...] = ()
    """The owners whose names this list of members assigns to different keys. The operator must type their fingerprint
    phrases."""
    consequences: tuple[Consequence, ...] = ()
    """How the item would affect existing keys, data, grants, services and jobs, if it still needs signatures."""
    revoked: bool = False
    """Whether this is a policy or roster that appears in a known revocation list."""

    @property
    def showable(self) -> bool:
        """False if the text is too large to show. An operator can then refuse the item, but cannot sign it."""
        return NOT_SHOWABLE not in self.changes

    @property
    def effects(self) -> tuple[str, ...]:
        """:attr:`consequences` as readable lines. A line that begins with ``!`` reports that something would break."""
        return tuple(in_lines(self.consequences))

    @property
    def replaces_member(self) -> bool:
        """Whether this request asks for a name that already belongs to a member with different keys."""
        return self.kind == REQUEST and any(each.startswith("-") for each in self.changes)

    def as_dict(self) -> dict[str, object]:
        """The item as JSON values."""
        return asdict(self)


class OperatorView:
    """One operator's view of a register. ``decided`` returns that operator's own decision about a digest.

    ``in_ledger`` holds the newest change of each slot, as stated by a quorum of custodians. It is None if the
    custodians were not asked or did not answer.
    """

    def __init__(
        self,
        register: Register,
        own: JoinRequest,
        decided: Callable[[str], State],
        in_ledger: Mapping[str, Document] | None = None,
    ) -> None:
        self.in_ledger = in_ledger
        self.register = register
        self._identity = own.person[1]
        self._decided = decided
        self._proposals: dict[str, list[Document]] = {}
        self._revoked: dict[str, list[str]] = {}
        self._lines: dict[str, str] = {}
        hidden = (each for each in (in_ledger or {}).values() if self.base(each.slot) is each)
        found = (*register.chain[-1:], *hidden, *register.accepted.values(), *register.proposals)
        # They are signed in this order. So a member that sees its admission finds the other documents in force.
        order = sorted(found, key=lambda each: (each.kind != ROSTER, each.kind == MEMBERS, each.slot, each.rank))
        self.documents = {each.digest: each for each in order if each.kind != REFUSAL}

    def items(self) -> list[Item]:
        """The documents and the requests to join, as this operator's inbox shows them."""
        lists = [each for each in (self.base(MEMBERS), self.pending(MEMBERS)) if each]
        named = {digest for each in lists for digest in read_members(each.body).values()}
        requests = [
            each
            for each in self.register.requests.values()
            if self.register.roster and each.role in ("owner", "worker") and each.digest not in named
        ]
        return [*map(self.item, self.documents.values()), *map(self._request, sorted(requests, key=str))]

    def complete_changes(self) -> Iterator[Document]:
        """The changes and rosters that are in the ledger, or have enough signatures to enter it."""
        # Custodians state only a payload's digest, so the coordinator could remove the signatures.
        yield from (self.in_ledger or {}).values()
        for each in self.documents.values():
            if not (each.roster if each.kind == ROSTER else each).cluster_id:
                continue
            if each in self.register.chain or not each.missing(*self.register.deciding(each)):
                yield each

    def base(self, slot: str) -> Document | None:
        """The version that this slot's next version replaces. If the board and the ledger disagree, the ledger
        prevails."""
        last = self.register.last(slot)
        if self.in_ledger is None or slot == ROSTER:
            return last
        newest = self.in_ledger.get(slot)
        if last is None or not isinstance(last.content, Bulletin):
            return newest
        if not last.cluster_id:  # it stays in force until the first change
            return newest or last
        digest = newest.digest if newest else ""
        if last.digest == digest:
            return last
        # The ledger does not take a change that has lost its threshold on the way.
        if last.missing(*self.register.deciding(last)):
            return newest
        return last if on_its_way(last.content, digest) else newest

    def needs_successor(self, document: Document) -> bool:
        """Whether this is the ledger's version and lacks signatures, but the board has moved past it and accepts no
        more."""
        base, last = self.base(document.slot), self.register.last(document.slot)
        if base is None or last is None or base.digest != document.digest:
            return False
        if last.digest == base.digest or last.version < base.version:
            return False
        return bool(base.missing(*self.register.deciding(base)))

    def members(self) -> dict[str, str]:
        """Like :meth:`Register.members`, but based on :meth:`base`, because an older list would restore removed
        members."""
        base = self.base(MEMBERS)
        return read_members(base.body) if base else {}

    def awaits_ledger(self, document: Document) -> bool:
        """Whether the custodians have stated that this change is not the ledger's newest."""
        if self.in_ledger is None or not document.cluster_id:
            return False
        newest = self.in_ledger.get(document.slot)
        return newest is None or newest.digest != document.digest

    def is_unseen(self, complete: Document) -> bool:
        """Whether the ledger lacks this change, and only other operators have signed it."""
        return self.awaits_ledger(complete) and self._identity not in complete.signers

    def _predecessor(self, change: Document) -> Document | None:
        """The version that a change names, if it is safe to show only the difference from it."""
        # Never a proposal: its author could supersede it, so that no inbox shows what it has added.
        for each in ((self.in_ledger or {}).get(change.slot), self.base(change.slot)):
            if each and each.digest == change.replaces and not self.is_unseen(each):
                return each
        return None

    def can_enter(self, complete: Document) -> bool:
        """Whether the custodians have stated that the ledger lacks this change and could still accept it."""
        if not self.awaits_ledger(complete):
            return False
        newest = (self.in_ledger or {}).get(complete.slot)
        # The coordinator could withhold its predecessors too.
        return newest is None or complete.replaces == newest.digest or complete.version > newest.version

    def replaced_by_next(self, slot: str, cluster_id: str) -> str:
        """The digest that the next change of this slot names as its predecessor."""
        base = self.base(slot)
        return base.digest if base and cluster_id and base.cluster_id == cluster_id else ""

    def as_change(self, made: Bulletin, cluster_id: str | None = None) -> Bulletin:
        """Return ``made`` with its predecessor and ``cluster_id``, which defaults to the id in the current roster."""
        if cluster_id is None:
            cluster_id = self.register.roster.cluster_id if self.register.roster else ""
        slot = Document.peek(sign_bulletin(made, ())).slot
        return replace(made, cluster_id=cluster_id, replaces=self.replaced_by_next(slot, cluster_id))

    def new_owners(self, document: Document) -> dict[str, str]:
        """The fingerprint phrase of each owner whose name a list of members assigns to different keys."""
        base = self.base(MEMBERS)
        if document.kind != MEMBERS or self.is_stale(document):  # no one can sign a stale one
            return {}
        before, after = read_members(base.body) if base else {}, read_members(document.body)
        # The list that it replaces can have owners whom this operator has never seen.
        unseen = not self._has_seen_predecessor(document, base)
        if unseen and document.replaces:
            before = {}  # that list may have replaced the keys that this operator knows
        changed = (name for name, digest in after.items() if before.get(name, "" if unseen else digest) != digest)
        return {name: words_of(after[name]) for name in changed if name.startswith("owner ")}

    def require_one_name_each(self, members: Mapping[str, str]) -> None:
        """Raise :class:`RefusedError` (``EXISTS``) if this list names an identity that already has another name, in
        this list or in the list in force. Existing names are kept, because releases 0.1 and 0.2 allowed several."""
        before, after = (
            {each.person for each in self.register.admitted("coordinator", "owner", members=listed)}
            for listed in (self.members(), members)
        )
        everyone = before | after
        for name, identity in after - before:
            # A request does not prove that its sender has the private key. Revoking the copy would stop the real owner.
            if others := sorted(other for other, same in everyone if same == identity and other != name):
                raise RefusedError(
                    Reason.EXISTS,
                    f"{name} has the public key of {others[0]}, and an identity has only one name",
                    actual=identity.fingerprint,
                    next_step="Call both. The one that has copied the key must join with a new key file. If that one "
                    "is a member already, remove it first.",
                )

    def require_true_digests(self, members: Mapping[str, str]) -> None:
        """Raise :class:`RefusedError` (``DIGEST``) if an entry has the fingerprint phrase of a known member or request,
        but a different digest. A phrase covers only half of a digest, so such an entry looks correct and admits no
        one."""
        before = self.members()
        # A request wins against the list in force, so that operators can repair a false entry.
        known = {words_of(digest): digest for digest in (*before.values(), *self.register.requests)}
        for name, digest in members.items():
            if digest == before.get(name):
                continue
            expected = known.get(words_of(digest), digest)
            if digest != expected:
                raise RefusedError(
                    Reason.DIGEST,
                    f"this list has a known fingerprint phrase with another digest, so it would shut out {name}",
                    expected=expected,
                    actual=digest,
                    next_step="Refuse it, and tell the other operators who has signed it.",
                )

    def _has_seen_predecessor(self, document: Document, base: Document | None) -> bool:
        if base is not None and base.digest in (document.replaces, document.digest):
            return True
        if document.replaces:
            return False
        if document.cluster_id:  # the ledger's first list. Only an upgraded cluster had an earlier one
            return all(each.roster.cluster_id for each in self.register.chain)
        # A custodian takes only a higher version, so a hidden list leaves a gap.
        return document.version <= 1 + (base.version if base else 0)

    def is_stale(self, change: Document) -> bool:
        """Whether the custodians have stated that the ledger would refuse this change."""
        if not change.cluster_id or self.in_ledger is None:
            return False
        base = self.base(change.slot)
        if base and base.digest == change.digest:
            return False
        return change.replaces != self.replaced_by_next(change.slot, change.cluster_id)

    def changes(self, document: Document) -> tuple[str, ...]:
        """What a signature on this document would change."""
        return (*self._differences(document), *self._revoked_notes(document))

    def _revoked_notes(self, document: Document) -> list[str]:
        """A warning if the version that a policy or roster replaces is revoked, or could be."""
        before = self._predecessor(document) or self.base(document.slot)
        if document.kind not in REVOCABLE or before is None or before.digest == document.digest:
            return []
        if notes := self._notes_on(before):
            return notes
        # The coordinator could invent an outage, and hide the list on its board.
        if self.in_ledger is None and self.register.roster and self.register.roster.cluster_id:
            return [f"  No quorum of custodians answers, so {before.title} could be revoked."]
        return []

    def is_revoked(self, document: Document) -> bool:
        """Whether this is the current policy or roster, and appears in a known revocation list."""
        present = self.base(document.slot) if document.kind in REVOCABLE else None
        return present is not None and present.digest == document.digest and bool(self._notes_on(document))

    def _notes_on(self, document: Document) -> list[str]:
        if document.digest not in self._revoked:  # a long list is read once, not for each proposal
            lists = (self.in_ledger or {}).get(REVOCATIONS.name), self.register.last(REVOCATIONS.name)
            self._revoked[document.digest] = revoked_notes(document, lists)
        return self._revoked[document.digest]

    def _newly_bound(self, before: Document, bundle: Document) -> list[str]:
        """The present or former custodians that a policy bundle names, and its predecessor does not."""
        if bundle.slot != CUSTODIANS_POLICY:
            return []
        known = {each.id for roster in self.register.history() for each in roster.custodians}
        return sorted(name for name in known if _binds(bundle, name) and not _binds(before, name))

    def _differences(self, document: Document) -> tuple[str, ...]:
        last = self.base(document.slot)
        if self.needs_successor(document):
            note = "  The board takes no more signatures for it. `keyquorum cluster apply` makes its successor."
            return (note, *self._in_full(document))
        # A bulletin that new operators must sign again is shown completely.
        if last and last.digest == document.digest:
            return self._in_full(document)
        if not document.cluster_id:
            return self._compared(last, document) if last else differences(None, document, self.register)
        # Only the named predecessor is safe to compare with: against any other one, a rollback could look like nothing.
        before = self._predecessor(document)
        notes = []
        if self.is_stale(document):
            notes.append(
                "  It does NOT replace the version in force. The ledger rejects it, unless its predecessor is"
                " entered first."
            )
        if document.replaces and before is None:
            notes.append("  You have not seen the version that it replaces. So it is shown in full.")
        elif last and not document.replaces:
            notes.append("  It names no predecessor. So it is shown in full.")
        notes += self._cancels_complete(document.slot, document.replaces, document.digest)
        notes += self._cancels_own(document)
        if before is None:
            return (*notes, *self._in_full(document))
        return (*notes, *self._compared(before, document))

    def _compared(self, before: Document, document: Document) -> tuple[str, ...]:
        # A custodian uses the newest bundle that names it. One more name could replace all of its rules.
        if others := ", ".join(self._newly_bound(before, document)):
            note = f"! It replaces ALL rules of {others}, which its predecessor omits. So it is shown in full."
            return (note, *self._in_full(document))
        return differences(before, document, self.register)

    def _cancels_complete(self, slot: str, replaces: str, digest: str = "") -> Iterator[str]:
        """A note if a change with this predecessor makes the board's newest complete version void."""
        # The coordinator could withhold a removal, until operators cancel it with an unrelated change.
        rival = self.register.last(slot)
        if rival is None or rival.digest == digest or not self.can_enter(rival):
            return
        # It could withhold several versions in a row. The newest of them then names another predecessor.
        newest = (self.in_ledger or {}).get(slot)
        if replaces in (rival.replaces, newest.digest if newest else ""):
            yield f"  It cancels {rival.title}, which enough operators have signed, but the ledger lacks."

    def _cancels_own(self, document: Document) -> Iterator[str]:
        """A note for each proposal of this operator that another operator's change makes void."""
        if not document.signers or self._identity in document.signers:
            return
        # The coordinator could hide the signatures that have completed it.
        for own in self.signed(document.slot):
            if own.replaces == document.replaces:
                yield f"  It cancels {own.title}, which you have signed."

    def _in_full(self, document: Document) -> tuple[str, ...]:
        """All values of a document, and what it lacks of the ledger's version, the base, and its predecessor."""
        lines, slot = list(differences(None, document, self.register)), document.slot
        earlier = [(self.in_ledger or {}).get(slot), self.base(slot)]
        named = self.documents.get(document.replaces)
        if named and named.slot == slot:
            # One operator could name its own huge proposal in hundreds of small ones.
            foreign = named in self.register.proposals and self._identity not in named.signers
            if foreign and len(named.envelope) > 4 * len(document.envelope):
                lines.append(f"  It lacks most of the proposal that it replaces: {named.title}.")
            else:
                earlier.append(named)
        for digest, before in {each.digest: each for each in earlier if each}.items():
            if digest != document.digest:
                lines += removals(before, document)
        return tuple(lines)

    def pending(self, slot: str) -> Document | None:
        """The newest proposal for a slot that neither this operator nor all of its signers have refused."""
        return next(iter(self.proposals(slot)), None)

    def proposals(self, slot: str) -> list[Document]:
        """The proposals for a slot that neither this operator nor all of their signers have refused, newest first."""
        if slot not in self._proposals:
            found = (each for each in self.register.proposals if each.slot == slot)
            kept = [each for each in found if self._decision(each) != "refused"]
            self._proposals[slot] = sorted(kept, key=lambda each: each.rank, reverse=True)
        return self._proposals[slot]

    def superseded_by(self, document: Document) -> Document | None:
        """A newer proposal that this operator supports, or that all supporters of ``document`` do.

        If any newer one counted, one operator could keep its own removal out of the inboxes."""
        supporters = self._supporters(document)
        for newer in self.proposals(document.slot):
            if newer.rank <= document.rank:
                break
            if self._identity in newer.signers:
                return newer
            if supporters and supporters <= self._supporters(newer):
                return newer
        return None

    def _supporters(self, document: Document) -> set[str]:
        """The present operators who have signed a document, and have not refused it."""
        roster = self.register.authority
        if roster is None:
            return set()
        return set(document.signed_by(roster)) - self.register.refusals(document.digest).keys()

    def signed(self, slot: str) -> list[Document]:
        """The proposals for a slot that have this operator's signature."""
        return [each for each in self.register.proposals if each.slot == slot and self._identity in each.signers]

    def complete_version(self, slot: str) -> int:
        """The highest version that enough operators have signed. The board accepts no lower version, even if this one
        was rejected."""
        return max(each.version if each else 0 for each in (self.register.last(slot), self.base(slot)))

    def next_version(self, slot: str) -> int:
        """A bulletin's next version. It also follows the proposals, so that they cannot replace it later."""
        base = self.complete_version(slot)
        # One operator could propose a version whose successor no one may sign.
        proposed = [each.version for each in self.proposals(slot) if each.version < base + MAX_SKIP // 2]
        signed = [min(each.version, base + MAX_SKIP - 1) for each in self.signed(slot)]
        return 1 + max([base, *proposed, *signed])

    def item(self, document: Document) -> Item:
        """A document as this operator's inbox shows it."""
        register = self.register
        rosters = register.deciding(document)
        document = document.verified(rosters) if document in register.chain else document
        missing = document.missing(*rosters)
        may_sign = any(self._identity in each.operator_identities().values() for each in rosters)
        state = self._decision(document)
        if not missing:
            state = "complete"
        elif state != "refused" and self.superseded_by(document):
            state = "superseded"
        elif state != "refused" and (self._identity in document.signers or not may_sign):
            state = "signed"
        # Many small proposals could each remove all lines of a large document. They share these lines.
        changes = tuple(self._lines.setdefault(each, each) for each in self.changes(document))
        names = tuple(dict.fromkeys(name for each in rosters for name in document.signed_by(each)))
        refusals = self._refusals(document.digest)
        owners = tuple(self.new_owners(document))
        facts = document.digest, document.kind, document.title, changes, state, names, missing, refusals
        return Item(*facts, words_of=owners, revoked=self.is_revoked(document))

    def _decision(self, document: Document) -> State:
        signers = {name for each in self.register.deciding(document) for name in document.signed_by(each)}
        withdrawn = signers and signers <= self.register.refusals(document.digest).keys()
        return "refused" if withdrawn else self._decided(document.digest)

    def _request(self, request: JoinRequest) -> Item:
        changes = [f"+ {request}: gets a certificate" + (", and may ask for keys" if request.role == "owner" else "")]
        if is_pool(request):
            changes = [f"+ {request}: a pool. Its workers get certificates when cluster.yaml gives it `replicas`"]
        # A signature builds on this operator's own proposal, which others may have completed unseen.
        lists = [self.members(), *(each.body for each in self.signed(MEMBERS))]
        if any(each.get(str(request), request.digest) != request.digest for each in lists):
            changes.append(f"- the current {request}, who has other keys")
        cluster_id = self.register.chain[-1].roster.cluster_id
        changes += self._cancels_complete(MEMBERS, self.replaced_by_next(MEMBERS, cluster_id))
        if sum(str(each) == str(request) for each in self.register.requests.values()) > 1:
            changes.append("  Several requests have this name. Only the fingerprint phrase tells them apart.")
        return Item(
            request.digest,
            REQUEST,
            f"request of {request}",
            tuple(changes),
            self._decided(request.digest),
            missing=self.register.chain[-1].roster.operator_threshold,
            refusals=self._refusals(request.digest),
            needs_words=True,
        )

    def _refusals(self, digest: str) -> tuple[str, ...]:
        found = sorted(self.register.refusals(digest).items())
        # With lines of its own, one operator could show the digest of a hidden proposal with harmless changes.
        return tuple(f"{name}: {' '.join(reason.split())}" for name, reason in found)


def _binds(bundle: Document, custodian: str) -> bool:
    named = bundle.body.get("custodians")
    return isinstance(named, list) and custodian in named
