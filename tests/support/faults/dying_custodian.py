"""A custodian that is killed at a chosen moment: ``python -m tests.support.faults.dying_custodian COMMAND …``.

It runs the real code, which has no hooks for this. Its keystore sends the process SIGKILL just before or just after the
n-th commit. The command decides what is counted:

- ``init DIR N WHEN``: create a custodian. Counting starts immediately, and written files count as commits.
- ``restore DIR N WHEN``: restore a custodian from ``backup``, ``recipient`` and ``operators.json`` next to DIR. Counts
  like ``init``.
- ``hold DIR N WHEN``: serve a custodian. Once its folder is open, count the commits that advance a ceremony.
- ``prove DIR N WHEN``: like ``hold``, but count the commits in which a restored custodian accepts a document or leaves
  the restored state.
- ``release DIR N WHEN``: like ``hold``, but count the commits that record releases.
- ``serve DIR N WHEN``: serve a custodian. Counting starts once its folder is open. If WHEN is ``record``, it dies at
  the n-th release, after recording it and before answering.
"""

from __future__ import annotations

import asyncio
import io
import os
import signal
import sys
from pathlib import Path

from keyquorum_core.ceremony.states import CeremonyState
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_custodian import enrolment
from keyquorum_custodian.backup import restore
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.decide.records import CeremonyRecordRow
from keyquorum_custodian.keystore.store import Keystore, StoredRelease
from keyquorum_custodian.node import open_node
from keyquorum_custodian.server.serve import serve
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_runtime.disk import atomic
from keyquorum_runtime.system import logs
from tests.support.custodian import PASSPHRASE

_left = -1
_when = ""
_COUNTED = {"hold": ("ceremony",), "prove": ("document", "mark"), "release": ("release",)}
_counted: tuple[str, ...] = ()
_changed = ""


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _step(write: object, *arguments: object) -> None:
    """Call ``write(*arguments)``. If this is the chosen write, die before or after it."""
    global _left
    _left -= _when != "record"
    if _left == 0 and _when == "before":
        _die()
    write(*arguments)  # type: ignore[operator]
    if _left == 0 and _when == "after":
        _die()


def _change(what: str) -> None:
    global _changed
    if what in _counted:
        _changed = what


class DyingKeystore(Keystore):
    """Dies at a commit."""

    __slots__ = ()

    def insert_ceremony(self, row: CeremonyRecordRow, now: int) -> None:
        _change("ceremony")
        super().insert_ceremony(row, now)

    def move_ceremony(self, ceremony_id: str, state: CeremonyState, now: int, cause: str = "") -> None:
        _change("ceremony")
        super().move_ceremony(ceremony_id, state, now, cause)

    def save_bulletin(self, kind: str, version: int, digest: str, envelope: bytes, now: int) -> None:
        _change("document")
        super().save_bulletin(kind, version, digest, envelope, now)

    def change(self, statement: str, *values: object) -> int:
        if "restored" in values[:1]:
            _change("mark")
        return super().change(statement, *values)

    def _commit(self) -> None:
        global _changed
        changed, _changed = _changed, ""
        if changed or not _counted:
            _step(super()._commit)
        else:
            super()._commit()

    def record_release(self, record: StoredRelease, *, counted: bool = True) -> bool:
        global _left
        _change("release")
        new = super().record_release(record, counted=counted)
        _left -= _when == "record"
        if _left == 0 and _when == "record":
            _die()
        return new


def main(command: str, directory: str, number: str, when: str) -> None:
    global _left, _when, _counted
    if command == "init":
        _left, _when = int(number), when
        write = atomic.write_staged
        atomic.write_staged = lambda path, data: _step(write, path, data)
        config = CustodianConfig(Path(directory), "ch-1", "CH", "demo", "127.0.0.1:7001", "127.0.0.1:7002", "")
        enrolment.initialise(
            config, PASSPHRASE, now=1_700_000_000, opslimit=1, memlimit=8 << 10, keystore=DyingKeystore
        )
    elif command == "restore":
        _left, _when = int(number), when
        write = atomic.write_staged
        atomic.write_staged = lambda path, data: _step(write, path, data)
        folder = Path(directory)
        operators = folder.parent / "operators.json"
        restore.restore(
            io.BytesIO((folder.parent / "backup").read_bytes()),
            RecipientKey.from_seed_bytes((folder.parent / "recipient").read_bytes()),
            folder,
            PASSPHRASE,
            load_operators(operators),
            operators.read_bytes(),
            now=1_800_000_000,
            opslimit=1,
            memlimit=8 << 10,
            keystore=DyingKeystore,
        )
    else:
        logs.configure()
        node = open_node(Path(directory), PASSPHRASE, keystore=DyingKeystore)
        _left, _when, _counted = int(number), when, _COUNTED.get(command, ())
        asyncio.run(serve(node, lambda line: print(line, flush=True)))


if __name__ == "__main__":
    main(*sys.argv[1:])
