"""Writes a token mapping, in the format that :mod:`keyquorum.addons.prepare.mapping` describes and reads."""

from __future__ import annotations

import io
from typing import Any, BinaryIO, Final

import pyarrow as pa
import pyarrow.ipc as ipc

from keyquorum.addons.prepare.mapping import COLUMNS
from keyquorum.data.formats.mapping_header import MappingHeader
from keyquorum_core.job.artifact import EncryptingWriter

_SCHEMA: Final = pa.schema([(name, pa.string()) for name in COLUMNS])


class MappingWriter:
    """Writes a mapping in batches. The file is complete only after :meth:`close`."""

    def __init__(self, file: BinaryIO, header: MappingHeader, key: bytes) -> None:
        file.write(header.preamble())
        self._cipher = EncryptingWriter(key, file, header.associated_data())
        self._stream = ipc.new_stream(pa.PythonFile(_Writable(self._cipher), mode="w"), _SCHEMA)

    def add(self, domain: str, tokens: list[str], values: Any) -> None:
        """Adds pairs. ``values`` is an Arrow array of strings, as long as ``tokens``."""
        domains = pa.array([domain], pa.string()).take(pa.array([0] * len(tokens), pa.int8()))
        self._stream.write_batch(pa.record_batch([domains, pa.array(tokens, pa.string()), values], schema=_SCHEMA))

    def close(self) -> None:
        self._stream.close()
        self._cipher.close()

    def abort(self) -> None:
        """Stops writing and leaves the file incomplete. After :meth:`close` this does nothing."""
        self._cipher.abort()


class _Writable(io.RawIOBase):
    def __init__(self, cipher: EncryptingWriter) -> None:
        self._cipher = cipher

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        return self._cipher.write(data)
