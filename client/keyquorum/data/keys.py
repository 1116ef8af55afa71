"""A data key, which encrypts, decrypts and rewraps any number of files until it is closed (docs/spec/data.md).

Each file has its own key, which is wrapped under the data key. Memory is two buffers of 1 MiB for a file of any size.
An output file appears only when it is complete, with mode 0600. Only :meth:`DataKey.rewrap` replaces an existing file,
with a complete new one. Everything here blocks the calling thread: in asyncio, call it in another thread.
"""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from io import FileIO
from pathlib import Path
from types import TracebackType
from typing import Self

from keyquorum.cluster.files.known_keys import KnownKeys
from keyquorum.cluster.files.streams import DataSink, DataSource, open_file, reading, writing
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum.data.file import DataFile
from keyquorum.data.sealed.blocking import BlockingCalls
from keyquorum.data.sealed.file import decrypt_sealed, is_sealed, read_sealed, replace_header, rewound
from keyquorum.data.sealed.key_release import open_header, rewrap_header
from keyquorum_core.datasets.body import MAGIC, CommittedBody
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.derivation import Combination, DerivedKey
from keyquorum_core.encoding.streams import ByteSink, ByteSource, fill, write_all
from keyquorum_core.errors import Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.artifact import KEY_BYTES, decrypt_stream, encrypt_stream, plaintext_size
from keyquorum_core.job.data_file import (
    PREAMBLE_BYTES,
    PURPOSE,
    DataHeader,
    KeyName,
    Preamble,
    read_preamble,
    wrap_key,
)
from keyquorum_core.job.data_notice import HEADER_PREFIX, content_file
from keyquorum_runtime.disk.atomic import atomic_file

_COPY_BYTES = 1 << 20


class DataKey:
    """An owner's data key in one epoch. Use it in a ``with`` block, or wipe it with :meth:`close`. It is thread-safe.

    An unconfirmed key can also encrypt. Its files are marked as unconfirmed, and are encrypted under every candidate
    for the correct key, so that each candidate can decrypt them. ``opened`` describes how the key was derived, and None
    means that the key is confirmed. ``known`` stores the list of unconfirmed files.

    The key also decrypts and rewraps sealed files with the same name and epoch. Each such file needs its own key
    release, which goes through ``custodians``. If the key is not registered yet, it calls ``register`` before it
    writes its first file.
    """

    def __init__(
        self,
        derived: DerivedKey,
        *,
        cluster: str,
        owner: str,
        key_id: str,
        epoch: int,
        name: str,
        classification: str,
        export_control: str,
        rewrap_before: int = 0,
        opened: Combination | None = None,
        known: KnownKeys | None = None,
        custodians: BlockingCalls | None = None,
        register: Callable[[], None] | None = None,
    ) -> None:
        self.confirmed = opened is None or opened.confirmed
        """Whether the key is certain to be correct, even if some custodians are malicious."""
        self.doubt = "" if opened is None else opened.doubt
        """The reason why the key is not confirmed. A text for people."""
        self.missing = () if opened is None else opened.missing
        """Custodians whose answers could confirm the key."""
        others = () if opened is None else opened.others
        self._keys = {
            KeyName(epoch, each.key_check.hex()): bytearray(each.purpose_key(PURPOSE)) for each in (derived, *others)
        }
        self._known = known
        self._custodians = custodians
        self._register = register
        self._header = DataHeader(
            cluster=cluster,
            owner=owner,
            key_id=key_id,
            epoch=epoch,
            name=name,
            classification=classification,
            export_control=export_control,
            file_id="00" * 32,
            key_check=derived.key_check.hex(),
            confirmed=self.confirmed,
            others=tuple(self._keys)[1:],
        )
        self._closed = False
        self.rewrap_before = rewrap_before
        """See :attr:`DataFile.rewrap_before`."""

    def __repr__(self) -> str:
        return f"DataKey({self.key_id}, {self.epoch}, {self._header.name})"

    @property
    def key_id(self) -> str:
        """The cluster's key that protects this key."""
        return self._header.key_id

    @property
    def epoch(self) -> int:
        """The epoch under which the custodians release this key again."""
        return self._header.epoch

    def close(self) -> None:
        """Wipe the key from memory. It is safe to call this more than once."""
        self._closed, self._custodians, self._register = True, None, None
        for key in self._keys.values():
            key[:] = bytes(len(key))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def encrypt(self, source: DataSource, sink: DataSink, *, progress: ProgressCallback = silent) -> DataFile:
        """Encrypt ``source`` into ``sink``.

        The key keeps its epoch for all its files, so they need no registration of their own. If the key itself is not
        registered yet, this method registers it first, and raises the errors of the client's ``data_register``.

        Raises :class:`StateError` (``EXISTS``) if a file exists at the path ``sink``, and :class:`UnavailableError`
        (``NOT_FOUND``, ``STORAGE``) if a file cannot be read or written.
        """
        return self._encrypt(source, sink, progress, by_content=False)

    def _encrypt(self, source: DataSource, sink: DataSink, progress: ProgressCallback, *, by_content: bool) -> DataFile:
        self._require_registered()
        header = replace(self._header, file_id=(HEADER_PREFIX * by_content + secrets.token_hex(32))[:64])
        file_key = secrets.token_bytes(KEY_BYTES)
        preamble = wrap_key(header, file_key, *self._keys.values())
        with reading(source) as opened, writing(sink) as out:
            total = max(0, remaining(opened))
            write_all(out, memoryview(preamble.to_bytes()))
            hashing, report = _Hashing(out) if by_content else None, _counting(progress, Stage.ENCRYPT, total)
            done = encrypt_stream(file_key, opened, hashing or out, header.binding(), progress=report)
        self._note(sink)
        made = DataFile.under_data_key(header, done, self.rewrap_before, self.doubt, self.missing)
        return replace(made, content_id=content_file(preamble.to_bytes(), hashing.hash.digest())) if hashing else made

    def decrypt(self, source: DataSource, sink: DataSink, *, progress: ProgressCallback = silent) -> DataFile:
        """Decrypt the data set ``source`` into ``sink``. If ``sink`` is a path, an error leaves no file there.

        Raises the errors of :meth:`encrypt`, :class:`MalformedError` if ``source`` is not a data set, and
        :class:`RefusedError`: ``UNKNOWN_KEY`` or ``EPOCH`` if the file needs another key, ``UNSEAL`` if its header was
        changed, ``ARTIFACT`` if its data was changed or cut short.
        """
        self._check_open()
        with reading(source) as opened:
            buffer = memoryview(bytearray(PREAMBLE_BYTES))
            front = bytes(buffer[: fill(opened, buffer)])
            if front.startswith(MAGIC):
                with rewound(opened, front) as (file, sealed):
                    key = self._asking(sealed).run(lambda client: open_header(client, sealed, progress))
                    decrypt_sealed(key, file, sink, progress, digest=sealed.digest)
                return DataFile.of(sealed, self.rewrap_before)
            total, preamble = max(0, remaining(opened)), Preamble.parse(front)
            file_key, _ = self._unwrap(preamble)
            with writing(sink) as out:
                report = _counting(progress, Stage.DECRYPT, total)
                done = decrypt_stream(file_key, opened, out, preamble.header.binding(), progress=report)
        return DataFile.under_data_key(preamble.header, done, self.rewrap_before)

    def rewrap(self, path: str | os.PathLike[str], new: DataKey, *, progress: ProgressCallback = silent) -> DataFile:
        """Rewrap the data set at ``path`` from this key to ``new``.

        ``new`` is the same key in another epoch, or the confirmed key of this epoch. If ``new`` is unconfirmed, this
        key can still decrypt the file too.

        The file is replaced by a complete copy with a new preamble, so ``path`` always holds a readable file. The
        encrypted data is copied without being verified, and some file systems share the blocks instead of copying them.
        Raises the errors of :meth:`decrypt`.
        """
        self._check_open()
        new._require_registered()
        place = Path(path)
        with open_file(place) as opened:
            if is_sealed(opened):
                sealed = read_sealed(opened)
                new._check_names(DataFile.of(sealed), {new.epoch})
                check_key = partial(CommittedBody, body=opened)
                moved = self._asking(sealed).run(
                    lambda client: rewrap_header(client, sealed, new.epoch, progress, check_key)
                )
                replace_header(place, moved)
                return DataFile.of(moved, new.rewrap_before)
            preamble = read_preamble(opened)
            file_key, used = self._unwrap(preamble)
            keys = new._keys if new.confirmed else new._keys | {used: self._keys[used]}
            (first, *others) = keys
            check = bytes.fromhex(first.key_check)
            header = preamble.header.at(first.epoch, check, confirmed=new.confirmed, others=others)
            new._check_names(header, {each.epoch for each in header.keys})
            payload = max(0, remaining(opened))
            size = plaintext_size(payload)
            made = wrap_key(header, file_key, *keys.values())
            _replace(place, made, opened, payload, progress)
        new._note(place)
        return DataFile.under_data_key(header, size, new.rewrap_before, new.doubt, new.missing)

    def _asking(self, sealed: DataSetHeader) -> BlockingCalls:
        self._check_names(DataFile.of(sealed), {sealed.epoch})
        if self._custodians is None:
            raise RefusedError(
                Reason.UNKNOWN_KEY,
                "the file is sealed, and this data key cannot ask the custodians",
                next_step="Use the client's own decrypt or rewrap.",
            )
        return self._custodians

    def _check_open(self) -> None:
        if self._closed:
            raise StateError(Reason.STATE, "this data key is closed", next_step="Open it again.")

    def _require_registered(self) -> None:
        register = self._register
        self._check_open()
        if register is not None:
            register()
            self._register = None

    def _note(self, sink: DataSink) -> None:
        if self._known is not None and isinstance(sink, str | os.PathLike):
            self._known.note_file(sink, confirmed=self.confirmed)

    def opens(self, header: DataHeader) -> bool:
        """Whether this key can decrypt the file with this header."""
        return not self._keys.keys().isdisjoint(header.keys)

    def _unwrap(self, preamble: Preamble) -> tuple[bytes, KeyName]:
        """The file's own key, and the name of the data key that opened it."""
        header = preamble.header
        self._check_names(header, {each.epoch for each in header.keys})
        for number, name in enumerate(header.keys):
            if name in self._keys:
                return preamble.unwrap(self._keys[name], number), name
        raise RefusedError(
            Reason.UNSEAL,
            "the key check in the file's header does not match this key",
            expected=self._header.key_check,
            actual=header.key_check,
            next_step="The header was changed. Restore the file from a backup.",
        )

    def _check_names(self, header: DataHeader | DataFile, epochs: set[int]) -> None:
        """Check that a file with these names, which can be opened in these epochs, is for this key."""
        own = self._header
        for what, reason in (
            ("cluster", Reason.UNKNOWN_KEY),
            ("owner", Reason.UNKNOWN_OWNER),
            ("key_id", Reason.UNKNOWN_KEY),
            ("name", Reason.UNKNOWN_KEY),
            ("epoch", Reason.EPOCH),
        ):
            if what == "epoch" and own.epoch in epochs:
                continue
            if getattr(own, what) != getattr(header, what):
                raise RefusedError(
                    reason,
                    f"the file is encrypted under another {what.replace('_', ' ')}",
                    expected=getattr(own, what),
                    actual=getattr(header, what),
                    next_step="Open the key that the file's header names. `keyquorum data show FILE` prints it.",
                )


def encrypt_by_content(key: DataKey, source: DataSource, sink: DataSink, progress: ProgressCallback) -> DataFile:
    """As :meth:`DataKey.encrypt`, for a file that will be registered under its :attr:`DataFile.content_id`."""
    return key._encrypt(source, sink, progress, by_content=True)


class _Hashing:
    """Hashes what it writes, because a stream cannot be read again."""

    def __init__(self, out: ByteSink) -> None:
        from blake3 import blake3

        self._out, self.hash = out, blake3()

    def write(self, data: memoryview, /) -> int:
        self.hash.update(data)
        write_all(self._out, data)
        return len(data)


def _counting(progress: ProgressCallback, stage: Stage, total: int) -> Callable[[int], None]:
    return lambda done: progress(Progress(stage, done, max(done, total) if total else 0))


def remaining(source: ByteSource) -> int:
    """Bytes from the current position to the end of a regular file, or -1 if that is unknown."""
    try:
        found = os.fstat(source.fileno())  # type: ignore[attr-defined]
        return found.st_size - source.tell() if stat.S_ISREG(found.st_mode) else -1  # type: ignore[attr-defined]
    except (AttributeError, OSError):
        return -1


def _replace(place: Path, preamble: Preamble, source: FileIO, payload: int, progress: ProgressCallback) -> None:
    """Replace the file at ``place`` by ``preamble`` and the rest of ``source``, which is at the start of its
    artifact."""
    try:
        if not stat.S_ISREG(os.lstat(place).st_mode):
            raise RefusedError(
                Reason.STORAGE, f"{place} is not a regular file", expected="the file itself, not a link to it"
            )
        with atomic_file(place) as staged, FileIO(staged.fileno(), "wb", closefd=False) as file:  # without a buffer
            write_all(file, memoryview(preamble.to_bytes()))
            _copy(source, file, payload, progress)
            source.close()  # Windows cannot replace an open file
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{place} can't be rewritten", actual=error.strerror) from None


def _copy(source: FileIO, target: FileIO, total: int, progress: ProgressCallback) -> None:
    """Copy ``total`` bytes between the files' current positions. Some file systems share the data instead."""
    done = 0
    while done < total:
        size = min(_COPY_BYTES, total - done)
        try:
            count = os.copy_file_range(source.fileno(), target.fileno(), size)
        except (OSError, AttributeError):  # not every system, build of Python and file system has it
            data = source.read(size) or b""
            write_all(target, memoryview(data))
            count = len(data)
        if count == 0:
            raise UnavailableError(
                Reason.STORAGE, "the file became shorter while it was copied", expected=total, actual=done
            )
        done += count
        progress(Progress(Stage.REWRAP, done, total))
