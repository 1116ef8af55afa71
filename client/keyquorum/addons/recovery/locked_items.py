"""One piece of data that waits for its key."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from keyquorum.cluster.files.streams import writing
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.streams import write_all
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.items import Item, SealedKey


@dataclass(frozen=True, slots=True)
class Locked:
    """``name`` is where its plaintext goes, below the folder of all outputs."""

    name: str
    items: tuple[Item, ...]
    """What the request must ask for."""
    open: Callable[[Keys, Path], Sequence[str]]
    """Creates a file or folder at the path. Returns what its owner should know."""
    source: str = ""
    """Tells it from other data of the same name."""
    confirmed: bool = True
    """Whether something in the data shows that its key is right."""
    stored_as: str = ""
    """The name that it would have, if another data set in the store had not taken that name."""


def first_that_opens[Choice, Key](choices: Sequence[Choice], key_of: Callable[[Choice], Key]) -> Key:
    """For data that any of several keys opens. Raises the error of the last choice."""
    for choice in choices[:-1]:
        try:
            return key_of(choice)
        except KeyquorumError:
            continue
    return key_of(choices[-1])


def require_owner(named: str, owner: str) -> None:
    """Raises :class:`RefusedError` (``UNKNOWN_OWNER``) unless the data names this owner."""
    if named != owner:
        step = f"If you have inherited that name, give --owner {named}."
        raise RefusedError(Reason.UNKNOWN_OWNER, "it has another owner", expected=owner, actual=named, next_step=step)


def vouched_for(locked: Locked, signers: Container[str], owner: Identity) -> Locked:
    """Adds the owner's signature to the headers of these signers, for backups that do not know them as members."""

    def vouch(item: Item) -> Item:
        if isinstance(item, SealedKey) and item.header.signer.fingerprint in signers:
            return SealedKey(item.header.signed_by(owner))
        return item

    return replace(locked, items=tuple(map(vouch, locked.items)))


def remarks_on(header: DataSetHeader) -> list[str]:
    """Tells the owner which member of its team has signed the data."""
    if header.signer == header.description.owner_identity:
        return []
    return [f"the identity {header.signer.fingerprint[:16]} has signed it in the owner's place"]


def write_plaintext(path: Path, plaintext: bytes) -> None:
    """Writes a new file that only this user can read."""
    with writing(path) as sink:
        write_all(sink, memoryview(plaintext))
