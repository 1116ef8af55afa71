"""The data notice: an owner signs which data files depend on an epoch, so that it is not erased too early.

While files are registered, or the owner's date has not come, a custodian that has the notice takes no part in a
destruction that the key's policy orders. A destruction needs every custodian, so one honest custodian with the notice
is enough. The operators can still order it. Exact bytes and rules: docs/spec/data-notice.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from keyquorum_core.encoding.names import PRINCIPAL, SHA256_HEX
from keyquorum_core.encoding.record_fields import (
    Cluster,
    JsonRecord,
    KeyId,
    Time,
    integer,
    one_of,
    text,
    texts,
)
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.times import moment

REGISTER: Final = "register"
DEREGISTER: Final = "deregister"
POSTPONE: Final = "postpone"
MAX_FILES: Final = 1000
LONGEST_POSTPONEMENT: Final = 366 * 86400
"""The most seconds from a notice to the date that it asks for. The owner can ask again; operators can always decide."""
SLOTS_PREFIX: Final = b"kq-slots".hex()
"""The beginning of each :func:`slots_file`."""
HEADER_PREFIX: Final = b"kq-nonce".hex()
"""The beginning of the id in a header, if its file is registered only as :func:`content_file`."""
KEY_PREFIX: Final = b"kq-deriv".hex()
"""The beginning of each :func:`derived_key_id`."""
_CONTENT_PREFIX: Final = b"kq-bytes".hex()
_RECIPIENT_PREFIX: Final = b"kq-agerc".hex()
_SKEW: Final = 300


def slots_file(owner: str, name: str) -> str:
    """The file id that stands for all small ciphertexts of an owner with this name."""
    return (SLOTS_PREFIX + H("keyquorum/v1/slots-file", owner.encode(), name.encode()).hex())[:64]


def content_file(preamble: bytes, artifact_blake3: bytes) -> str:
    """The file id of a file under a data key. It covers each of its bytes, so no other file has it."""
    return (_CONTENT_PREFIX + H("keyquorum/v1/content-file", preamble, artifact_blake3).hex())[:64]


def recipient_file(sha256: bytes) -> str:
    """The file id that stands for all age files of the recipient whose public file has this digest."""
    return (_RECIPIENT_PREFIX + H("keyquorum/v1/recipient-file", sha256).hex())[:64]


def derived_key_id(purpose: str, name: str) -> str:
    """Return the id under which a derived key is registered, for ``data_register`` and ``data_deregister``.

    ``purpose`` and ``name`` are the arguments of ``derive_key``. The purpose of a data key is ``data``.
    """
    return (KEY_PREFIX + H("keyquorum/v1/derived-key-file", purpose.encode(), name.encode()).hex())[:64]


def has_kind(file_id: str) -> bool:
    """Whether the id begins with the prefix of a kind. The ids of release 0.2 have none."""
    return file_id.startswith((SLOTS_PREFIX, HEADER_PREFIX, KEY_PREFIX, _CONTENT_PREFIX, _RECIPIENT_PREFIX))


@dataclass(frozen=True, slots=True)
class DataNotice(JsonRecord):
    """An owner's notice about its data under one epoch. Raises :class:`MalformedError` for invalid values.

    ``change`` is one of three words:

    - ``register``: the epoch opens these ``files``. Each is the id of a file, or of another thing that needs it.
    - ``deregister``: it no longer does. Without ``files``, this is about all files registered before.
    - ``postpone``: the epoch must not be erased before ``until`` (unix seconds). 0 withdraws an earlier date.
    """

    NAME: ClassVar[str] = "data notice"
    MAX_BYTES: ClassVar[int] = 128 << 10

    cluster: Cluster
    key_id: KeyId
    epoch: Annotated[int, integer(1)]
    owner: Annotated[str, text(PRINCIPAL)]
    number: Annotated[int, integer(1)]
    """The owner's clock in milliseconds. For each file, and for the date, the highest number counts. So notices can
    arrive in any order, and more than once."""
    change: Annotated[str, one_of((REGISTER, DEREGISTER, POSTPONE))]
    files: Annotated[tuple[str, ...], texts(text(SHA256_HEX), MAX_FILES)] = ()
    until: Time = 0

    def __post_init__(self) -> None:
        JsonRecord.__post_init__(self)
        if (self.change == REGISTER and not self.files) or (self.change == POSTPONE and self.files):
            raise MalformedError(
                Reason.MALFORMED,
                f"{self.NAME}: bad list of files",
                expected=f"1…{MAX_FILES} files to register, none to postpone",
                actual=f"{self.change}, {len(self.files)} files",
            )
        latest = self.number // 1000 + LONGEST_POSTPONEMENT if self.change == POSTPONE else 0
        if self.until > latest:
            raise MalformedError(
                Reason.MALFORMED,
                f"{self.NAME}: bad date",
                expected=f"at most {moment(latest)}" if latest else "no date",
                actual=moment(self.until),
                next_step="Ask for an earlier date, and ask again before it.",
            )

    @property
    def slot_files(self) -> list[str]:
        """Those of the files that stand for small ciphertexts."""
        return [each for each in self.files if each.startswith(SLOTS_PREFIX)]

    @property
    def waits(self) -> bool:
        """Whether it releases an epoch of small ciphertexts. That takes effect only after a waiting period."""
        return self.change == DEREGISTER and bool(self.slot_files)

    def check_time(self, now: int) -> None:
        """Raises :class:`RefusedError` (``NOT_YET_VALID``) if the notice is from the future: no later notice would
        count."""
        if self.number // 1000 > now + _SKEW:
            raise RefusedError(
                Reason.NOT_YET_VALID,
                "the data notice has a date in the future",
                expected=f"at most {moment(now + _SKEW)}",
                actual=moment(self.number // 1000),
                next_step="Correct the clock of the machine that signed it.",
            )
