"""Reads and decrypts a ``.kqs`` file, and replaces its header. Everything here blocks the calling thread."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from io import FileIO
from pathlib import Path
from typing import BinaryIO, cast

from keyquorum.cluster.files.locking import exclusive
from keyquorum.cluster.files.streams import DataSink, DataSource, reading, writing
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.data.sealed.decrypting import plain_blocks
from keyquorum_core.datasets.body import (
    FOOTER_BYTES,
    MAGIC,
    footer,
    read_footer,
    trailer,
)
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.streams import ByteSource, write_all
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.artifact import plaintext_size
from keyquorum_runtime.disk.atomic import publish
from keyquorum_runtime.disk.data_sets import PlainPieces, write_folder


def is_sealed(source: ByteSource) -> bool:
    """Whether ``source`` can seek, and a sealed file begins at its position. The position does not change."""
    file = cast(BinaryIO, source)
    try:
        start = file.seek(0, os.SEEK_CUR)
    except (AttributeError, OSError):
        return False
    found = file.read(len(MAGIC)) == MAGIC
    file.seek(start)
    return found


def read_sealed(source: DataSource) -> DataSetHeader:
    """The header of a sealed file. An open file is afterwards at the start of the body, which is not verified.

    Raises ``MALFORMED`` for another kind of file, ``ARTIFACT`` for an incomplete one, and the errors of
    :meth:`DataSetHeader.open`.
    """
    with reading(source) as opened:
        if not is_sealed(opened):
            raise MalformedError(
                Reason.MALFORMED,
                "this is not a sealed file",
                next_step="Give a file that `keyquorum seal` wrote. To push a plain file, add --name.",
            )
        file = cast(BinaryIO, opened)
        start = file.tell()
        end = file.seek(0, os.SEEK_END)
        file.seek(max(start, end - FOOTER_BYTES))
        at, size = read_footer(file.read(FOOTER_BYTES), end - start)
        file.seek(start + at)
        header = DataSetHeader.open(file.read(size))
        if len(MAGIC) + header.description.body_size > at:
            raise RefusedError(Reason.ARTIFACT, "the body is shorter than its header says")
        file.seek(start + len(MAGIC))
        return header


@contextmanager
def rewound(source: ByteSource, front: bytes) -> Iterator[tuple[BinaryIO, DataSetHeader]]:
    """A sealed file at its start, and its header, after ``front`` was read from ``source``.

    The header comes last, so a source that cannot seek is first copied to a temporary file.
    """
    file = cast(BinaryIO, source)
    with ExitStack() as stack:
        try:
            start = file.seek(-len(front), os.SEEK_CUR)
        except (AttributeError, OSError):
            try:
                file = cast(BinaryIO, stack.enter_context(tempfile.TemporaryFile()))
                file.write(front)
                shutil.copyfileobj(cast(BinaryIO, source), file)
                start = file.seek(0)
            except OSError as error:
                raise UnavailableError(
                    Reason.STORAGE, "the stream can't be copied to a temporary file", actual=error.strerror
                ) from None
        header = read_sealed(file)
        file.seek(start)
        yield file, header


def decrypt_sealed(
    key: bytes, source: DataSource, sink: DataSink, progress: ProgressCallback, *, digest: str | None = None
) -> None:
    """Decrypt a sealed file. A new file or folder appears only when it is complete.

    ``digest`` names the data set whose header the caller has checked."""
    with reading(source) as opened, ExitStack() as stack:
        about = read_sealed(opened).description
        # Someone who knows the key could exchange the file while the custodians answer.
        if digest is not None and about.digest != digest:
            raise RefusedError(Reason.DIGEST, "the file has changed since its header was checked", expected=digest)
        blocks, total = stack.enter_context(closing(plain_blocks(key, opened, about))), plaintext_size(about.body_size)
        plain = PlainPieces(blocks, lambda done: progress(Progress(Stage.DECRYPT, done, total)))
        if about.layout != "folder":
            with writing(sink) as out:
                while piece := plain.read_segment():
                    write_all(out, piece)
            return
        if not isinstance(sink, str | os.PathLike):
            raise MalformedError(Reason.MALFORMED, f"{about.name} is a folder", next_step="Give a path to write it to.")
        target = Path(sink)
        if os.path.lexists(target):
            raise StateError(Reason.EXISTS, f"{target} already exists", next_step="Move or rename it first.")
        try:
            with tempfile.TemporaryDirectory(dir=target.parent, prefix=f".{target.name}.", suffix=".partial") as folder:
                write_folder(plain, Path(folder, "data"), total)
                publish(Path(folder, "data"), target, move="rename")
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{target} can't be written", actual=error.strerror) from None


def replace_header(path: Path, header: DataSetHeader) -> None:
    """Give a sealed file another header of the same data set, without copying the body.

    The new header is first written after the old one. After every step, the footer names a complete header.
    """
    try:
        with exclusive(path, "rewrap"), FileIO(path, "r+") as file:
            if read_sealed(file).digest != header.digest:
                raise RefusedError(Reason.DIGEST, f"{path} is not the data set that the new header describes")
            body_size = header.description.body_size
            final = trailer(header.encoded, body_size)
            end = len(MAGIC) + body_size + len(final)
            spare = max(end, file.seek(-FOOTER_BYTES, os.SEEK_END) + FOOTER_BYTES)
            last = spare + len(header.encoded) + -(spare + len(header.encoded)) % FOOTER_BYTES
            for at, data in (
                (last, file.read(FOOTER_BYTES)),
                (spare, header.encoded),
                (last, footer(spare, len(header.encoded))),
                (end - len(final), final),
            ):
                file.seek(at)
                write_all(file, memoryview(data))
                os.fsync(file.fileno())
            file.truncate(end)
            os.fsync(file.fileno())
        path.with_name(path.name + ".lock").unlink(missing_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} can't be rewritten", actual=error.strerror) from None
