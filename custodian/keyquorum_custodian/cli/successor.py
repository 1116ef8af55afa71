"""The part of ``join`` that moves a custodian to a new coordinator (docs/guides/incidents/coordinator-loss.md)."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum_core.errors import UnavailableError
from keyquorum_core.operators.roster import Roster
from keyquorum_custodian.cli import unattended
from keyquorum_custodian.cli.approvals import approve
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.enrolment import TLS_KEY
from keyquorum_custodian.operator.client import fetch_approvals, fetch_status
from keyquorum_custodian.tls_files import NEXT, has_next
from keyquorum_custodian.transitions.successor_ledger import NOT_READ, REFUSED
from keyquorum_custodian.trust.delivery import DocumentDelivery
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.dialogue import say, wait_for
from keyquorum_runtime.joining.install import content_of
from keyquorum_runtime.joining.roster_reports import RosterReport
from keyquorum_runtime.joining.successor import Successor

_SETTLE_SECONDS: Final = 5
"""A request about missing changes ends by itself if they arrive."""


def move_to(successor: Successor, directory: Path, review: Callable[[Path], None]) -> bool:
    """Returns whether the custodian is running. If so, it has accepted the new coordinator's ledger.

    ``review`` asks the admin about the documents that wait."""
    config = load_config(directory)
    request = successor.wait_for_admission(content_of(config.path(config.roster)), partial(_report, config))
    is_running = _is_running(directory)  # it soon restarts its listeners
    if config.connect_to:
        unattended.set_members(directory, connect_to=[successor.address(request)])
    successor.use_board()
    move = _Move(directory, review)
    wait_for(move.review)
    if is_running:
        wait_for(move.accept_ledger)
    else:
        DocumentDelivery(config).install()
    successor.finish()
    say(f"Custodian {config.id} now works with the coordinator at {successor.address(request)}.")
    return is_running


def _report(config: CustodianConfig, board: bytes, roster: Roster) -> RosterReport:
    """Signed with the TLS key that this roster names. That can be a renewed one, which is not in use yet."""
    named = [custodian.tls_certificate for custodian in roster.custodians if custodian.id == config.id]
    folder = config.path(NEXT) if named and has_next(config, named[0]) else config.directory
    key = read_bytes(folder / TLS_KEY, "the custodian's TLS key")
    return RosterReport(board, config.id, roster.digest, roster.version).signed(key)


def _is_running(directory: Path) -> bool:
    try:
        asyncio.run(fetch_status(directory))
    except UnavailableError:
        return False
    return True


class _Move:
    """Each method returns what is still awaited. In a terminal, it asks the admin instead of naming a command."""

    def __init__(self, directory: Path, review: Callable[[Path], None]) -> None:
        self._ask_for_review = review
        self._directory = directory
        self._delivery = DocumentDelivery(load_config(directory))
        self._asks = sys.stdin.isatty()
        self._reviewed: set[str] = set()
        self._seen_at: dict[str, float] = {}

    def review(self) -> str:
        self._delivery.member.look()
        waiting = {document.digest for document, _ in self._delivery.waiting()}
        if self._asks and waiting - self._reviewed:
            self._reviewed |= waiting
            self._ask_for_review(self._directory)
        if self._delivery.waiting():
            return f"your review. In another terminal, run `keyquorum-custodian review --dir {self._directory}`"
        return ""

    def accept_ledger(self) -> str:
        status = asyncio.run(fetch_status(self._directory))
        if status["sealed"]:
            return f"the custodian is locked. Run `keyquorum-custodian unlock --dir {self._directory}`"
        if status["roster_digest"] != self._delivery.register().chain[-1].digest:
            return self.review() or "the custodian installs the roster"
        for request in asyncio.run(fetch_approvals(self._directory)):
            if request["kind"] == "continuation":
                return self._decide(request["request_id"])
        if any(warning.startswith((NOT_READ, REFUSED)) for warning in status["warnings"]):
            return "the new ledger. It needs a quorum of custodians; `keyquorum-custodian status` says more"
        return ""

    def _decide(self, request_id: str) -> str:
        seen_at = self._seen_at.setdefault(request_id, time.monotonic())
        if time.monotonic() - seen_at < _SETTLE_SECONDS:
            return "the rest of the new ledger"
        if not self._asks:
            return f"your approval. Run `keyquorum-custodian approve {request_id} --dir {self._directory}`"
        approve(self._directory, request_id)
        return "the rest of the new ledger"
