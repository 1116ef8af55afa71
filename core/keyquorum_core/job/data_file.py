"""The preamble of a data file, which names the owner's keys that can open it (docs/spec/data.md).

A data file is ``preamble (4096) ‖ artifact``. The preamble contains a header and the file's own key, wrapped with the
owner's data key. The artifact is encrypted with the file's own key, and bound to the parts of the header that never
change. So a new epoch needs only a new preamble, and the artifact stays as it is. The preamble has a fixed size of one
file system block, so that a copy of the file can share the artifact's blocks with the original.

The preamble of a file under an unconfirmed data key has version 2. It contains the file's key several times, wrapped
with each data key that may be the right one.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV

from keyquorum_core.derivation import KEY_CHECK_SIZE
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import CLUSTER, KEY_ID, PRINCIPAL, SHA256_HEX, check, within
from keyquorum_core.encoding.streams import ByteSource, fill
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.encoding.transcript import transcript
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.job.artifact import KEY_BYTES
from keyquorum_core.job.shared_fields import DATA_PURPOSE

MAGIC: Final = b"keyquorum-data-v1\n"
UNCONFIRMED_MAGIC: Final = b"keyquorum-data-v2\n"
PREAMBLE_BYTES: Final = 4096
PURPOSE: Final = DATA_PURPOSE
MOST_OTHERS: Final = 16
"""The maximum number of additional data keys for an unconfirmed file."""

_WRAP: Final = "AES-256-GCM-SIV"
_CIPHER: Final = "AES256-GCM-HKDF-1MB"
_NONCE_BYTES: Final = 12
_WRAPPED_BYTES: Final = _NONCE_BYTES + KEY_BYTES + 16
_LENGTH_AT: Final = len(MAGIC)
_HEADER_AT: Final = _LENGTH_AT + 2
_MAX_HEADER: Final = 2048
_CLASSIFICATION: Final = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)
_EXPORT_CONTROL: Final = re.compile(r"[A-Za-z0-9. -]{0,64}", re.ASCII)
_KEY_CHECK: Final = re.compile(rf"[0-9a-f]{{{2 * KEY_CHECK_SIZE}}}", re.ASCII)


@dataclass(frozen=True, slots=True)
class KeyName:
    """A data key as the header names it: its epoch, and its key check in hex."""

    epoch: int
    key_check: str

    def __post_init__(self) -> None:
        within(self.epoch, "epoch", 1)
        check(_KEY_CHECK, self.key_check, "key check")


@dataclass(frozen=True, slots=True)
class DataHeader:
    """The header of a data set under a data key, which names its owner and the key that decrypts it.

    The client builds a key request with the purpose ``data`` from it. Raises :class:`MalformedError` for invalid
    values.
    """

    cluster: str
    owner: str
    key_id: str
    epoch: int
    name: str
    """The name of the owner's data key."""
    classification: str
    export_control: str
    file_id: str
    """32 random bytes in hex. They make the associated data of each file unique."""
    key_check: str
    """The key check of the data key in this epoch, in hex."""
    confirmed: bool = True
    """Whether the data key was confirmed when the file's key was wrapped."""
    others: tuple[KeyName, ...] = ()
    """For an unconfirmed file, the additional data keys that can also decrypt it."""

    def __post_init__(self) -> None:
        check(CLUSTER, self.cluster, "cluster")
        check(PRINCIPAL, self.owner, "owner name")
        check(KEY_ID, self.key_id, "key id")
        check(KEY_ID, self.name, "name of the data key")
        check(_CLASSIFICATION, self.classification, "classification")
        check(_EXPORT_CONTROL, self.export_control, "export control class")
        check(SHA256_HEX, self.file_id, "file id")
        if len(set(self.keys)) != len(self.keys) or len(self.others) > (0 if self.confirmed else MOST_OTHERS):
            raise MalformedError(
                Reason.MALFORMED,
                "bad additional data keys",
                expected="none for a confirmed file" if self.confirmed else f"at most {MOST_OTHERS}, each named once",
                actual=len(self.others),
            )

    @property
    def keys(self) -> tuple[KeyName, ...]:
        """All data keys that can decrypt the file, in the order of the wrapped keys."""
        return KeyName(self.epoch, self.key_check), *self.others

    def _lasting(self) -> dict[str, Any]:
        return {
            "cipher": _CIPHER,
            "classification": self.classification,
            "cluster": self.cluster,
            "export_control": self.export_control,
            "file_id": self.file_id,
            "key_id": self.key_id,
            "name": self.name,
            "owner": self.owner,
            "purpose": PURPOSE,
        }

    def to_bytes(self) -> bytes:
        """RFC 8785 JSON."""
        changing: dict[str, Any] = {"epoch": self.epoch, "key_check": self.key_check, "wrap": _WRAP}
        if not self.confirmed:
            changing["others"] = [{"epoch": each.epoch, "key_check": each.key_check} for each in self.others]
        return jcs.dumps(self._lasting() | changing)

    @staticmethod
    def parse(data: bytes, *, confirmed: bool = True) -> DataHeader:
        """Strict inverse of :meth:`to_bytes`; raises :class:`MalformedError`."""
        fields = Fields(loads(data, "data header", max_bytes=_MAX_HEADER, max_depth=3), "data header")
        for member, value in (("cipher", _CIPHER), ("purpose", PURPOSE), ("wrap", _WRAP)):
            fields.literal(member, value)
        header = DataHeader(
            cluster=fields.text("cluster"),
            owner=fields.text("owner"),
            key_id=fields.text("key_id"),
            epoch=fields.integer("epoch"),
            name=fields.text("name"),
            classification=fields.text("classification"),
            export_control=fields.text("export_control", allow_empty=True),
            file_id=fields.text("file_id"),
            key_check=fields.text("key_check"),
            confirmed=confirmed,
            others=() if confirmed else tuple(map(_read_key, fields.list("others", max_items=MOST_OTHERS))),
        )
        fields.done()
        if header.to_bytes() != data:
            raise MalformedError(Reason.MALFORMED, "the data header is not canonical", expected="RFC 8785 JSON")
        return header

    def at(self, epoch: int, key_check: bytes, *, confirmed: bool = True, others: Iterable[KeyName] = ()) -> DataHeader:
        """The header of the same file for another data key."""
        return replace(self, epoch=epoch, key_check=key_check.hex(), confirmed=confirmed, others=tuple(others))

    def binding(self) -> bytes:
        """The associated data of the artifact: the header without the data keys."""
        return transcript("keyquorum/v1/data", jcs.dumps(self._lasting()))

    def wrapping(self) -> bytes:
        """The associated data of the wrapped key: the whole header."""
        return transcript("keyquorum/v1/data-wrap", self.to_bytes())


@dataclass(frozen=True, slots=True)
class Preamble:
    """A header and the file's key, wrapped once for each of the header's data keys: nonce (12) ‖ ciphertext (32) ‖ tag
    (16). It is NOT VERIFIED before :meth:`unwrap`."""

    header: DataHeader
    wrapped: bytes = field(repr=False)

    def to_bytes(self) -> bytes:
        """magic ‖ u16be(length) ‖ header ‖ wrapped keys ‖ zeros, 4096 bytes."""
        magic, header = MAGIC if self.header.confirmed else UNCONFIRMED_MAGIC, self.header.to_bytes()
        return (magic + len(header).to_bytes(2, "big") + header + self.wrapped).ljust(PREAMBLE_BYTES, b"\0")

    @staticmethod
    def parse(data: bytes) -> Preamble:
        """Strict inverse of :meth:`to_bytes`; raises :class:`MalformedError`."""
        if not data.startswith((MAGIC, UNCONFIRMED_MAGIC)):
            raise MalformedError(
                Reason.MALFORMED,
                "this is not a data set",
                expected=repr(MAGIC.decode()),
                actual=ascii(data[: len(MAGIC)]),
                next_step="Give a file from `keyquorum data encrypt` or `keyquorum seal`. For the output of"
                " `keyquorum secret encrypt`, use `keyquorum secret decrypt`.",
            )
        if len(data) != PREAMBLE_BYTES:
            raise MalformedError(
                Reason.MALFORMED,
                "the file is cut off inside its preamble",
                expected=f"{PREAMBLE_BYTES} bytes",
                actual=f"{len(data)} bytes",
            )
        size = int.from_bytes(data[_LENGTH_AT:_HEADER_AT], "big")
        if size > _MAX_HEADER:
            raise MalformedError(
                Reason.TOO_LARGE, "the data header is too large", expected=f"at most {_MAX_HEADER} bytes", actual=size
            )
        header = DataHeader.parse(data[_HEADER_AT : _HEADER_AT + size], confirmed=data.startswith(MAGIC))
        wrapped_at = _HEADER_AT + size
        preamble = Preamble(header, data[wrapped_at : wrapped_at + len(header.keys) * _WRAPPED_BYTES])
        if preamble.to_bytes() != data:
            raise MalformedError(Reason.MALFORMED, "the preamble does not end in zeros", expected="zeros")
        return preamble

    def unwrap(self, data_key: bytes | bytearray, number: int = 0) -> bytes:
        """The file's own key, 32 bytes. ``number`` is the index of ``data_key`` in :attr:`DataHeader.keys`.

        Raises :class:`RefusedError` (``UNSEAL``) for another key or header.
        """
        wrapped = self.wrapped[number * _WRAPPED_BYTES : (number + 1) * _WRAPPED_BYTES]
        nonce, sealed = wrapped[:_NONCE_BYTES], wrapped[_NONCE_BYTES:]
        try:
            return AESGCMSIV(data_key).decrypt(nonce, sealed, self.header.wrapping())
        except (InvalidTag, ValueError):
            raise RefusedError(
                Reason.UNSEAL,
                "the file's key does not unwrap",
                expected="an unchanged header, and the data key that it names",
                actual="a changed header, or another key",
                next_step="Restore the file from a backup, because its header was changed.",
            ) from None


def wrap_key(
    header: DataHeader,
    file_key: bytes,
    *data_keys: bytes | bytearray,
    rng: Callable[[int], bytes] = secrets.token_bytes,
) -> Preamble:
    """Wraps ``file_key`` (32 bytes) with each of ``data_keys`` (32 bytes), which must be in the order of the header."""
    if any(len(each) != KEY_BYTES for each in (file_key, *data_keys)) or len(data_keys) != len(header.keys):
        raise MalformedError(
            Reason.MALFORMED, "bad keys to wrap", expected=f"{len(header.keys)} data keys, {KEY_BYTES} bytes each"
        )
    wrapped = b""
    for each in data_keys:
        nonce = rng(_NONCE_BYTES)
        wrapped += nonce + AESGCMSIV(each).encrypt(nonce, file_key, header.wrapping())
    return Preamble(header, wrapped)


def _read_key(item: object) -> KeyName:
    fields = Fields(item, "additional data key")
    found = KeyName(fields.integer("epoch"), fields.text("key_check"))
    fields.done()
    return found


def read_preamble(source: ByteSource) -> Preamble:
    """Reads the preamble, NOT VERIFIED. The artifact then follows in ``source``. Raises :class:`MalformedError`."""
    front = bytearray(PREAMBLE_BYTES)
    size = fill(source, memoryview(front))
    return Preamble.parse(bytes(front[:size]))
