"""An operator's inbox. Each decision names a digest, so the operator signs exactly what was shown."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from keyquorum.admin.documents.bulletins import kind_named
from keyquorum.admin.documents.lineage import is_too_late
from keyquorum.admin.proposals.custodians import as_operator, newest_changes, outcomes
from keyquorum.admin.proposals.effects import Consequence
from keyquorum.admin.proposals.items import MAX_SKIP, REQUEST, Item, OperatorView, State
from keyquorum.admin.proposals.joining import key_file, register_of, update_profile
from keyquorum.admin.proposals.newcomers import require_reached
from keyquorum.admin.proposals.own_proposals import note_signed, warn_of_lost_proposals
from keyquorum.admin.proposals.rival_rosters import (
    require_first_of_version,
    require_open_at_custodians,
    require_open_version,
    second_roster,
)
from keyquorum.cluster.files.keyfiles import PassphraseSource, unlock
from keyquorum.cluster.files.profiles import find_profile
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.ceremony.states import MAKING
from keyquorum_core.changes.agreement import Confirmation
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity, PublicIdentity, peek_payload, peek_type, sign
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.joining.documents import (
    CUSTODIANS_POLICY,
    MAX_STORED,
    MEMBERS,
    REFUSAL,
    ROSTER,
    Document,
    read_members,
    read_refusal,
)
from keyquorum_core.joining.fingerprint_phrase import parse_phrase
from keyquorum_core.joining.register import MAX_AHEAD, Register
from keyquorum_core.joining.sponsor import sponsor_phrase
from keyquorum_core.operators.bulletin import Bulletin, check_cluster_id, sign_bulletin
from keyquorum_core.operators.roster import Roster
from keyquorum_core.revocations import Revocations, check_dates
from keyquorum_core.times import utc
from keyquorum_runtime.joining.differences import is_showable, key_changes
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore

if TYPE_CHECKING:
    from keyquorum.admin.proposals.holdings import Holdings

_DAY: Final = 86400
_ASK_AGAIN_SECONDS: Final = 5
_COLLECT_AGAIN_SECONDS: Final = 30
_MAKE_SUCCESSOR: Final = (
    "Make a successor of the version in force with `keyquorum cluster apply`, or with `keyquorum revoke` for a new"
    " revocation."
)


class Inbox:
    """The inbox of the operator who ran ``keyquorum join`` for ``profile``.

    Its methods block while they query the coordinator's board, and raise :class:`KeyquorumError` on failure. The
    operator's key is unlocked when the first signature needs it.
    """

    def __init__(self, profile: str | os.PathLike[str] | None = None, passphrase: PassphraseSource = None) -> None:
        self.profile = profile if isinstance(profile, Path) else find_profile(profile)
        self._member = Member(self.profile.parent)
        self.request = self._member.request
        if self.request.role != "operator":
            raise StateError(Reason.ROLE, "only operators have an inbox", actual=str(self.request))
        self._passphrase = passphrase
        self._keys: LoadedKeys | None = None
        self._held: tuple[float, Holdings] | None = None
        self._lock = threading.RLock()
        self._asked: tuple[frozenset[str], float] | None = None
        self._in_ledger: dict[str, Document] | None = None
        self._answered = False
        self._awaited: frozenset[str] = frozenset()
        self._complete: dict[str, str] = {}  # the kind of each complete change that any view had, by digest

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Discard the unlocked key."""
        self._keys = None

    @property
    def words(self) -> str:
        """The fingerprint phrase that this operator reads to a new member. It covers the newest roster that the inbox
        or the profile knows."""
        chain = register_of(self._member, self.profile).chain
        return sponsor_phrase(self.request, chain[-1].digest if chain else "")

    def items(self, everything: bool = False) -> list[Item]:
        """Return the items that are waiting for this operator. With ``everything``, return all that are proposed or in
        force."""
        view = self.view()
        return [self._judged(view, each) for each in view.items() if everything or each.state == "waiting"]

    def item(self, digest: str) -> Item:
        """Return the item with this digest. Raises ``NOT_FOUND`` if there is none."""
        return self._judged(*self._find(digest))

    def consequences(self, documents: Iterable[Document], view: OperatorView | None = None) -> tuple[Consequence, ...]:
        """Return how these documents together would affect the existing keys, data, grants, services and jobs."""
        # Every client imports this module, and these two load the policy engine.
        from keyquorum.admin.proposals.consequences import consequences
        from keyquorum.admin.proposals.rules import SLOTS, Rules

        view = view or self.view()
        before = Rules({slot: each for slot in SLOTS if (each := view.base(slot))}, int(time.time()))
        after = before.after(documents)
        if ROSTER not in before.documents or not before.could_differ(after):
            return ()
        owners = view.register.admitted("owner", members=view.members())
        fingerprints = {each.name: each.person[1].fingerprint for each in owners}
        return tuple(consequences(before, after, self._holdings(), fingerprints))

    def _holdings(self) -> Holdings:
        """What exists in the cluster. The answer is kept for half a minute."""
        from keyquorum.admin.proposals.holdings import Holdings, collect

        with self._lock:
            if not self.profile.exists():
                return Holdings(unknown="you have not joined yet")
            if self._held is None or time.monotonic() > self._held[0] + _COLLECT_AGAIN_SECONDS:
                try:
                    held = as_operator(self.profile, collect)
                except KeyquorumError as error:  # operators must be able to sign while the cluster is down
                    held = Holdings(unknown=error.message)
                self._held = time.monotonic(), held
            return self._held[1]

    def _require_reached(self, before: Roster, after: Roster) -> None:
        """Raises ``NO_QUORUM`` if the next roster needs new custodians that the coordinator cannot reach."""
        require_reached(before, after, self._holdings().holds, self._member.board.obstacle_to)

    def _judged(self, view: OperatorView, item: Item) -> Item:
        if item.kind == REQUEST or not item.missing or item.state == "superseded" or not item.showable:
            return item
        document = view.documents[item.digest]
        changes = (*item.changes, *self._key_changes(document), *_unread_list(view, document), *_ineffective(document))
        return replace(item, changes=changes, consequences=self.consequences([document], view))

    def _key_changes(self, order: Document) -> list[str]:
        """What an order for a key's next epoch changes, compared with the certificate that it names."""
        plan = order.content
        if not isinstance(plan, CeremonyPlan) or plan.kind not in MAKING or not plan.certificate:
            return []
        for key in (each.record for each in self._holdings().keys if each.record):
            # Custodians refuse the order unless this is their newest certificate, so its source does not matter.
            if key.certificate_sha256 == plan.certificate:
                lines = key_changes(replace(plan, suite=key.suite, policy=key.policy, quorum=key.quorum), plan)
                return [f"  Compared with epoch {key.epoch}, it changes{':' if lines else ' no setting.'}", *lines]
        return ["! Its changes to the key are NOT shown. Compare it with `keyquorum key show`."]

    def sign(self, digest: str, words: str = "", *, may_replace: bool = True) -> Item:
        """Sign a document, and return its new state.

        To sign a request to join, pass its fingerprint phrase as ``words``. The request then becomes a list of members.
        If a list of members assigns an owner's name to different keys, pass the phrases of those keys, separated by
        commas. An operator can also add a signature to a complete bulletin, for custodians that require more. As
        ``may_replace``, pass :attr:`Item.replaces_member` of the item that the operator has read.

        Raises ``NOT_FOUND``, ``ROLLBACK`` if a newer version is known, and ``DIGEST`` if the phrase does not match.
        """
        with self._lock:
            view, item = self._find(digest)
            if item.kind == REQUEST:
                # The coordinator could hide a list of members while the operator reads the request.
                if item.replaces_member and not may_replace:
                    message = f"the {item.title} would replace a member, and this was not shown"
                    raise StateError(Reason.STATE, message, next_step="Open the request again, and decide.")
                return self._admit(view, digest, words)
            document = view.documents[digest]
            newest = view.superseded_by(document)
            if item.missing and newest:
                raise RefusedError(
                    Reason.ROLLBACK,
                    f"there is a newer proposal than this {document.title}",
                    expected=f"{newest.title}, {newest.digest}",
                    next_step="Sign the newer one. If you want the older one, refuse the newer one first.",
                )
            if not item.missing and (self.request.name in item.signed_by or not isinstance(document.content, Bulletin)):
                return item
            _check_phrase(view.new_owners(document), words)
            return self._propose(view, document)

    def refuse(self, digest: str, reason: str) -> None:
        """Tell the other operators that this operator will not sign. This is not a veto, and does not withdraw a
        signature."""
        with self._lock:
            view, item = self._find(digest)
            if item.state == "complete":
                raise StateError(Reason.STATE, "enough operators have signed it", next_step="Propose a newer version.")
            body, now = {"refused": digest, "reason": reason}, int(time.time())
            read_refusal(body)
            signed = sign_bulletin(
                Bulletin(self.request.cluster, REFUSAL, 1, now, now + 365 * _DAY, body), [self._key()]
            )
            self._decide(digest, b"refused")
            if item.kind == REQUEST:  # the register keeps neither a stranger's request nor its refusal
                self._member.memory.note(**{f"refusal {digest}": signed})
            else:  # the document can be beyond its author's quota, and so not stored yet
                self._member.memory.learn([view.documents[digest].envelope, signed])
            try:
                self._send(signed)
            except StateError:
                # The board takes no refusal of a document that it lacks. A later look restores both.
                if item.kind == REQUEST or view.documents[digest].envelope in self._member.shown:
                    raise

    def postpone(self, digest: str, seconds: int = _DAY) -> None:
        """Hide an item temporarily, without notifying the other operators."""
        self._find(digest)
        self._decide(digest, b"%d" % (time.time() + seconds))

    def add(self, envelope: bytes) -> Item:
        """Put a roster, bulletin or order into the operators' inboxes. At least one operator must have signed it."""
        with self._lock:
            document = Document.peek(envelope)
            register = self.view().register
            register.require_room(document)
            _require_no_migration(register, document)
            roster = register.roster
            if roster is not None and isinstance(document.content, Bulletin):
                check_cluster_id(document.content, roster.cluster_id)
            if roster is not None:  # a file needs no hints, but the board does
                envelope = document.verified(register.deciding(document), search=[roster]).envelope
            self._send(envelope)
            return self.item(document.digest)

    def propose(self, document: Document) -> Item:
        """Sign a document, and put it into the operators' inboxes."""
        with self._lock:
            return self._propose(self.view(), document)

    def outcomes(
        self, digests: Iterable[str], seconds: float = 0, *, absent: Iterable[str] = ()
    ) -> dict[str, Confirmation]:
        """Return, by digest, what the custodians state about the fully signed changes and rosters among these
        documents.

        The call waits up to ``seconds`` for them to be committed. The result is empty if the roster has no cluster id.
        For each slot in ``absent``, such as ``inventory``, it also contains the custodians' statement that the slot has
        no change.
        """
        digests = tuple(digests)
        if any(each not in self._complete for each in digests):
            self.view()
        changes = [each for each in digests if each in self._complete]
        if not changes or not self.profile.exists():
            return {}
        restarts = self._answered and any(self._complete[each] == ROSTER for each in changes)
        return outcomes(self.profile, changes, seconds, restarts=restarts, absent=absent)

    def latest(self, slot: str) -> Document | None:
        """Return the version on which this operator's next change builds: a proposal that they signed, or else the
        version in force.

        Raises ``STATE`` if another proposal is waiting, because the change would either drop that proposal or sign it
        unseen.
        """
        return self._latest(self.view(), slot)

    def _latest(self, view: OperatorView, slot: str) -> Document | None:
        pending = view.pending(slot)
        if pending and pending not in view.signed(slot):
            raise StateError(
                Reason.STATE, f"{pending.title} waits for you", next_step="Sign or refuse it first: `keyquorum sign`."
            )
        # The coordinator could keep this operator's proposal waiting. Its body would undo what was decided since.
        if pending and pending.replaces == view.replaced_by_next(slot, pending.cluster_id):
            return pending
        return view.base(slot)

    def view(self) -> OperatorView:
        """Exchange documents with the board, restore any that it has lost, and update the profile."""
        with self._lock:
            member = self._member
            member.look()
            known = update_profile(member, self.profile) if self.profile.exists() else member.learn()
            documents = (*known.chain, *known.proposals, *known.accepted.values())
            for item in (*(each.envelope for each in documents), *(each.encode() for each in known.admitted())):
                if item not in member.shown:
                    member.restore(item)
            self._restore_refusals(known)
            if not self.profile.exists():
                known = update_profile(member, self.profile)
            view = OperatorView(known, self.request, self._decided, self._ask_custodians(known))
            warn_of_lost_proposals(member.memory, view, self._decided)
            # The board could show a later version next time, so that a document would get no outcome.
            self._complete |= {each.digest: each.kind for each in view.complete_changes()}
            return view

    def _restore_refusals(self, known: Register) -> None:
        """A refused request can return to a board that has lost its refusal."""
        for digest in known.requests.keys() - known.members().values():
            refusal = self._member.memory.get(f"refusal {digest}")
            if refusal and self.request.name not in known.refusals(digest):
                self._member.restore(refusal)

    def _will_await(self, documents: Iterable[Document | Item]) -> None:
        """The caller waits for these documents and shows their outcomes, so views do not warn of them."""
        self._awaited |= {each.digest for each in documents}

    def _ask_custodians(self, known: Register) -> dict[str, Document] | None:
        """The ledger's newest changes. One command looks at the board many times, so an answer is kept briefly."""
        roster = known.roster
        if roster is None or not roster.cluster_id or not self.profile.exists():
            return None
        shown = frozenset(each.digest for each in known.accepted.values())
        if self._asked is None or self._asked[0] != shown or time.monotonic() > self._asked[1] + _ASK_AGAIN_SECONDS:
            found = newest_changes(self.profile, self._awaited)
            self._in_ledger = None if found is None else {slot: each.verified([roster]) for slot, each in found.items()}
            self._asked = shown, time.monotonic()
            self._answered |= found is not None
        return self._in_ledger

    def _propose(self, view: OperatorView, document: Document) -> Item:
        self._check(view, document)
        payload_type = peek_type(document.envelope, "document", MAX_STORED)
        payload = peek_payload(document.envelope, payload_type, "document", MAX_STORED)
        self._send(sign(self._key(), payload_type, payload))
        self._decide(document.digest, b"")
        note_signed(self._member.memory, document)
        return self.item(document.digest)

    def _check(self, view: OperatorView, document: Document) -> None:
        view.register.require_room(document)
        _require_no_migration(view.register, document)
        if not is_showable(document):
            raise RefusedError(
                Reason.TOO_LARGE,
                f"{document.title} is not showable, so you cannot check what you would sign",
                next_step="Refuse it, and tell the other operators who has signed it.",
            )
        if document.issued_at > time.time() + MAX_AHEAD:
            raise RefusedError(
                Reason.NOT_YET_VALID,
                f"{document.title} begins only at {utc(document.issued_at)} UTC",
                next_step="Check your clock. If it is right, refuse the document.",
            )
        if view.needs_successor(document):
            raise StateError(
                Reason.STATE,
                f"the board takes no signature for {document.title}, because it has a later one that the ledger lacks",
                next_step=_MAKE_SUCCESSOR,
            )
        if view.is_stale(document):
            raise RefusedError(
                Reason.ROLLBACK,
                f"{document.title} does not replace the version in force, so the ledger would refuse it",
                next_step=f"Refuse it. {_MAKE_SUCCESSOR}",
            )
        if document.kind == ROSTER:
            require_open_version(view.register, document.roster)
            for other in view.signed(ROSTER):
                if other.digest != document.digest and self._decided(other.digest) != "refused":
                    raise second_roster(other)
            # A restored board can lack a roster that the custodians have.
            require_open_at_custodians(self.profile, document.roster)
        elif isinstance(document.content, Bulletin):
            last = view.base(document.slot)
            # The ledger would take it, but custodians would never use it.
            if last and document.replaces == last.digest and document.version <= last.version:
                raise RefusedError(
                    Reason.ROLLBACK,
                    f"{document.title} has no higher version than the one that it replaces",
                    expected=f"version {last.version + 1}",
                    next_step=f"Refuse it. {_MAKE_SUCCESSOR}",
                )
            # It would be complete, but void. The version in force can still need the signatures of new operators.
            if is_too_late(document.content) and not (last and last.digest == document.digest):
                raise RefusedError(
                    Reason.EXPIRED,
                    f"{document.title} could enter the ledger only until {utc(document.content.last_moment)} UTC",
                    next_step="Check your clock. If it is right, refuse the document.",
                )
            if document.version > view.complete_version(document.slot) + MAX_SKIP:
                raise RefusedError(Reason.BULLETIN, f"{document.title} skips too many versions", next_step="Refuse it.")
            if document.kind == MEMBERS:
                view.require_true_digests(read_members(document.body))
                view.require_one_name_each(read_members(document.body))
            else:
                kind = kind_named(document.kind)
                value = kind.read(document.content)
                if isinstance(value, Revocations):
                    check_dates(value, int(time.time()) + MAX_AHEAD)
                if last is None or last.body != document.body:  # values that are in force can still be renewed
                    _require_stated(value)
                if last and isinstance(last.content, Bulletin) and last.digest != document.digest:
                    kind.follows(kind.read(last.content), value)

    def _admit(self, view: OperatorView, digest: str, words: str) -> Item:
        request = view.register.requests[digest]
        if parse_phrase(words, str(request)) != request.words:
            raise RefusedError(
                Reason.DIGEST,
                f"this request of {request} has a different fingerprint phrase",
                next_step="Compare the fingerprint phrase again. If it is right, someone else made this"
                " request: refuse it.",
            )
        base, now = self._latest(view, MEMBERS), int(time.time())
        # The operator sees only the request, but signs the whole list.
        if base and view.is_unseen(base):
            raise StateError(
                Reason.STATE,
                f"{base.title} is not in the ledger yet, and you have not signed it",
                next_step="Repeat this when `keyquorum sign --all` says that it is in force.",
            )
        # The ledger's first list names no predecessor. The coordinator could show an old one, with removed owners.
        if not (base and base.cluster_id) and _could_be_upgraded(view.register):
            raise StateError(
                Reason.STATE,
                "this would sign the ledger's first list of members, and you have not read that list",
                next_step="Add this member to cluster.yaml, and run `keyquorum cluster apply`. Check every member.",
            )
        body = {**(base.body if base else {}), str(request): digest}
        made = Bulletin(request.cluster, MEMBERS, view.next_version(MEMBERS), now, now + 365 * _DAY, body)
        return self._propose(view, Document.peek(sign_bulletin(view.as_change(made), ())))

    def _send(self, envelope: bytes) -> None:
        self._member.memory.learn([envelope])  # first, so that the board cannot make an operator forget a signature
        self._member.board.post(envelope)

    def _find(self, digest: str) -> tuple[OperatorView, Item]:
        view = self.view()
        for item in [view.item(view.documents[digest])] if digest in view.documents else view.items():
            if item.digest == digest:
                return view, item
        raise StateError(
            Reason.NOT_FOUND,
            "nothing in the inbox has this digest",
            actual=digest[:80],
            next_step="It may have expired, or a newer version is in force. Run `keyquorum sign --all`.",
        )

    def _decide(self, digest: str, decision: bytes) -> None:
        self._member.memory.note(**{f"decision {digest}": decision})

    def _decided(self, digest: str) -> State:
        note = self._member.memory.get(f"decision {digest}")
        return "refused" if note == b"refused" else "postponed" if int(note or 0) > time.time() else "waiting"

    def _unlocked(self) -> LoadedKeys:
        """This operator's keys. SECRET."""
        if self._keys is None:
            file = key_file(self.profile, "operator", self.request.name)
            self._keys = unlock(file, "operator", self.request.name, self._passphrase)
        return self._keys

    def _key(self) -> Identity:
        return self._unlocked().identity


def remember_roster(profile: Path, installed: bytes, envelope: bytes, signers: Iterable[PublicIdentity]) -> None:
    """Tells the inbox of ``profile``, if it has one, that ``signers`` sign a successor of the roster ``installed``.

    Call it before the envelope leaves the process. It needs no network. Raises :class:`RefusedError` (``ROSTER``) if
    one of them has signed another roster of this version.
    """
    memory = JoiningStore(profile.parent)
    if not memory.begun or memory.request.role != "operator":
        return
    document = Document.peek(envelope)
    require_open_version(memory.learn(installed=installed), document.roster)
    require_first_of_version(profile, document.roster, set(signers))
    memory.learn([envelope])
    memory.note(**{f"decision {document.digest}": b""})


def _require_no_migration(known: Register, document: Document) -> None:
    """The board would install that roster everywhere, although a key ceremony may be open."""
    if document.kind == ROSTER and known.roster is not None:
        known.roster.require_migrated()


def _could_be_upgraded(known: Register) -> bool:
    """Whether the cluster has an id, but is not known to have had it since its first roster."""
    if known.roster is None or not known.roster.cluster_id:
        return False
    first = known.history()[0]
    return first.version > 1 or not first.cluster_id


def _check_phrase(needed: dict[str, str], typed: str) -> None:
    """Otherwise one operator and the coordinator could take an owner's name, with a cosigner who compares nothing."""
    given = {parse_phrase(each, "the owner") for each in typed.split(",") if needed and each.strip()}
    for member, words in needed.items():
        if words not in given:
            raise RefusedError(
                Reason.DIGEST,
                f"this list gives the name of {member} to other keys, and you did not type their fingerprint phrase",
                next_step="Call this owner, and give their phrase with --words. If it differs, refuse the list.",
            )


def _require_stated(value: object) -> None:
    """An operator with an earlier release can propose reference values that this one refuses to write."""
    from keyquorum_core.attestation.reference import ReferenceValues

    if isinstance(value, ReferenceValues):
        value.require_stated()


def _ineffective(document: Document) -> list[str]:
    """A warning for each entry of a proposed list that can never match, as an earlier release may have written it."""
    from keyquorum_core.policy.lists import LIST_KINDS, ControlledList
    from keyquorum_core.policy.spelling import denied_by_list, ineffective

    if document.kind not in LIST_KINDS.values():
        return []
    try:
        listed = ControlledList.read(document.body, document.version)
    except KeyquorumError:  # the inbox refuses to sign such a list
        return []
    return [f"! As it is, {sentence}." for sentence in ineffective(denied_by_list("this list", listed))]


def _unread_list(view: OperatorView, document: Document) -> list[str]:
    """A warning for a sanctions or export list that the policy in force ignores."""
    from keyquorum.admin.proposals.rules import Rules
    from keyquorum_core.policy.lists import LIST_KINDS

    if document.kind not in LIST_KINDS.values() or (policy := view.base(CUSTODIANS_POLICY)) is None:
        return []
    rules = Rules({CUSTODIANS_POLICY: policy}, int(time.time()))
    return [f"! As it is, {warning}." for warning in rules.warnings_of_list(document.kind)]
