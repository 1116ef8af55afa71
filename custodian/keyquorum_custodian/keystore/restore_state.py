"""Records whether this custodian was restored from a backup, and whether it may act already.

A restore writes a mark into the new keystore, so that a crash cannot lose it. A restored custodian releases and cosigns
nothing and takes part in no ceremony, until its admin has approved the restore and the other custodians have
testified. After that, it withholds epochs that another custodian reports as destroyed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import MAX_EPOCHS
from keyquorum_core.encoding.strict_json import Fields, canonical
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore

RESTORE: Final = "restore"
"""The kind of approval that a restore waits for."""
_META: Final = "restored"
_MAX_MARK: Final = 256 << 20


@dataclass(frozen=True, slots=True)
class RestoreRecord:
    """The mark of a keystore that was restored from a backup. Times are in unix seconds.

    - ``backup_id``, ``statement``: the backup's id, and the digest of its statement.
    - ``request_id``: the approval that the restored custodian needs.
    - ``proved_at``: when the custodian was allowed to act again; 0 before that.
    - ``withheld``: for each epoch that others report as destroyed, the names of these custodians.
    - ``without``: custodians whose testimony is missing. While ``proved_at`` is 0, the operator is asked whether to
      continue without them. Later, it means that the operator approved this.
    - ``backed_up_at``: when the backup was made. 0 if an earlier release has restored it.
    """

    backup_id: str
    statement: str
    request_id: str
    restored_at: int
    proved_at: int = 0
    withheld: Mapping[tuple[str, int], tuple[str, ...]] | None = None
    without: tuple[str, ...] = ()
    backed_up_at: int = 0

    def payload(self) -> bytes:
        return jcs.dumps(
            {
                "backup_id": self.backup_id,
                "proved_at": self.proved_at,
                "request_id": self.request_id,
                "restored_at": self.restored_at,
                "statement": self.statement,
                "withheld": [
                    {"epoch": epoch, "key_id": key_id, "said_by": list(names)}
                    for (key_id, epoch), names in sorted((self.withheld or {}).items())
                ],
                **({"without": list(self.without)} if self.without else {}),
                **({"backed_up_at": self.backed_up_at} if self.backed_up_at else {}),
            }
        )

    @staticmethod
    def parse(data: bytes) -> RestoreRecord:
        """Raises :class:`MalformedError`."""
        fields = canonical(data, "mark of a restore", _MAX_MARK)
        withheld = {}
        for value in fields.list("withheld", max_items=MAX_EPOCHS):
            entry = Fields(value, "mark of a restore")
            withheld[entry.text("key_id"), entry.integer("epoch")] = entry.texts("said_by", max_items=256)
            entry.done()
        mark = RestoreRecord(
            fields.text("backup_id"),
            fields.text("statement"),
            fields.text("request_id"),
            fields.integer("restored_at"),
            fields.integer("proved_at"),
            withheld,
            fields.texts("without", max_items=256) if "without" in fields else (),
            fields.integer("backed_up_at") if "backed_up_at" in fields else 0,
        )
        fields.done()
        return mark


def write_restore_record(keystore: Keystore, mark: RestoreRecord) -> None:
    """Store the mark. Call this inside a transaction, and :meth:`RestoreState.change` after it."""
    keystore.change("INSERT OR REPLACE INTO meta VALUES (?, ?)", _META, mark.payload())


class RestoreState:
    """One custodian's restore mark, and the checks that depend on it. Used from the keystore's thread. Raises
    :class:`MalformedError` for an invalid mark."""

    def __init__(self, keystore: Keystore) -> None:
        self._keystore = keystore
        rows = keystore.select("SELECT value FROM meta WHERE name = ?", _META)
        self.mark = RestoreRecord.parse(blob(rows[0][0])) if rows else None
        self.is_joint = False
        """Whether other custodians have lost their keys together with this one."""

    @property
    def restored(self) -> bool:
        """Whether this custodian was restored from a backup and may not act yet."""
        return self.mark is not None and not self.mark.proved_at

    @property
    def unheard(self) -> tuple[str, ...]:
        """Custodians whose testimony is still missing, after the operator approved to continue without it."""
        return self.mark.without if self.mark is not None and self.mark.proved_at else ()

    @property
    def withheld(self) -> Mapping[tuple[str, int], tuple[str, ...]]:
        """The epochs that this custodian does not use, each with the custodians that report it as destroyed."""
        return (self.mark.withheld if self.mark is not None else None) or {}

    def require_proved(self) -> None:
        """Raise ``RESTORED`` while this custodian must not act."""
        if self.restored:
            raise StateError(
                Reason.RESTORED,
                "this custodian was restored from a backup, and does not know yet what changed since",
                expected="its admin's approval, and the recovery statement of the other custodians",
                actual="not complete yet",
                next_step="Approve the restore with `keyquorum-custodian approve`. A coordinator then brings the"
                " recovery statement.",
            )

    def require_served(self, key_id: str, epoch: int) -> None:
        """Raise ``KEY_STATE`` for an epoch that is withheld."""
        names = self.withheld.get((key_id, epoch))
        if names is not None:
            raise StateError(
                Reason.KEY_STATE,
                f"epoch {epoch} of key {key_id} is withheld: it was destroyed after this custodian's backup was made",
                expected="an epoch that no other custodian reports as destroyed",
                actual=f"destroyed, according to {', '.join(names)}",
                next_step="If the operators confirm that, they destroy it again: `keyquorum key destroy`.",
            )

    def change(self, mark: RestoreRecord) -> None:
        """Use this mark from now on. Call it after the transaction in which :func:`write_restore_record` stored the
        mark."""
        self.mark = mark
