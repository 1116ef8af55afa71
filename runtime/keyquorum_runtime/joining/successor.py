"""Moves a member to the coordinator that replaces a lost one (docs/spec/joining.md, "A new coordinator").

The member keeps its keys, its words and its chain of rosters. It does not give the new board its ticket until that
chain admits the new coordinator. Before that, only a custodian tells it something: which roster is in force.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.errors import MalformedError, RefusedError, StateError
from keyquorum_core.joining.documents import Document
from keyquorum_core.joining.link import BoardLink
from keyquorum_core.joining.register import Register
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.joining.board import BoardClient
from keyquorum_runtime.joining.dialogue import wait_for
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.joining.moving import forget_moves
from keyquorum_runtime.joining.roster_reports import RosterReport, find_conflict, rosters_among
from keyquorum_runtime.listeners.ports import parse_address

Reporter = Callable[[bytes, Roster], RosterReport]
"""Signs a report of a roster for the board with this pin."""
_UNFINISHED: Final = "moving to a successor"


def find_successor(text: str, folder: Path, ticket: bytes = b"") -> Successor | None:
    """The new coordinator of the link ``text``, if the member in ``folder`` has yet to move to it.

    Only a pool's replica gives its ``ticket``, because the link in the pool's secret has no invitation. Raises the
    errors of :meth:`BoardLink.parse` and :class:`BoardClient`."""
    link = BoardLink.parse(text)
    memory = JoiningStore(folder)
    if not memory.get("joined") or link.cluster != memory.request.cluster:
        return None
    if BoardLink.parse(memory.get("link").decode()).pin == link.pin and not memory.get(_UNFINISHED):
        return None
    board = BoardClient(link, ticket)
    requests = memory.peek(board.read()).requests.values()
    # The words of such a request cover the link. Otherwise a false board could show a copy of the true one.
    claims = [each for each in requests if each.role == "coordinator" and each.ticket == link.successors_ticket]
    return Successor(memory, board, claims) if claims else None


class Successor:
    """A coordinator that says it replaces the member's. ``claims`` are the requests that name its board, NOT VERIFIED:
    anyone with the link can add one."""

    def __init__(self, memory: JoiningStore, board: BoardClient, claims: list[JoinRequest]) -> None:
        self._memory = memory
        self._board = board
        self._shown: frozenset[bytes] = frozenset()
        self._reports: dict[str, bytes] = {}
        """A custodian's own reports, by the digest of their roster."""
        self.claims = claims

    def admitted(self, installed: bytes) -> JoinRequest | None:
        """Its request, if the roster and the list of members have it. ``installed`` is the member's roster."""
        self._shown = self._board.read(self._shown)
        register = self._memory.learn(self._shown, installed=installed)
        return next((claim for claim in self.claims if is_coordinator(claim, register)), None)

    def wait_for_admission(self, installed: bytes, report: Reporter | None = None) -> JoinRequest:
        """Returns the request, when the operators have admitted it. A custodian gives ``report``."""

        def missing() -> str:
            if self.admitted(installed):
                return ""
            register = self._memory.learn(installed=installed)
            if report is not None:
                self._tell_roster(register.chain, report)
            return find_conflict(register, self._shown) or "the operators have not admitted this coordinator"

        while (request := self.admitted(installed)) is None:
            wait_for(missing)
        return request

    def _tell_roster(self, chain: Sequence[Document], report: Reporter) -> None:
        """Gives the board the rosters that it lacks, and a report of the last one."""
        shown = {document.digest for document in rosters_among(self._shown)}
        # A false link must not learn the rosters of a cluster that it does not know.
        known = [document.version for document in chain if shown & {document.digest, document.roster.previous}]
        if not known:
            return
        last = chain[-1]
        if last.digest not in self._reports:
            self._reports[last.digest] = report(self._board.link.pin, last.roster).encode()
        # The board can have a roster as a proposal, without its last signatures.
        rosters = [document.envelope for document in chain if document.version >= max(known) - 1]
        for item in (*rosters, self._reports[last.digest]):
            if item not in self._shown:
                # A board of release 0.4 takes no report, and no board takes the rival of its own roster.
                with suppress(MalformedError, RefusedError, StateError):
                    self._board.post(item)

    def address(self, request: JoinRequest) -> str:
        """Where members call the coordinator with this request."""
        host, port = parse_address(self._board.moved_to or request.text("address"), "the coordinator's address")
        return f"{host}:{port}"

    def use_board(self) -> None:
        """From now on, the member uses the new board. Call this only for a verified request."""
        forget_moves(self._memory)
        self._memory.note(link=self._board.link.encode().encode(), **{_UNFINISHED: b"yes"})
        # The board certifies only the requests that it has.
        own = BoardClient(self._board.link, self._memory.get("ticket"))
        own.post(self._memory.request.encode())

    def finish(self) -> None:
        """Until this call, a repeated ``join`` continues the move."""
        self._memory.note(**{_UNFINISHED: b""})


def is_coordinator(request: JoinRequest, register: Register) -> bool:
    """Whether a roster of the chain has the keys of this request, and the list of members has its digest."""
    from keyquorum_runtime.joining.differences import names_keys_of

    # A later roster can have renewed its certificate, or continued its log.
    if not any(names_keys_of(each.roster, request) for each in register.chain):
        return False
    return register.members().get(str(request)) == request.digest
