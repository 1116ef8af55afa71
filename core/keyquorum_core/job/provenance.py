"""The provenance of prepared data: a signed statement about the preparation, and its summary in a manifest.

The owner signs a :class:`ProvenanceStatement` when data was prepared locally. It says which pipeline made which file
from which inputs, names the columns before and after, and says how much privacy budget was spent. A :class:`Provenance`
is the summary in the manifest, with the statement's digest. Policies use it for decisions. Both are only claims of the
owner: the owner is responsible for them, but they prove nothing. Exact bytes: docs/spec/provenance.md.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.encoding.names import SHA256_HEX, is_printable
from keyquorum_core.encoding.record_fields import (
    Count,
    FieldKind,
    JsonRecord,
    Sha256,
    Time,
    check_members,
    read_members,
    string,
    text,
    texts,
    write_members,
)
from keyquorum_core.encoding.strict_json import Fields

PROVENANCE_TYPE: Final = "application/vnd.keyquorum.provenance.v1+json"
MAX_PROVENANCE: Final = 64
"""The maximum number of prepared files in a manifest."""
MAX_COLUMNS: Final = 1024
_COLUMN: Final = FieldKind(
    "1…128 printable characters", lambda value: isinstance(value, str) and 0 < len(value) <= 128 and is_printable(value)
)
_COLUMNS: Final = texts(_COLUMN, MAX_COLUMNS, in_order=False)
_INPUTS: Final = texts(text(SHA256_HEX), 1024, 1, in_order=False)
_MAX_STATEMENT: Final = 1 << 20


def _sort(record: object, *names: str) -> None:
    for name in names:
        object.__setattr__(record, name, tuple(sorted(getattr(record, name))))


@dataclass(frozen=True, slots=True, order=True)
class Provenance:
    """The provenance of one prepared file, as a manifest contains it. Digests are lower-case hex SHA-256.

    ``epsilon_micro`` is the differential-privacy budget that was spent on the file, in millionths, rounded up; 0 for
    none. ``columns`` are the names of the remaining columns. The constructor sorts them.
    """

    subject: Annotated[str, string(1024)]
    statement_sha256: Sha256
    pipeline_sha256: Sha256
    columns: Annotated[tuple[str, ...], _COLUMNS]
    epsilon_micro: Count

    def __post_init__(self) -> None:
        check_members(self, "provenance")
        _sort(self, "columns")

    def as_json(self) -> dict[str, object]:
        return write_members(self)

    @staticmethod
    def read(value: object) -> Provenance:
        """Reads one item of the manifest's ``provenance``. Raises :class:`MalformedError`."""
        return read_members(Provenance, Fields(value, "manifest provenance"))


@dataclass(frozen=True, slots=True)
class ProvenanceStatement(JsonRecord, SignedRecord):
    """A statement about one run of a pipeline. ``output_sha256`` is also the digest in the manifest's subjects."""

    NAME: ClassVar[str] = "provenance statement"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = (PROVENANCE_TYPE,)
    MAX_ENVELOPE: ClassVar[int] = 2 * _MAX_STATEMENT
    MAX_BYTES: ClassVar[int] = _MAX_STATEMENT

    pipeline_sha256: Sha256
    inputs: Annotated[tuple[str, ...], _INPUTS]
    output_sha256: Sha256
    columns_in: Annotated[tuple[str, ...], _COLUMNS]
    columns_out: Annotated[tuple[str, ...], _COLUMNS]
    rows_in: Count
    rows_out: Count
    epsilon_micro: Count
    tool: Annotated[str, text("[A-Za-z0-9][A-Za-z0-9 ./+_-]{0,63}")]
    """The name and version of the tool."""
    issued_at: Time

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        _sort(self, "inputs", "columns_in", "columns_out")

    def entry(self, subject: str) -> Provenance:
        """The summary of this statement for a manifest in which the file's name is ``subject``."""
        digest = hashlib.sha256(self.payload()).hexdigest()
        return Provenance(subject, digest, self.pipeline_sha256, self.columns_out, self.epsilon_micro)
