"""Computes the digests of a job's files, the large ones on several cores."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from typing import Final

from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum_core.encoding.streams import fill
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.job.file_hash import FileHash

LARGE_BYTES: Final = 8 << 20
_PIECE: Final = 4 << 20
_FILES: Final = 4
_MOST_THREADS: Final = 4  # for one file. More would only wait for the thread that reads it


def digests_of(files: Sequence[FolderFile], progress: ProgressCallback, blake3: Container[str] = ()) -> dict[str, str]:
    """The digests by name: SHA-256, unless the name is in ``blake3``. Raises :class:`UnavailableError`."""
    total, done, lock = sum(file.size for file in files), 0, threading.Lock()
    together = min(_FILES, sum(file.size >= LARGE_BYTES for file in files))
    threads = max(1, min(_MOST_THREADS, (os.cpu_count() or 1) // max(1, together)))

    def count(size: int) -> None:
        nonlocal done
        with lock:
            done += size
            if total >= LARGE_BYTES:
                progress(Progress(Stage.READ, done, total))

    def digest(file: FolderFile) -> str:
        return _digest(file, FileHash(blake3=file.name in blake3, threads=threads), count)

    with ThreadPoolExecutor(_FILES) as pool:
        large = {file.name: pool.submit(digest, file) for file in files if file.size >= LARGE_BYTES}
        small = {file.name: digest(file) for file in files if file.name not in large}
        return small | {name: each.result() for name, each in large.items()}


def _digest(file: FolderFile, digest: FileHash, count: Callable[[int], None]) -> str:
    if file.in_registry is not None:  # the worker checks it
        return file.in_registry[2].removeprefix("sha256:")
    try:
        with file.open() as opened:
            if file.size < LARGE_BYTES:
                while data := opened.read(1 << 18):
                    digest.update(data)
                count(file.size)
                return digest.digest()
            buffers = cycle([memoryview(bytearray(_PIECE)) for _ in range(2)])
            with ThreadPoolExecutor(1) as reader:  # it reads the next piece while this thread hashes
                reading = reader.submit(fill, opened, buffer := next(buffers))
                while size := reading.result():
                    piece, reading = buffer[:size], reader.submit(fill, opened, buffer := next(buffers))
                    digest.update(piece)
                    count(size)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, f"{error.filename or file.name} can't be read", actual=error.strerror
        ) from None
    return digest.digest()
