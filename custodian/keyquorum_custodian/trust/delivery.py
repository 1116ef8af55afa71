"""Installs the documents from the coordinator's board: all that the operators signed, or only those reviewed here.

This writes the same files as an operator who works by hand. The custodian verifies rosters and bulletins again when it
reads them.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Callable
from typing import Final

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.documents import MEMBERS, ROSTER, Document
from keyquorum_core.joining.register import Register
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.trust.bulletins import replace_file
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_protos.wire.joining.differences import differences
from keyquorum_protos.wire.joining.install import content_of, install_roster, replaces
from keyquorum_protos.wire.joining.member import Member
from keyquorum_protos.wire.joining.memory import Memory
from keyquorum_protos.wire.logs import logger, report

__all__ = ["Delivery", "follow_board"]

_POLL_SECONDS: Final = 3.0
_BULLETINS: Final = ("reference-values", "inventory", "revocations")
_POLICIES: Final = ("policy of the custodians", "export-list", "sanctions-list")


class Delivery:
    """The documents for one custodian. Raises ``NOT_FOUND`` if it was set up by hand."""

    def __init__(self, config: CustodianConfig) -> None:
        self.member = Member(config.directory)
        self._config = config
        self._memory = self.member.memory

    def register(self) -> Register:
        return self.member.learn(content_of(self._config.path(self._config.roster)))

    def waiting(self) -> list[tuple[Document, tuple[str, ...]]]:
        """The documents that wait for this custodian's operator, with their changes to the installed ones."""
        register = self.register()
        waiting = [each for each in self._new(register) if not self._approved(each)]
        return [(each, differences(self._installed(each), each, register)) for each in waiting]

    def approve(self, document: Document) -> None:
        self._memory.note(**{f"approved {document.slot}": document.digest.encode()}, decided=secrets.token_bytes(8))

    def choose(self, accept: str) -> None:
        """``accept`` is ``automatic`` or ``review``."""
        self._memory.note(accept=accept.encode(), decided=secrets.token_bytes(8))

    def install(self, new_roster: Callable[[], object] = lambda: None) -> None:
        """Installs the approved documents. The roster is last, so that a problem with it delays no revocation."""
        config, register = self._config, self.register()
        for document in filter(self._approved, self._new(register)):
            if document.kind == ROSTER:
                install_roster(register, *map(config.path, (config.roster, config.operators, config.rosters)))
                new_roster()
            elif document.kind == MEMBERS:
                self._install_owners(register, document)
            else:
                replace_file(config.path(config.bulletins) / f"{document.kind}.json", document.envelope)

    def _new(self, register: Register) -> list[Document]:
        config = self._config
        slots = _BULLETINS + (_POLICIES if config.policy_signers == config.operators else ())
        head = register.chain[-1] if register.chain else None
        installed = self._installed(head) if head else None
        if head is None or not (installed or self.member.request.custodian in head.roster.custodians):
            return []
        new = [
            each
            for each in register.in_force(int(time.time()))
            if (each.slot in slots and self._addressed(each) and replaces(each, config.path(config.bulletins)))
            or (each.kind == MEMBERS and each.envelope != self._memory.get(MEMBERS))
        ]
        return new if installed and installed.digest == head.digest else [*new, head]

    def _addressed(self, bulletin: Document) -> bool:
        named = bulletin.body.get("custodians")
        return bulletin.kind != "policy" or (isinstance(named, list) and self._config.id in named)

    def _approved(self, document: Document) -> bool:
        # Revocations never wait for a review, as when the coordinator relays them.
        if self._memory.get("accept") == b"automatic" or document.kind == "revocations":
            return True
        return self._memory.get(f"approved {document.slot}") == document.digest.encode()

    def _installed(self, like: Document) -> Document | None:
        config = self._config
        name = config.roster if like.kind == ROSTER else f"{config.bulletins}/{like.kind}.json"
        data = self._memory.get(MEMBERS) if like.kind == MEMBERS else content_of(config.path(name))
        return Document.peek(data) if data else None

    def _install_owners(self, register: Register, members: Document) -> None:
        """Adds and removes each owner once. So the changes of this custodian's own operator stay."""
        folder, listed = self._config.path(self._config.owners), set(register.members().values())
        added: dict[str, str] = json.loads(self._memory.get("owners") or "{}")
        for digest in added.keys() - listed:
            (folder / f"{added.pop(digest)}.json").unlink(missing_ok=True)
        for each in register.admitted("owner", "coordinator"):
            if each.digest not in added:
                try:
                    added[each.digest], _ = add_owner(folder, each.parts["public"], canary=each.role != "owner")
                except KeyquorumError as error:
                    if error.reason is Reason.STORAGE:
                        raise
                    logger().error("an admitted owner was not added", **error.as_dict())
        self._memory.note(owners=json.dumps(added).encode())
        if listed <= register.requests.keys():
            self._memory.note(members=members.envelope)


def follow_board(config: CustodianConfig, new_roster: Callable[[], object]) -> None:
    """If the custodian has joined a board, installs its documents in a thread until the process ends."""
    if Memory(config.directory).begun:
        threading.Thread(target=_follow, args=(Delivery(config), new_roster), name="board", daemon=True).start()


def _follow(delivery: Delivery, new_roster: Callable[[], object]) -> None:
    member, done, said = delivery.member, None, ""
    while True:
        try:
            try:
                member.look()
            finally:  # a reviewed document is installed even if the board is down
                state = member.shown, member.memory.get("decided")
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
        time.sleep(_POLL_SECONDS)
