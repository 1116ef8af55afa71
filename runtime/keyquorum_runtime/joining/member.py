"""A custodian, worker, owner or operator that exchanges documents with the board."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError
from keyquorum_core.joining.documents import Document
from keyquorum_core.joining.link import BoardLink
from keyquorum_core.joining.register import Register, peek_item
from keyquorum_core.joining.request import DRILL_OWNER, JoinRequest
from keyquorum_runtime.joining.board import BoardClient
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.listeners.ports import parse_address


def open_link(text: str, folder: Path, role: str, name: str) -> BoardLink:
    """Checks a link before any key is made. A folder that has begun to join takes only new links to the same board."""
    check(PRINCIPAL, name, f"{role} name")
    link, memory = BoardLink.parse(text), JoiningStore(folder)
    if not memory.begun:
        if (role, name) == ("owner", DRILL_OWNER):
            message = f"the coordinator's drills use the owner name {name}"
            raise StateError(Reason.EXISTS, message, next_step="Choose another --name.")
        BoardClient(link).read()
        return link
    check_same(folder, f"{memory.request} of {memory.request.cluster}", f"{role} {name} of {link.cluster}")
    # A false link with the same cluster name could lead the member to an attacker's board.
    if BoardLink.parse(memory.get("link").decode()).pin != link.pin:
        raise RefusedError(
            Reason.ROOT_NOT_PINNED,
            f"the link is for another cluster than the one that {folder} has joined, although the name is the same",
            next_step="Choose another folder. If this coordinator replaces a lost one, its admin must start it with"
            f" --replace. If only its board is new, remove {memory.path} and join again.",
        )
    memory.note(link=link.encode().encode())
    return link


def check_same(folder: Path, there: str, given: str) -> None:
    """Raises :class:`StateError` (``EXISTS``) if a repeated command describes another member than the folder has."""
    if there != given:
        raise StateError(
            Reason.EXISTS,
            f"{folder} was set up for another cluster, or with other options",
            expected=there,
            actual=given,
            next_step="Repeat the first command, or choose another --dir or --profile.",
        )


def warn_of_address(there: str, given: str) -> None:
    """Says that an admitted member keeps its address. An error would stop a server that works."""
    from keyquorum_runtime.system.logs import logger  # the client imports this module, and has no structlog

    logger().warning(
        f"the address stays {there}, because the operators have signed it. {given} is NOT used; see"
        " docs/guides/setup/networks.md"
    )


def listen_for(address: str) -> str:
    """Where to listen by default, for others to reach ``address``: on all interfaces, unless it is a loopback one."""
    host, port = parse_address(address, "--address")
    if not port or host in ("0.0.0.0", "[::]", "HOST"):  # noqa: S104 - refused; HOST is the manual's placeholder
        raise MalformedError(
            Reason.MALFORMED, "others cannot reach this --address", expected="this machine's name and a port"
        )
    if host.startswith("127.") or host in ("localhost", "[::1]"):
        return address
    return f"[::]:{port}" if host.startswith("[") else f"0.0.0.0:{port}"


def make_request(
    folder: Path, link: BoardLink, role: str, name: str, parts: Mapping[str, bytes], *, is_successor: bool = False
) -> None:
    """Stores the folder's request, unless it has one. So the words are the same after every interruption.

    ``is_successor`` is for a coordinator that replaces a lost one."""
    memory, ticket = JoiningStore(folder), secrets.token_bytes(32)
    if not memory.begun:
        digest = link.successors_ticket if is_successor else hashlib.sha256(ticket).hexdigest()
        request = JoinRequest(link.cluster, role, name, digest, parts).encode()
        JoinRequest.parse(request)
        memory.note(request=request, ticket=ticket, link=link.encode().encode(), asked_at=b"%d" % time.time())


class Member:
    """The member in ``folder``. Raises ``NOT_FOUND`` before :func:`make_request`. ``seconds`` limits each call."""

    def __init__(self, folder: Path, seconds: float = 30) -> None:
        self.folder = folder
        self._seconds = seconds
        self.memory = JoiningStore(folder)
        self.request = self.memory.request
        self.board = BoardClient(BoardLink.parse(self.memory.get("link").decode()), self.memory.get("ticket"), seconds)
        self.shown: frozenset[bytes] = frozenset()
        """The items on the board at the last look, NOT VERIFIED."""

    def look(self) -> frozenset[bytes]:
        """Reads the board, and posts this member's request if it is missing. Returns :attr:`shown`."""
        link = BoardLink.parse(self.memory.get("link").decode())
        if link != self.board.link:  # `join` has got a new link, while this process was running
            self.board = BoardClient(link, self.memory.get("ticket"), self._seconds)
        self.shown = self.board.read(self.shown or self.memory.items())
        if self.request.encode() not in self.shown and not self.memory.get("joined"):
            self.board.post(self.request.encode())
        # The first configuration gets this address, and an honest board must be able to take it back.
        if self.board.moved_to and not self.memory.get("joined"):
            self.memory.note(joined_at_address=self.board.moved_to.encode())
        return self.shown

    def learn(self, installed: bytes = b"") -> Register:
        """The verified documents after this member's last look at the board. ``installed`` is the roster that it
        uses."""
        return self.memory.learn(self.shown, installed=installed)

    def sees(self, document: Document) -> bool:
        """Whether the last look has shown this document, with any signatures."""
        if document.envelope in self.shown:
            return True
        for item in self.shown:
            with suppress(KeyquorumError):
                if peek_item(item).digest == document.digest:
                    return True
        return False

    def restore(self, item: bytes) -> bool:
        """Posts an item that the board lacks. Returns False if it is outdated, or if the board has no room for it."""
        try:
            self.board.post(item)
        except KeyquorumError as error:
            if not isinstance(error, StateError) and error.reason not in (Reason.QUOTA, Reason.TOO_LARGE):
                raise
            return False
        return True
