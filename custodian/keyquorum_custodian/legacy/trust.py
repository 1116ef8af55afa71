"""What a custodian accepts in a cluster without a minimum cluster version, where no ledger has documents or owners'
changes."""

from __future__ import annotations

from collections.abc import Iterable

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_custodian.backup.rejoin import Restoration
from keyquorum_custodian.decide.documents import DocumentSource, Versions
from keyquorum_custodian.keystore.restore_state import RestoreRecord
from keyquorum_custodian.trust.added_owners import AddedOwners
from keyquorum_custodian.trust.bulletins import Bulletins


def refuse_slots(*_: object, with_data: bool) -> None:
    # Without the ledger's say, this custodian cannot know the oldest epoch that the owner allows.
    raise RefusedError(Reason.UNSUPPORTED, "slots need a roster that sets a minimum cluster version")


class OlderBulletins(Bulletins):
    def _note_source(self, versions: Versions, new: Bulletin, source: DocumentSource, *, early: bool) -> None:
        """The coordinator can bring a document too, so none counts as the admin's after the upgrade."""


class OlderAddedOwners(AddedOwners):
    """There are no transfers, so a name passes with all its keys, and nothing is recorded."""

    def confirm(self, name: str, fingerprint: str) -> None:
        pass

    def _note(self, announced: dict[str, str]) -> None:
        pass


class OlderRestoration(Restoration):
    def _joint_return(self) -> None:
        """Each restored custodian returns by itself."""

    def _take_documents(self, mark: RestoreRecord, documents: Iterable[bytes]) -> None:
        self._accept(documents, DocumentSource.PIN)

    def _outside_ledger(self, subject: str) -> dict[str, tuple[int, str]]:
        # A custodian of an older release would wait for kinds that it never takes.
        return {}
