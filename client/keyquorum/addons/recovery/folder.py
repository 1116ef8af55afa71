"""The folder of one recovery. It has the request, the request's one-time key, and the opened data."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keyquorum.addons.recovery.locked_items import Locked
from keyquorum.cluster.files.locking import exclusive
from keyquorum_core.crypto.hpke import RecipientKey, Suite, seal
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.file import MAX_FILE
from keyquorum_core.recovery.items import Item
from keyquorum_core.recovery.request import Cover, RecoveryRequest, write_request
from keyquorum_runtime.disk.atomic import publish, replace_file, sync_file, write_new
from keyquorum_runtime.disk.files import read_bytes

_MAX_OUTPUTS: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class RecoveryOutcome:
    """What became of one piece of data. ``out`` exists unless there is an ``error``."""

    locked: Locked
    out: Path
    remarks: Sequence[str] = ()
    error: KeyquorumError | None = None

    @property
    def is_final(self) -> bool:
        return self.error is None and self.locked.confirmed


class RecoveryFolder:
    """Every step can be repeated, also after a kill."""

    def __init__(self, path: Path, owner: LoadedKeys) -> None:
        self._owner = owner
        self._path = path
        self._opened = path / "opened"
        self._partial = path / "partial"
        self._outputs_file = path / "outputs.json"
        """Each output that was asked for, with the source from which it is written."""
        self.request_file = path / "request.kqr"
        self.key_file = path / "one-time.key"
        """Sealed to the owner's key. Once it is deleted, a thief of that key cannot open recorded answers."""

    def ask(self, wanted: Sequence[Locked]) -> Cover:
        """Writes the request, unless the folder has it already. Raises ``EXISTS`` if it has another one."""
        items = self._items(wanted)
        if self.request_file.exists():
            request = self.request()
            if not self.key_file.exists() or items.keys() != self._contexts(request):
                message = f"{self._path} has another request, or one that is finished"
                raise StateError(Reason.EXISTS, message, next_step="Give --answer, or use a new folder.")
            self._save_outputs(_unopened(wanted) | self._outputs())
            return request.cover
        recipient = self._owner.recipient
        # Without a cluster, the epochs' suites are unknown. Only an outer layer follows from the owner's key file.
        _, plus, outer = recipient.suite.partition("+")
        one_time_key = RecipientKey.generate(f"{Suite.MLKEM1024_P384}{plus}{outer}")
        cover, file = write_request(self._owner.name, self._owner.identity, one_time_key.public, list(items.values()))
        _make_folder(self._path)
        # The key comes first, so that no request exists without it.
        replace_file(self.key_file, seal(recipient.public, one_time_key.to_seed_bytes(), _info(cover)), mode=0o600)
        self._save_outputs(_unopened(wanted))
        write_new(self.request_file, file, mode=0o644)
        return cover

    def request(self) -> RecoveryRequest:
        """Raises ``NOT_FOUND``, ``UNKNOWN_OWNER``, and the errors of :meth:`RecoveryRequest.open`."""
        request = RecoveryRequest.open(read_bytes(self.request_file, "the request", MAX_FILE))
        cover = request.cover
        if (cover.owner, cover.owner_identity) != (self._owner.name, self._owner.identity.public):
            raise RefusedError(
                Reason.UNKNOWN_OWNER,
                f"{self.request_file} was made with another key file or --owner",
                actual=f"{cover.owner} ({cover.owner_identity.fingerprint[:16]})",
            )
        return request

    def one_time_key(self, request: RecoveryRequest) -> RecipientKey:
        """Raises ``NOT_FOUND`` and ``UNSEAL``."""
        if not self.key_file.exists():
            message = f"{self.key_file} is gone: it is deleted when everything is decrypted"
            raise StateError(Reason.NOT_FOUND, message, next_step="Make a new request in a new folder.")
        sealed = read_bytes(self.key_file, "the one-time key")
        return RecipientKey.from_seed_bytes(self._owner.recipient.open(sealed, _info(request.cover)))

    def open(self, wanted: Sequence[Locked], keys: Keys) -> Iterator[RecoveryOutcome]:
        """Writes each plaintext that is not there yet. One that fails does not stop the others."""
        with exclusive(self._outputs_file, "recovery"):
            sources = self._outputs()
            sources |= {each.name: each.source for each in wanted if each.confirmed and not self._has(each.name)}
            self._save_outputs(sources)
            for locked in wanted:
                out = self._opened / locked.name
                if not locked.confirmed or not self._has(locked.name):  # other answers can give another key
                    yield self._write(locked, keys, out)
                elif sources.get(locked.name) == locked.source:
                    yield RecoveryOutcome(locked, out, ["it was there already"])
                else:
                    error = StateError(Reason.EXISTS, f"{out} is from other data", next_step="Move or rename it first.")
                    yield RecoveryOutcome(locked, out, error=error)

    def omitted(self, wanted: Sequence[Locked]) -> list[str]:
        """The outputs that were asked for, are not open, and are not among ``wanted``."""
        return sorted(name for name in self._outputs().keys() - {each.name for each in wanted} if not self._has(name))

    def finish(self, request: RecoveryRequest, outcomes: Sequence[RecoveryOutcome]) -> bool:
        """Deletes the one-time key if everything that was asked for is open and confirmed. Returns whether it did."""
        wanted = [outcome.locked for outcome in outcomes]
        if self.omitted(wanted) or not all(outcome.is_final for outcome in outcomes):
            return False
        if not self._contexts(request) <= self._items(wanted).keys():
            return False
        try:
            self.key_file.unlink()
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{self.key_file} can't be deleted", actual=error.strerror) from None
        return True

    def _write(self, locked: Locked, keys: Keys, out: Path) -> RecoveryOutcome:
        """An output gets its name only when all of it is on the disk, because a later run trusts that name."""
        staged = self._partial / out.name
        try:
            shutil.rmtree(self._partial, ignore_errors=True)  # a kill leaves it
            self._partial.mkdir(mode=0o700)
            remarks = locked.open(keys, staged)
            for path in [staged, *staged.rglob("*")]:
                if not path.is_symlink():
                    sync_file(path)
            _make_folder(out.parent)
            publish(staged, out)
        except KeyquorumError as error:
            return RecoveryOutcome(locked, out, error=error)
        except OSError as error:
            unwritable = UnavailableError(Reason.STORAGE, f"{out} can't be written", actual=error.strerror)
            return RecoveryOutcome(locked, out, error=unwritable)
        finally:
            shutil.rmtree(self._partial, ignore_errors=True)
        return RecoveryOutcome(locked, out, remarks)

    def _has(self, name: str) -> bool:
        return os.path.lexists(self._opened / name)

    def _outputs(self) -> dict[str, str]:
        try:
            return dict(json.loads(read_bytes(self._outputs_file, "the list of outputs", _MAX_OUTPUTS)))
        except (ValueError, TypeError, RecursionError):
            step = "Write {} into it, and move the decrypted data away."
            raise MalformedError(Reason.MALFORMED, f"{self._outputs_file} is damaged", next_step=step) from None

    def _save_outputs(self, sources: Mapping[str, str]) -> None:
        replace_file(self._outputs_file, json.dumps(sources, indent=1).encode(), mode=0o600)

    def _items(self, wanted: Sequence[Locked]) -> dict[bytes, Item]:
        return {item.context(self._owner.name): item for locked in wanted for item in locked.items}

    def _contexts(self, request: RecoveryRequest) -> set[bytes]:
        return {item.context(self._owner.name) for item in request.items}


def _unopened(wanted: Sequence[Locked]) -> dict[str, str]:
    return {locked.name: "" for locked in wanted if locked.confirmed}


def _info(cover: Cover) -> bytes:
    return H("keyquorum/v1/recovery-key", bytes.fromhex(cover.digest))


def _make_folder(path: Path) -> None:
    try:
        for folder in reversed([path, *path.parents]):
            if not folder.exists():
                folder.mkdir(mode=0o700)
                sync_file(folder.parent)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} can't be created", actual=error.strerror) from None
