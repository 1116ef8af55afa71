"""The items in an operator's inbox: documents and requests to join, with their states and changes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Final, Literal

from keyquorum_core.joining.documents import MEMBERS, REFUSAL, ROSTER, Document, read_members
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_protos.wire.joining.differences import differences

__all__ = ["Item", "Tray"]

State = Literal["waiting", "postponed", "refused", "signed", "superseded", "complete"]
REQUEST: Final = "certificate-request"


@dataclass(frozen=True, slots=True)
class Item:
    """A document whose signatures were verified here, or a request that is not verified yet."""

    digest: str
    kind: str
    title: str
    changes: tuple[str, ...]
    """Lines that begin with ``+``, ``-`` or a space: the difference from the version in force."""
    state: State
    """``signed`` means that it waits only for other operators."""
    signed_by: tuple[str, ...] = ()
    missing: int = 0
    refusals: tuple[str, ...] = ()
    needs_words: bool = False
    """Whether it is a request. To sign it, the operator must type the words that its sender reads out."""

    def as_dict(self) -> dict[str, object]:
        return asdict(self)


class Tray:
    """One operator's view of a register. ``decided`` returns that operator's own decision about a digest."""

    def __init__(self, register: Register, own: JoinRequest, decided: Callable[[str], State]) -> None:
        self.register = register
        self._identity = own.person[1]
        self._decided = decided
        found = (*register.chain[-1:], *register.accepted.values(), *register.proposals)
        # They are signed in this order. So a member that sees its admission finds the other documents in force.
        order = sorted(found, key=lambda each: (each.kind != ROSTER, each.kind == MEMBERS, each.slot, each.rank))
        self.documents = {each.digest: each for each in order if each.kind != REFUSAL}

    def items(self) -> list[Item]:
        lists = [each for each in (self.register.last(MEMBERS), self.pending(MEMBERS)) if each]
        named = {digest for each in lists for digest in read_members(each.body).values()}
        requests = [
            each
            for each in self.register.requests.values()
            if self.register.roster and each.role in ("owner", "worker") and each.digest not in named
        ]
        return [*map(self.item, self.documents.values()), *map(self._request, sorted(requests, key=str))]

    def pending(self, slot: str) -> Document | None:
        """The newest proposal for a slot that neither this operator nor all of its signers have refused."""
        found = (each for each in self.register.proposals if each.slot == slot and self._decision(each) != "refused")
        return max(found, key=lambda each: each.rank, default=None)

    def signed(self, slot: str) -> list[Document]:
        """The proposals for a slot that have this operator's signature."""
        return [each for each in self.register.proposals if each.slot == slot and self._identity in each.signers]

    def next_version(self, slot: str) -> int:
        """A bulletin's next version. It also follows the proposals, so that they cannot replace it later."""
        earlier = (self.register.last(slot), self.pending(slot), *self.signed(slot))
        return 1 + max((each.version for each in earlier if each), default=0)

    def item(self, document: Document) -> Item:
        register = self.register
        rosters, last = register.deciding(document), register.last(document.slot)
        document = document.verified(rosters) if document in register.chain else document
        missing, newest = document.missing(*rosters), self.pending(document.slot)
        may_sign = any(self._identity in each.operator_identities().values() for each in rosters)
        state = self._decision(document)
        if not missing:
            state = "complete"
        elif state != "refused" and newest and newest.digest != document.digest:
            state = "superseded"
        elif state != "refused" and (self._identity in document.signers or not may_sign):
            state = "signed"
        # A bulletin that new operators must sign again is shown completely.
        changes = differences(last if last and last.digest != document.digest else None, document, register)
        names = tuple(dict.fromkeys(name for each in rosters for name in document.signed_by(each)))
        refusals = self._refusals(document.digest)
        return Item(document.digest, document.kind, document.title, changes, state, names, missing, refusals)

    def _decision(self, document: Document) -> State:
        signers = {name for each in self.register.deciding(document) for name in document.signed_by(each)}
        withdrawn = signers and signers <= self.register.refusals(document.digest).keys()
        return "refused" if withdrawn else self._decided(document.digest)

    def _request(self, request: JoinRequest) -> Item:
        changes = [f"+ {request}: gets a certificate" + (", and may ask for keys" if request.role == "owner" else "")]
        if str(request) in self.register.members():
            changes.append(f"- the current {request}, who has other keys")
        if sum(str(each) == str(request) for each in self.register.requests.values()) > 1:
            changes.append("  Several requests have this name. Only the words tell them apart.")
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
        return tuple(f"{name}: {reason}" for name, reason in sorted(self.register.refusals(digest).items()))
