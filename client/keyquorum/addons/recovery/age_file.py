"""Reads a file of age (C2SP's ``age``), binary or armored. age itself would ask a cluster for the file key."""

from __future__ import annotations

import base64
import binascii
import hmac
import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import IO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from keyquorum.addons.recovery.locked_items import Locked, first_that_opens, require_owner
from keyquorum.cluster.files.streams import open_file, writing
from keyquorum.secrets.age.plugin import AgeConversation
from keyquorum.secrets.age.stanza import FILE_KEY_BYTES, TYPE, Stanza
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets.header import sign_header
from keyquorum_core.derivation import hkdf_sha256
from keyquorum_core.encoding.streams import write_all
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.items import SealedKey

_VERSION: Final = b"age-encryption.org/v1\n"
_BEGIN: Final = b"-----BEGIN AGE ENCRYPTED FILE-----"
_END: Final = b"-----END AGE ENCRYPTED FILE-----"
FIRST_LINES: Final = (_VERSION, _BEGIN)
_MAX_HEADER: Final = 8 << 20
_MAX_ARMORED: Final = 256 << 20
_MAX_STANZAS: Final = 8
_NONCE_BYTES: Final = 16
_SEALED_CHUNK: Final = (64 << 10) + 16


@dataclass(frozen=True, slots=True)
class AgeHeader:
    """``stanzas`` are those for keyquorum. ``mac`` is in base64, and covers the bytes ``covered``."""

    stanzas: tuple[Stanza, ...]
    covered: bytes
    mac: bytes

    @staticmethod
    def read(file: IO[bytes]) -> AgeHeader:
        """NOT VERIFIED. The file is then at its payload. Raises :class:`MalformedError`."""
        if file.readline(len(_VERSION)) != _VERSION:
            raise _damaged()
        text = bytearray()
        while not (line := file.readline(_MAX_HEADER)).startswith(b"--- "):
            text += line
            if not line or len(text) > _MAX_HEADER:
                raise _damaged()
        # A header's stanzas have the form of the messages to a plugin.
        source = io.BytesIO(text)
        messages = AgeConversation(source, io.BytesIO())
        stanzas = []
        while source.tell() < len(text):
            try:
                message = messages.read()
            except MalformedError:
                raise _damaged() from None
            if message.command == TYPE:
                stanzas.append(Stanza.parse([TYPE, *message.arguments], message.body))
        return AgeHeader(tuple(stanzas), _VERSION + text + b"---", line[4:].rstrip(b"\n"))

    def verify(self, file_key: bytes) -> None:
        """Raises :class:`RefusedError` (``ARTIFACT``)."""
        mac = hmac.digest(hkdf_sha256(file_key, salt=b"", info=b"header", length=32), self.covered, "sha256")
        if not hmac.compare_digest(base64.b64encode(mac).rstrip(b"="), self.mac):
            raise RefusedError(Reason.ARTIFACT, "the header of the age file was changed")


def locked_age_file(path: Path, name: str, owner: LoadedKeys) -> Locked:
    """The owner signs a header for each of its stanzas, as it does for a running cluster."""
    with _unarmored(path) as file:
        stanzas = AgeHeader.read(file).stanzas
    if not stanzas:
        raise RefusedError(Reason.RECIPIENT, "this age file has no recipient of keyquorum")
    own = [stanza for stanza in stanzas if stanza.description.owner == owner.name][:_MAX_STANZAS]
    require_owner((own or stanzas)[0].description.owner, owner.name)
    items = tuple(SealedKey(sign_header(stanza.description, stanza.sealed, owner.identity)) for stanza in own)

    def open_(keys: Keys, out: Path) -> Sequence[str]:
        file_key = first_that_opens(items, keys.unsealed)[:FILE_KEY_BYTES]
        with _unarmored(path) as file, writing(out) as sink:
            AgeHeader.read(file).verify(file_key)
            for chunk in _chunks(file, file_key):
                write_all(sink, memoryview(chunk))
        return ()

    return Locked(name, items, open_)


@contextmanager
def _unarmored(path: Path) -> Iterator[IO[bytes]]:
    with open_file(path) as raw, io.BufferedReader(raw) as file:
        if file.peek(len(_VERSION)).startswith(_VERSION):
            yield file
            return
        text = file.read(_MAX_ARMORED + 1)
    if len(text) > _MAX_ARMORED:
        raise MalformedError(Reason.TOO_LARGE, "the armored file is too large", expected=f"{_MAX_ARMORED} bytes")
    digits = text.strip().removeprefix(_BEGIN).removesuffix(_END)
    try:
        binary = base64.b64decode(digits.translate(None, b"\r\n"), validate=True)
    except binascii.Error:
        raise _damaged() from None
    yield io.BytesIO(binary)


def _chunks(file: IO[bytes], file_key: bytes) -> Iterator[bytes]:
    """The plaintext of the payload. Raises :class:`RefusedError` (``ARTIFACT``)."""
    cipher = ChaCha20Poly1305(hkdf_sha256(file_key, salt=file.read(_NONCE_BYTES), info=b"payload", length=32))
    sealed = file.read(_SEALED_CHUNK)
    for number in count():
        following = file.read(_SEALED_CHUNK)
        is_last = not following
        try:
            yield cipher.decrypt(number.to_bytes(11, "big") + bytes([is_last]), sealed, None)
        except InvalidTag:
            raise RefusedError(Reason.ARTIFACT, "the age file was changed or cut") from None
        if is_last:
            return
        sealed = following


def _damaged() -> MalformedError:
    return MalformedError(Reason.MALFORMED, "the age file is cut or damaged", next_step="Copy the file again.")
