"""Reads ``--store``, which names the place that has ``artifacts`` and ``ledger``."""

from __future__ import annotations

from typing import Final

from obstore.exceptions import BaseError

from keyquorum_coordinator.backup.restore import unreadable_store
from keyquorum_coordinator.storage.objects import open_objects
from keyquorum_core.errors import Reason, StateError
from keyquorum_runtime.blocks.records import PREFIX
from keyquorum_runtime.disk.files import local_folder

_ARTIFACTS: Final = "artifacts"


def existing_store(place: str) -> str:
    """The value for ``--store``, also if the admin has named the store's folder ``artifacts``. Raises ``STORAGE``."""
    parent, _, name = place.rstrip("/").rpartition("/")
    return parent if name == _ARTIFACTS and not parent.endswith("/") and _has_records(place) else place


def require_records(place: str) -> None:
    """Raises ``NOT_FOUND`` unless the lost coordinator's records are in this place, which is empty without ``--store``.

    A successor with the wrong store would serve none of the data sets, services and results."""
    if not (place and _has_records(place)):
        problem = "--store has no records of the lost coordinator" if place else "--store is missing"
        raise StateError(
            Reason.NOT_FOUND,
            f"{problem}, so its data sets, services and results would be lost; nothing was changed",
            next_step="Say with --store where the store is now. If it is lost, add --anyway: owners must then push and"
            " submit again.",
        )


def _has_records(place: str) -> bool:
    """Whether a coordinator has kept its ciphertext in this folder or URL. Raises ``STORAGE``."""
    if (folder := local_folder(place)) is not None:
        return any((folder / PREFIX).glob("*/*"))
    try:
        return bool(open_objects(place).folders(PREFIX))
    except (BaseError, OSError) as error:
        raise unreadable_store(error) from None
