"""Tells an operator when a proposal with its signature has left the board."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from typing import Final

from keyquorum.admin.proposals.items import OperatorView
from keyquorum_core.joining.documents import CEREMONY, Document
from keyquorum_runtime.joining.memory import JoiningStore

_NOTE: Final = "signed"
"""By slot: the digest and title of the last document that this operator has signed, until it is complete."""
_LOG = logging.getLogger("keyquorum")


def note_signed(memory: JoiningStore, document: Document) -> None:
    if document.kind != CEREMONY:  # an order also leaves the board after its ceremony
        _write(memory, _read(memory) | {document.slot: [document.digest, document.title]})


def warn_of_lost_proposals(memory: JoiningStore, view: OperatorView, decided: Callable[[str], str]) -> None:
    """Warns once of each. ``decided`` returns this operator's own decision about a digest."""
    signed, register = _read(memory), view.register
    proposed = {each.digest for each in register.proposals}
    complete = (*register.chain, *register.accepted.values(), *(view.in_ledger or {}).values())
    completed = {each.digest for each in complete} | {each.replaces for each in complete}
    waiting = {}
    for slot, (digest, title) in signed.items():
        if digest in proposed:
            waiting[slot] = [digest, title]
        elif digest not in completed and decided(digest) != "refused":
            _LOG.warning(
                "warning: you have signed %s, but it has left the board, and may never have been in force. Check with"
                " `keyquorum cluster plan` or `keyquorum revoke list`, and repeat your change if it is missing",
                title,
            )
    if waiting != signed:
        _write(memory, waiting)


def _read(memory: JoiningStore) -> dict[str, list[str]]:
    return dict(json.loads(memory.get(_NOTE) or "{}"))


def _write(memory: JoiningStore, signed: dict[str, list[str]]) -> None:
    memory.note(**{_NOTE: json.dumps(signed).encode()})
