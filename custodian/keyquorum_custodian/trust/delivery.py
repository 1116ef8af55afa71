"""Installs the documents from the coordinator's board: all that the operators signed, or only those reviewed here.

This writes the same files as an operator who works by hand. The custodian verifies rosters and bulletins again when it
reads them. Changes are the exception: the custodian takes them from the ledger (``ledger_documents``).
"""

from __future__ import annotations

import base64
import json
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, MEMBERS, ROSTER, Document, listed_owners, read_members
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.trust.awaited_owners import ADDED
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_custodian.trust.holders import RequestIdentities
from keyquorum_custodian.trust.owners import OwnerFolder, add_owner
from keyquorum_custodian.trust.review import BOARD, DocumentReview
from keyquorum_runtime.disk.file_stamps import Stamp, stamp_of
from keyquorum_runtime.joining.install import content_of, install_roster, replaces
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.system.logs import logger, report

_POLL_SECONDS: Final = 3.0
_STEP_SECONDS: Final = 0.1
_BULLETINS: Final = ("reference-values", "inventory", "revocations", "issuers", MEMBERS)
_WITH_OWNER: Final = ("owner", "coordinator")
_POLICIES: Final = (CUSTODIANS_POLICY, "export-list", "sanctions-list")


class DocumentDelivery:
    """The documents for one custodian. Raises ``NOT_FOUND`` if it was set up by hand."""

    def __init__(self, config: CustodianConfig) -> None:
        self.member = Member(config.directory)
        self._config = config
        self._memory = self.member.memory
        self._review = DocumentReview(config)

    def register(self) -> Register:
        return self.member.learn(content_of(self._config.path(self._config.roster)))

    def waiting(self) -> list[tuple[Document, tuple[str, ...]]]:
        """The documents that wait for this custodian's admin, with their changes to the installed ones."""
        register = self.register()
        # The ledger's change of a kind takes the place of the board's: only that one can come into force.
        newest = {each.kind: each for each in (*self._new(register), *self._review.from_ledger())}
        waiting = [each for each in newest.values() if not self._review.approved(each.kind, each.digest)]
        return [
            (each, self._review.changes(self._review.replaced(each.kind) or self._noted(each.kind), each, register))
            for each in waiting
        ]

    def approve(self, document: Document) -> None:
        self._review.approve(document)

    def choose(self, accept: str) -> None:
        """``accept`` is ``automatic`` or ``review``."""
        self._review.choose(accept)

    def install(self, new_roster: Callable[[], object] = lambda: None) -> None:
        """Installs the approved documents. The roster is last, so that a problem with it delays no revocation."""
        config, register = self._config, self.register()
        self._upgrade_members()
        self._drop_restored_owners()
        self._recall_added_owners()
        new = self._new(register)
        for document in new:
            if document.kind != ROSTER:
                self._install_bulletin(document)
        self._install_owners(register)
        if any(each.kind == ROSTER and self._review.approved(ROSTER, each.digest) for each in new):
            # The custodian could not start. Its admin may have lowered the threshold since this thread began.
            load_config(config.directory).require_operators(register.chain[-1].roster)
            install_roster(register, *map(config.path, (config.roster, config.operators, config.rosters)))
            new_roster()

    def state(self) -> object:
        """A value that changes whenever :meth:`install` or :meth:`waiting` may have something new."""
        from_ledger = [each.digest for each in self._review.from_ledger()]
        owners = _stamp(self._config.path(self._config.owners))  # the admin may have removed a file that was in the way
        return (
            self.member.shown,
            self._memory.get("decided"),
            content_of(self._review.file(MEMBERS)),
            from_ledger,
            owners,
        )

    def members_stamp(self) -> Stamp | None:
        """Changes when the custodian accepts a list of members."""
        return _stamp(self._review.file(MEMBERS))

    def upgrade_owners(self) -> None:
        """Puts the owners' files of release 0.2 under the list of members. This needs no answer from the board."""
        if json.loads(self._memory.get("owners") or "{}"):
            self._upgrade_members()
            self._install_owners(self.register())

    def _upgrade_members(self) -> None:
        if not self._review.file(MEMBERS).exists() and (noted := self._memory.get(MEMBERS)):
            replace_file(self._review.file(MEMBERS), noted)

    def _new(self, register: Register) -> list[Document]:
        config = self._config
        slots = _BULLETINS + (_POLICIES if config.policy_signers == config.operators else ())
        head, installed = register.chain[-1] if register.chain else None, self._installed(ROSTER)
        if head is None or not (installed or self.member.request.custodian.is_among(head.roster.custodians)):
            return []
        new = [
            each
            for each in register.in_force(int(time.time()))
            if each.slot in slots and self._addressed(each) and replaces(each, config.path(config.bulletins))
            # Without the id, it could be an older one, or a pilot cluster's.
            if each.cluster_id == head.roster.cluster_id or self._has(each)
            # The custodian would refuse the file, and the review would compare the next version with it.
            if each.slot in _POLICIES or len(each.signed_by(head.roster)) >= config.bulletin_threshold
        ]
        return new if installed and installed.digest == head.digest else [*new, head]

    def _has(self, bulletin: Document) -> bool:
        installed = self._installed(bulletin.kind)
        return installed is not None and installed.digest == bulletin.digest

    def _addressed(self, bulletin: Document) -> bool:
        named = bulletin.body.get("custodians")
        return bulletin.kind != "policy" or (isinstance(named, list) and self._config.id in named)

    def _installed(self, kind: str) -> Document | None:
        return self._review.installed(kind) or self._noted(kind)

    def _noted(self, kind: str) -> Document | None:
        # Release 0.2 kept the list of members in a note.
        noted = self._memory.get(MEMBERS) if kind == MEMBERS else b""
        return Document.peek(noted) if noted else None

    def _install_bulletin(self, document: Document) -> None:
        installed = self._installed(document.kind)
        # Only the ledger says whether a change is in force. The board's copy can only add signatures.
        if document.cluster_id and not (installed and installed.digest == document.digest):
            replace_file(self._review.file(document.kind, BOARD), document.envelope)
        elif self._review.approved(document.kind, document.digest):
            replace_file(self._review.file(document.kind), document.envelope)

    def _drop_restored_owners(self) -> None:
        """A backup of release 0.2 does not say which owners' files were from the board. All would count as added by
        hand, also if the operators have removed the owner."""
        identities = RequestIdentities(self._config.directory)
        for name in identities.restored():
            (self._config.path(self._config.owners) / f"{name}.json").unlink(missing_ok=True)
            identities.forget_restored(name)
            logger().warning("an owner from the backup counts only if the list of members has it", owner=name)

    def _recall_added_owners(self) -> None:
        """After a restore or for a new board, ``joining.db`` is new. The board would add the owners again that this
        custodian's admin has removed."""
        config, members = self._config, self._installed(MEMBERS)
        if members is None or self._memory.get(ADDED):
            return
        folder, copied = config.path(config.owners), RequestIdentities(config.directory).copied()
        # A custodian that was set up by hand gets all listed owners from its first board.
        if copied is None and config.path(config.roster).exists():
            return
        if copied is None and not any(config.path(config.rosters).glob("*.json")):  # it is new
            return
        gone = sorted(each for each in listed_owners(members.body) if not (folder / f"{each[0]}.json").exists())
        # The coordinator could withhold a request until the backup is made.
        gone = [each for each in gone if copied is None or each[1] in copied]
        added = {*OwnerFolder(folder).requests().values(), *(digest for _, digest in gone)}
        self._memory.note(**{ADDED: json.dumps(sorted(added)).encode()})
        for name, _ in gone:
            logger().warning("a listed owner's file is gone, so only `owner add` adds it", owner=name)

    def _install_owners(self, register: Register) -> None:
        """Copies the keys of the installed list's owners. Each is added once, so this custodian's admin can remove
        it. The files give no rights: the custodian looks each owner up in the list that it has accepted."""
        members = self._installed(MEMBERS)
        if members is None:
            RequestIdentities(self._config.directory).note_copied(set())
            return
        folder, owners = self._config.path(self._config.owners), listed_owners(members.body)
        entries, listed = read_members(members.body), {digest for _, digest in owners}
        # By the digest of the request: the files of release 0.2, which do not name it.
        unnamed: dict[str, str] = json.loads(self._memory.get("owners") or "{}")
        added = listed.intersection(json.loads(self._memory.get(ADDED) or "[]"))
        for digest, name in (*unnamed.items(), *((d, name) for name, d in OwnerFolder(folder).requests().items())):
            if (name, digest) not in owners:
                (folder / f"{name}.json").unlink(missing_ok=True)
            elif not (folder / f"{name}.json").exists():
                added.add(digest)
        self._note_identities(register, listed - added)
        for digest in listed - added:
            request = register.requests.get(digest)
            # Operators read the name in the list. The request must not give its keys another name or role.
            if request is not None and request.role in _WITH_OWNER and entries.get(str(request)) == digest:
                try:
                    add_owner(folder, _public_file(request), canary=request.role != "owner", request=digest)
                    added.add(digest)
                except KeyquorumError as error:
                    if error.reason is Reason.STORAGE:
                        raise
                    logger().error("an admitted owner was not added", **error.as_dict())
        RequestIdentities(self._config.directory).note_copied(added)
        left = {digest: name for digest, name in unnamed.items() if digest in listed - added}
        self._memory.note(owners=json.dumps(left).encode(), **{ADDED: json.dumps(sorted(added)).encode()})

    def _note_identities(self, register: Register, new: set[str]) -> None:
        """An owner keeps its keys when it joins, also if it has joined before or was added by hand."""
        requests = [each for each in register.requests.values() if each.role in _WITH_OWNER] if new else []
        people = {each.person for each in requests if each.digest in new}
        identities = RequestIdentities(self._config.directory)
        for request in (each for each in requests if each.person in people):
            identities.note(request)


def _stamp(path: Path) -> Stamp | None:
    try:
        return stamp_of(path)
    except OSError:
        return None


def _public_file(request: JoinRequest) -> bytes:
    """Only what the request's parser has checked. Another member in it must not keep a list from coming into force."""
    name, identity = request.person
    encoded = base64.b64encode(identity.to_bytes()).decode()
    return json.dumps({"name": name, "role": "owner", "identity": encoded}).encode()


def follow_board(
    config: CustodianConfig, new_roster: Callable[[], object], crashed: Callable[[Exception], None]
) -> None:
    """If the custodian has joined a board, installs its documents in a thread until the process ends."""
    if JoiningStore(config.directory).begun:
        arguments = DocumentDelivery(config), new_roster, crashed
        threading.Thread(target=_follow, args=arguments, name="board", daemon=True).start()


def _follow(delivery: DocumentDelivery, new_roster: Callable[[], object], crashed: Callable[[Exception], None]) -> None:
    member, done, said = delivery.member, None, ""
    while True:
        members = delivery.members_stamp()
        try:
            try:
                if done is None:  # the coordinator could delay its answer
                    with suppress(KeyquorumError):  # `install` reports it
                        delivery.upgrade_owners()
                member.look()
            finally:  # a reviewed document is installed even if the board is down
                state = delivery.state()
                if state != done:
                    delivery.install(new_roster)
                    for document, _ in delivery.waiting():
                        logger().warning("a document waits for `keyquorum-custodian review`", document=document.title)
                    done = state
            said = ""
        except KeyquorumError as error:
            if error.message != said:
                logger().warning("documents from the board are not installed", **error.as_dict())
            said = error.message
        except Exception as error:
            report("following the board", secrets.token_hex(8), error)
            crashed(error)
        # The operators' command waits until a new list's owners are installed.
        end = time.monotonic() + _POLL_SECONDS
        while time.monotonic() < end and delivery.members_stamp() == members:
            time.sleep(_STEP_SECONDS)
