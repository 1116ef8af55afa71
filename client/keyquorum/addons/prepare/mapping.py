"""Reads the mapping from tokens to values, which only its owner can decrypt (docs/spec/provenance.md).

Its plaintext is an Arrow IPC stream with the columns ``domain``, ``token`` and ``value``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import BinaryIO, Final

from keyquorum.addons.prepare.string_stream import read_batches
from keyquorum.data.formats.mapping_header import MappingHeader
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import DecryptingReader

COLUMNS: Final = ("domain", "token", "value")


def read_mapping(file: BinaryIO, header: MappingHeader, key: bytes) -> Mapping[str, str]:
    """Returns the value of each token, in all domains.

    Raises :class:`RefusedError` (``ARTIFACT``) if the file was changed or was encrypted with another key.
    """
    out: dict[str, str] = {}
    with DecryptingReader(key, file, header.associated_data()) as reader:
        for _, tokens, values in read_batches(reader.read, COLUMNS):
            for token, value in zip(tokens, values, strict=True):
                if out.setdefault(token, value) != value:
                    raise RefusedError(
                        Reason.DIGEST, "two values have the same token", expected="one value for each token"
                    )
        while reader.read(1 << 20):
            raise MalformedError(Reason.MALFORMED, "the mapping has data after its end", expected="no more data")
    return out
