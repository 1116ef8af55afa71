"""Runs a coordinator that has a board: waits for a roster, uses each signed document, and restarts for each roster."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Final

from sqlalchemy.orm import Session

from keyquorum_coordinator.board.service import listening
from keyquorum_coordinator.board.store import Board
from keyquorum_coordinator.config import load_config, load_trust
from keyquorum_coordinator.jobs.policy import install_document
from keyquorum_coordinator.server import CoordinatorServer, serve
from keyquorum_coordinator.server.readiness_path import answering_without_roster
from keyquorum_coordinator.storage.database import RosterRow
from keyquorum_coordinator.storage.rosters import keep_roster
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.joining.documents import CEREMONY, COORDINATORS_POLICY, MEMBERS, Document
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.operators.roster import peek_roster
from keyquorum_runtime.joining.differences import names_keys_of
from keyquorum_runtime.joining.install import content_of, install_roster, replaces
from keyquorum_runtime.joining.memory import JoiningStore
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.system.supervisor import notify_ready

_STEP_SECONDS: Final = 0.5
_LOOK_SECONDS: Final = 10
_POLICIES: Final = (COORDINATORS_POLICY, "export-list", "sanctions-list")
_log = logger()


async def host(directory: Path, invite: Callable[[], None]) -> None:
    """Serves until SIGTERM or SIGINT, with the board if the folder has one. Calls ``invite`` when that listens."""
    if not JoiningStore(directory).begun:
        while await serve(directory):
            _log.info("restarting with the new configuration")
        return
    board = Board(load_config(directory))
    delivery = _Delivery(board)
    async with listening(board):
        _log.info("board.serving", address=board.listen)
        invite()
        while await delivery.wait_for_roster():
            if not await serve(directory, delivery.until_next_roster, prepare=delivery.keep_earlier_rosters):
                return
            _log.info("restarting with the new roster or configuration")
            board.config = load_config(directory)
            delivery = _Delivery(board)


async def _require_committed(document: Document, server: CoordinatorServer) -> None:
    if not await server.changes.settle(document.envelope):
        raise RefusedError(
            Reason.ROLLBACK,
            f"{document.title} was rejected by the ledger, so the installed version stays in force",
            next_step="The operators make it again from the version in force.",
        )


class _Delivery:
    def __init__(self, board: Board) -> None:
        self._board = board
        self._config = board.config
        self._looked = time.monotonic()
        self._served = 0
        self._compared: int | None = None
        """The version of the ledger's index at the last comparison with the board."""
        self._shown: set[str] = set()
        self._problems: dict[str, str] = {}

    async def wait_for_roster(self) -> bool:
        """Returns False if the process must end. The board serves meanwhile, so an expired roster can be replaced."""
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: None)  # serving reads the files anyway
        if self._has_valid_roster():
            return True
        async with answering_without_roster(self._config.metrics_listen):
            while not stop.is_set():
                notify_ready("waiting for a valid roster; only the board is open")
                await self._step()
                if not stop.is_set() and self._has_valid_roster():
                    break
        return not stop.is_set()

    def _has_valid_roster(self) -> bool:
        self._install_roster()
        if self._board.register.roster is not None and not self._awaits_admission():
            with self._reported("start"):
                self._served = load_trust(self._config, int(time.time())).roster.version
                return True
        return False

    def _awaits_admission(self) -> bool:
        """Whether this is a successor that has only the rosters of the lost coordinator."""
        own = self._board.memory.request
        rosters = self._board.register.history()
        return self._board.is_successor and not any(names_keys_of(roster, own) for roster in rosters)

    async def until_next_roster(self, server: CoordinatorServer) -> None:
        done: set[bytes] = set()
        self._board.use_clock(server.clock)
        while not await asyncio.to_thread(self._install_roster):
            newest = self._board.register.roster
            if newest is not None and newest.version > self._served and self._on_disk() == newest.version:
                return  # another coordinator with the same folder has installed the next roster
            with self._reported("the ledger's documents"):
                if await self._learn_missed(server):
                    continue
            # A change would wait until the ledger opens, which can need the next roster's restored custodians.
            if server.confirmation.problem is not None:
                await self._step()
                continue
            register = self._board.register
            # The ledger takes a change only after its predecessor, and after the roster whose operators signed it.
            in_step = register.roster is not None and register.roster.version == self._served
            head = register.chain[-1]
            if in_step and head.envelope not in done:
                with self._reported("roster in the ledger"):
                    # roster.json lacks the signatures of operators who have left.
                    if head.envelope != head.verified([head.roster]).envelope:
                        await server.changes.enter(head.envelope)
                    await server.changes.rosters_entered.wait()
                    if await server.changes.has_roster():
                        done.add(head.envelope)
                in_step = head.envelope in done
            while in_step and self._board.replaced:
                with self._reported((document := self._board.replaced.popleft()).title):
                    await server.changes.enter(document.envelope)
            for document in register.in_force(int(server.clock())):
                if document.envelope not in done and (in_step or not document.cluster_id):
                    with self._reported(document.title):
                        await self._deliver(document, server)
                        done.add(document.envelope)
            with self._reported("revocations"):  # operators can also send them without the board
                if (held := await server.revocations.document()) and held not in done:
                    await asyncio.to_thread(self._board.learn, held)
                    done.add(held)
            while self._board.register is register:
                await self._step()
                with self._reported("the ledger's documents"):
                    await self._learn_missed(server)

    async def _learn_missed(self, server: CoordinatorServer) -> bool:
        """Gives a restored board the later rosters and members that the store or the ledger has brought back. Returns
        whether there were any."""
        is_open = server.confirmation.problem is None
        if is_open and self._compared == server.authority.version:
            return False
        version = server.authority.version
        missed = await server.changes.later_rosters(self._served)
        # Of two rosters of one version, only the operators can say which one counts.
        if len({peek_roster(envelope).version for envelope in missed.values()}) < len(missed):
            missed = {}
        members = await server.authority.newest(Topic(MEMBERS)) if is_open else None
        if members is not None and (row := await server.changes.contents.stored(members.digest)) is not None:
            missed[members.digest] = row.content
        register = self._board.register
        self._shown |= {each.digest for each in (*register.chain, *register.accepted.values())}
        if new := [envelope for digest, envelope in missed.items() if digest not in self._shown]:
            await asyncio.to_thread(self._board.learn, *new)
        self._shown.update(missed)
        self._compared = version if is_open else None
        return bool(new)

    async def keep_earlier_rosters(self, server: CoordinatorServer) -> None:
        """The database can lack some. It needs them to verify the keys of their time, also those in its store."""

        def keep(session: Session) -> None:
            for each in self._board.register.chain:
                if each.version < self._served and session.get(RosterRow, each.digest) is None:
                    keep_roster(session, each.roster, each.verified([each.roster]).envelope)

        with self._reported("earlier rosters"):
            await server.database.write(keep)

    async def _deliver(self, document: Document, server: CoordinatorServer) -> None:
        if document.cluster_id and document.kind != "revocations":
            await server.changes.enter(document.envelope)
        if document.kind == MEMBERS:
            if self._board.listed is None or self._board.listed.digest != document.digest:
                await _require_committed(document, server)
                await asyncio.to_thread(self._board.learn, decided=document.digest)
            return
        if document.slot in _POLICIES:
            if replaces(document, self._config.path(self._config.bulletins)):
                # One operator could complete an old proposal, and so undo the changes that came after it.
                if self._is_out_of_line(document):
                    await _require_committed(document, server)
                await asyncio.to_thread(install_document, self._config, document.envelope)
            return
        if document.kind in ("revocations", CEREMONY) and server.confirmation.problem is not None:
            raise server.confirmation.problem.with_traceback(None)
        if document.kind == "revocations":
            await server.revocations.accept(document.envelope)
        elif document.kind == CEREMONY and not self._board.memory.get(f"ordered {document.digest}"):
            async with aclosing(server.ceremonies.run(document.envelope)) as steps:
                await anext(steps)  # it is stored now, and continues without a follower
            self._board.memory.note(**{f"ordered {document.digest}": b"yes"})

    def _is_out_of_line(self, document: Document) -> bool:
        """Whether a change is installed, and this is another one that does not name it as its predecessor."""
        there = content_of(self._config.path(self._config.bulletins) / f"{document.kind}.json")
        if not there or not document.cluster_id:
            return False
        installed = peek_bulletin(there)
        return bool(installed.cluster_id) and installed.digest not in (document.digest, document.replaces)

    def _on_disk(self) -> int:
        """The version of the installed roster, or 0 if it cannot be read."""
        try:
            return peek_roster(content_of(self._config.path(self._config.roster))).version
        except KeyquorumError:  # :meth:`_install_roster` has reported it
            return 0

    def _install_roster(self) -> bool:
        config, register, installed = self._config, self._board.register, False
        with self._reported("roster"):
            if register.roster is not None:
                installed = install_roster(register, config.path(config.roster), config.path(config.operators))
        return installed

    async def _step(self) -> None:
        await asyncio.sleep(_STEP_SECONDS)
        if time.monotonic() - self._looked > _LOOK_SECONDS:
            self._looked = time.monotonic()
            with self._reported("board"):
                await asyncio.to_thread(self._board.learn)

    @contextmanager
    def _reported(self, what: str) -> Iterator[None]:
        try:
            yield
        except KeyquorumError as error:
            if self._problems.get(what) != error.message:
                _log.error("board.not_used", what=what, **error.as_dict())
            self._problems[what] = error.message
