"""Simulates a crash at a chosen write, inside this process. This is fast enough to try every write.

A :class:`MortalKeystore` is the real keystore, except that a :class:`Fuse` for its file can end it just before or just
after any write. A real kill leaves only what was on disk at that moment. So the harness saves the database file and its
log, closes the dead keystore, puts the files back and opens them again. The product has no hooks for this.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from keyquorum_custodian.keystore.store import Keystore
from tests.support.custodian import Committee

__all__ = ["Death", "Fuse", "MortalKeystore", "burning", "restart", "survive"]


class Death(BaseException):
    """A simulated SIGKILL. The product's code does not catch it."""


@dataclass
class Fuse:
    """Causes a crash ``when`` ("before" or "after") the ``number``-th write from now. With 0, it only counts writes."""

    number: int = 0
    when: str = "before"
    writes: int = 0

    def write(self, make: Callable[[], None]) -> None:
        self.writes += 1
        mine = self.writes == self.number
        if mine and self.when == "before":
            raise Death
        make()
        if mine:
            raise Death


burning: dict[Path, Fuse] = {}
"""Fuses by keystore."""


class MortalKeystore(Keystore):
    """Dies at a commit, or at the moment when the file is overwritten."""

    __slots__ = ()

    def _commit(self) -> None:
        fuse = burning.get(self.path)
        if fuse is None:
            super()._commit()
        else:
            fuse.write(super()._commit)

    def scrub(self) -> None:
        fuse = burning.get(self.path)
        if fuse is None:
            super().scrub()
        else:
            fuse.write(super().scrub)


def survive[T](committee: Committee, name: str, step: Callable[[], T]) -> T:
    """Run one step at a custodian. If the custodian dies, restart it from its disk and repeat the step."""
    try:
        return step()
    except Death:
        restart(committee, name)
        return step()


def restart(committee: Committee, name: str) -> None:
    """Restart a custodian as after a kill, from exactly the bytes that were on disk."""
    folder = committee.directory(name)
    left = {path: path.read_bytes() for path in folder.glob("keystore.db*") if not path.name.endswith("-shm")}
    committee.nodes.pop(name).close()
    for path in folder.glob("keystore.db*"):
        path.unlink()
    for path, data in left.items():
        path.write_bytes(data)
    burning.pop(folder / "keystore.db", None)
    committee.open(name)
