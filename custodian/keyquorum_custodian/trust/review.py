"""The decisions of this custodian's admin about signed documents: all are accepted, or each after a review.

The decisions are notes in ``joining.db``, also in a folder that never joined a board. Without a note, each document
waits for a review.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.documents import CUSTODIANS_POLICY, ROSTER, Document
from keyquorum_core.joining.register import Register
from keyquorum_core.operators.roster import Roster
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.decide.replacements import renews_keys
from keyquorum_runtime.joining.differences import REVOCABLE, differences, revoked_notes
from keyquorum_runtime.joining.install import content_of
from keyquorum_runtime.joining.memory import JoiningStore

LEDGER: Final = "ledger"
"""The folder, among the bulletins, with the ledger's newest changes that this custodian has not accepted yet."""
ACCEPTED: Final = "accepted"
"""The folder with the documents that those changes would replace. An installed file can be a refused one."""
BOARD: Final = "board"
"""The folder with the board's copies of changes. They can have more signatures than those in the ledger."""
_RENEWALS: Final = "approved renewals"


class DocumentReview:
    """Any thread or process may use it. Every method can raise ``STORAGE``."""

    def __init__(self, config: CustodianConfig) -> None:
        self._config = config
        self._memory = JoiningStore(config.directory)

    def choose(self, accept: str) -> None:
        """``accept`` is ``automatic`` or ``review``."""
        self._memory.note(accept=accept.encode(), decided=secrets.token_bytes(8))

    def approve(self, document: Document) -> None:
        name = _note(document.kind)
        notes = {name: document.digest.encode(), f"{name} envelope": document.envelope}
        if self._changes_rule(document):
            notes[_RENEWALS] = document.digest.encode()
        self._memory.note(**notes, decided=secrets.token_bytes(8))

    def covers_renewals(self, roster: Roster) -> bool:
        """Whether the admin has accepted this roster in a review that also covered the renewal of the keys."""
        return self._memory.get(_RENEWALS) == roster.digest.encode()

    def _changes_rule(self, document: Document) -> bool:
        if document.kind != ROSTER or document.version == 1:
            return False
        installed = self.installed(ROSTER)
        return installed is None or installed.roster.quorum_of() != document.roster.quorum_of()

    def approved(self, kind: str, digest: str) -> bool:
        # Revocations never wait for a review.
        if kind == REVOCATIONS.name or self._memory.get("accept") == b"automatic":
            return True
        return self._memory.get(_note(kind)) == digest.encode()

    def file(self, kind: str, source: str = "") -> Path:
        """The file of the installed document, or of its copy in the folder ``source``."""
        if kind == ROSTER:
            return self._config.path(self._config.roster)
        return self._config.path(self._config.bulletins) / source / f"{kind}.json"

    def installed(self, kind: str) -> Document | None:
        data = content_of(self.file(kind))
        return Document.peek(data) if data else None

    def replaced(self, kind: str) -> Document | None:
        """The document with which a review compares."""
        copy = self.file(kind, ACCEPTED)
        data = content_of(copy if copy.exists() else self.file(kind))
        return Document.peek(data) if data else None

    def from_ledger(self) -> list[Document]:
        """The changes that wait for a review. The custodian has verified them, and written their files."""
        found = []
        for path in sorted((self._config.path(self._config.bulletins) / LEDGER).glob("*.json")):
            with suppress(KeyquorumError):  # the custodian has just removed it
                found.append(Document.peek(content_of(path)))
        return [each for each in found if not self.approved(each.kind, each.digest)]

    def waiting(self) -> list[tuple[Document, tuple[str, ...]]]:
        """These changes, each with its difference to the document that this custodian uses."""
        return [(each, self.changes(self.replaced(each.kind), each)) for each in self.from_ledger()]

    def changes(self, in_use: Document | None, waiting: Document, register: Register | None = None) -> tuple[str, ...]:
        """The difference to the document in use, and to a later one that the admin has approved."""
        lines = differences(in_use, waiting, register)
        if self._changes_rule(waiting):
            lines = (*lines, renews_keys(waiting.roster))
        if in_use is not None and in_use.kind in REVOCABLE:
            lines = (*lines, *revoked_notes(in_use, self._revocations()))
        envelope = self._memory.get(f"{_note(waiting.kind)} envelope")
        if in_use is None or not envelope:
            return lines
        # The coordinator could have this custodian skip an approved removal, so that the return shows no line.
        approved = Document.peek(envelope)
        if not in_use.version < approved.version < waiting.version:
            return lines
        heading = f"  You have approved {approved.title}, but it is not in use here. Compared with that one:"
        return (*lines, heading, *differences(approved, waiting, register))

    def _revocations(self) -> Iterator[Document]:
        """The installed list, and the one that restricts before this custodian accepts it."""
        for source in (LEDGER, ACCEPTED, ""):
            with suppress(KeyquorumError):  # there is no such list
                yield Document.peek(content_of(self.file(REVOCATIONS.name, source)))


def _note(kind: str) -> str:
    return f"approved {CUSTODIANS_POLICY if kind == 'policy' else kind}"
