"""The record of the callers' operations. One process appends to it, and others read it."""

import json
import threading
from dataclasses import asdict, dataclass
from enum import StrEnum, auto
from pathlib import Path


class Kind(StrEnum):
    ENCRYPT_SECRET = auto()
    DECRYPT_SECRET = auto()
    PUSH_DATA = auto()
    REMOVE_DATA = auto()
    SUBMIT_JOB = auto()
    FETCH_RESULT = auto()
    CREATE_GRANT = auto()
    USE_GRANT = auto()
    REVOKE_GRANT = auto()
    ADD_MEMBER = auto()
    USE_MEMBERSHIP = auto()
    REMOVE_MEMBER = auto()
    USE_IDENTITY = auto()
    REVOKE_OWNER = auto()
    ROTATE_KEY = auto()


REVOCATION_OF = {
    Kind.USE_GRANT: Kind.REVOKE_GRANT,
    Kind.USE_MEMBERSHIP: Kind.REMOVE_MEMBER,
    Kind.USE_IDENTITY: Kind.REVOKE_OWNER,
}


@dataclass(frozen=True, slots=True)
class Operation:
    """One call. Without an ``error``, it was acknowledged. With one, it may or may not have taken effect.

    The times are those of :func:`time.monotonic`, which all processes share."""

    kind: str
    subject: str
    began: float
    ended: float
    answer: str = ""
    error: str = ""


class Journal:
    def __init__(self, folder: Path) -> None:
        self.path = folder / "journal.jsonl"
        self.path.touch()
        self._lock = threading.Lock()

    def append(self, operation: Operation) -> None:
        with self._lock, self.path.open("a") as file:
            file.write(json.dumps(asdict(operation)) + "\n")

    def operations(self, *kinds: Kind) -> list[Operation]:
        *complete_lines, _ = self.path.read_text().split("\n")
        operations = (Operation(**json.loads(line)) for line in complete_lines)
        return [operation for operation in operations if not kinds or operation.kind in kinds]

    def acknowledged(self, *kinds: Kind) -> list[Operation]:
        return [operation for operation in self.operations(*kinds) if not operation.error]

    def served_since(self, start: float) -> list[Operation]:
        """The acknowledged calls that began after this time. Encryptions may use a reserve, so they do not count."""
        return [call for call in self.acknowledged() if call.began >= start and call.kind != Kind.ENCRYPT_SECRET]

    def used_after_revocation(self) -> list[Operation]:
        """The uses that worked, although they began after their revocation was acknowledged."""
        return [
            use
            for use_kind, revocation_kind in REVOCATION_OF.items()
            for revocation in self.acknowledged(revocation_kind)
            for use in self.acknowledged(use_kind)
            if use.subject == revocation.subject and use.began >= revocation.ended
        ]
