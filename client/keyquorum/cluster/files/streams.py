"""Reads from and writes to something that is either a path or an open binary file."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO, FileIO
from pathlib import Path

from keyquorum.cluster.files.outputs import outputs
from keyquorum_core.encoding.streams import ByteSink, ByteSource
from keyquorum_core.errors import Reason, UnavailableError

DataSource = str | os.PathLike[str] | bytes | ByteSource
"""A path, the data itself, or an open binary file. An open file is read to its end and not closed."""
DataSink = str | os.PathLike[str] | ByteSink
"""The path of a new file, or an open binary file. After an error, discard what was written to an open file."""


@contextmanager
def reading(source: DataSource) -> Iterator[ByteSource]:
    if isinstance(source, str | os.PathLike):
        with open_file(source) as file:
            yield file
    else:
        yield BytesIO(source) if isinstance(source, bytes) else source


@contextmanager
def open_file(source: str | os.PathLike[str]) -> Iterator[FileIO]:
    try:
        file = FileIO(source)
    except OSError as error:
        raise UnavailableError(Reason.NOT_FOUND, f"{source} can't be read", actual=error.strerror) from None
    with file:
        try:
            yield file
        except OSError as error:
            raise UnavailableError(Reason.STORAGE, f"{source} can't be read", actual=error.strerror) from None


@contextmanager
def writing(sink: DataSink) -> Iterator[ByteSink]:
    """An open file for ``sink``. If ``sink`` is a path, the file appears there when the block ends without an error."""
    if not isinstance(sink, str | os.PathLike):
        yield sink
        return
    with outputs() as files:
        try:
            yield files.create(Path(sink))
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE, f"{sink} can't be written, or its source can't be read", actual=error.strerror
            ) from None
        files.publish()
