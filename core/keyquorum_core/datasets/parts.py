"""The opened parts of data sets in a custodian's share, and how a recipient makes keys of them (docs/spec/data-set.md).

The recipient checks each part against the hash in the header. So one honest holder of each seed is enough, and a wrong
part proves that its sender lied.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from keyquorum_core.job.manifest import Manifest

_PART: Final = struct.Struct(">BB32s")


@dataclass(frozen=True, slots=True)
class DataInput:
    """The exact bytes of a header in a request, and of its grant if the data belongs to another owner."""

    header: bytes
    grant: bytes = b""


def job_inputs(manifest: Manifest, supplied: Sequence[DataInput]) -> tuple[DataInput, ...]:
    """The inputs of a release to a worker: the job's sealed key if it has one, then those from the coordinator.

    Raises :class:`RefusedError` (``DIGEST``) unless there is one for each data set of the job.
    """
    options = manifest.options
    if len(supplied) != len(options.data_sets):
        raise RefusedError(
            Reason.DIGEST,
            "the coordinator did not send one header for each data set of the job",
            expected=len(options.data_sets),
            actual=len(supplied),
        )
    return (DataInput(options.sealed_key), *supplied) if options.sealed_key else tuple(supplied)


def inputs_digest(inputs: Sequence[DataInput]) -> bytes:
    """Identifies the exact headers and grants of a release: 32 bytes."""
    return H("keyquorum/v1/data-inputs", *(data for each in inputs for data in (each.header, each.grant)))


def encode_parts(digest: bytes, parts: Sequence[Mapping[int, bytes]]) -> bytes:
    """The end of a custodian's share: the digest of the inputs that it checked, and its parts of each."""
    return digest + b"".join(
        _PART.pack(number, index, part) for number, own in enumerate(parts) for index, part in sorted(own.items())
    )


class DataSetParts:
    """Collects the parts of the data sets of one release. Raises the errors of :meth:`DataSetHeader.open`.

    With ``gives_key``, the key of the first input is the key that the release is for.
    """

    def __init__(self, inputs: Sequence[DataInput], *, gives_key: bool = False) -> None:
        self.gives_key = gives_key
        self.inputs = tuple(inputs)
        self.headers = tuple(DataSetHeader.open(each.header) for each in inputs)
        self._digest = inputs_digest(inputs)
        self._found: list[dict[int, bytes]] = [{} for _ in inputs]

    def add(self, encoded: bytes) -> str:
        """Takes the right parts from a signed share. Returns why its custodian is to blame, or nothing.

        Raises :class:`RefusedError` if the share is for other inputs, because the coordinator can cause that. This also
        ensures that a worker enforces the same grants that the custodians checked.
        """
        if not encoded:
            raise RefusedError(
                Reason.UNSUPPORTED,
                "the answer has no parts of data sets",
                next_step="Upgrade the custodian and the coordinator.",
            )
        if encoded[:32] != self._digest:
            raise RefusedError(Reason.DIGEST, "the custodian was shown other headers or grants than this recipient")
        if (len(encoded) - 32) % _PART.size:
            return "its parts are malformed"
        wrong = ""
        for number, index, part in _PART.iter_unpack(encoded[32:]):
            if number < len(self.headers) and self.headers[number].is_part(index, part):
                self._found[number][index] = part
            else:
                wrong = f"its part {index} does not have the hash in the header"
        return wrong

    @property
    def missing(self) -> tuple[str, ...]:
        """The names of the data sets that still lack a part."""
        pairs = zip(self.headers, self._found, strict=True)
        return tuple(header.description.name for header, found in pairs if len(found) < len(header.entries))

    def key(self, number: int) -> bytes:
        """The key of input ``number``. SECRET. Raises the error of :meth:`DataSetHeader.unwrap`."""
        return self.headers[number].unwrap(self._found[number])


class SameKeys:
    """Compares the data keys of each renewal with those of the first release. It keeps only their hash."""

    def __init__(self) -> None:
        self._first = b""

    def require(self, parts: DataSetParts) -> None:
        """Raises :class:`RefusedError` (``UNSEAL``). A rewrapped header has the same key, so it passes."""
        found = hashlib.sha256()
        for number in range(len(parts.headers)):
            with suppress(RefusedError):  # in the first release, the reader of that data reports it
                found.update(parts.key(number))
        self._first = self._first or found.digest()
        # A quorum of the job's epoch could replace the header of a later epoch's data by one that it can open.
        if not hmac.compare_digest(found.digest(), self._first):
            raise RefusedError(Reason.UNSEAL, "the renewal gives other keys for the data sets than the first release")
