"""An age recipient: a public file with a sealing key, and a short text that names the file by its digest."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar, Final

from keyquorum.cluster.files.profiles import default_profile
from keyquorum.secrets.age import bech32
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.datasets.sealing_key import MAX_KEY_FILE, SealingKey
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import JsonRecord, Time, binary, one_of, text
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_core.job.data_notice import recipient_file
from keyquorum_core.times import moment
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes

FILE_TYPE: Final = "keyquorum-age-recipient-v1"
SUFFIX: Final = ".kqage"
_PREFIX: Final = "age1keyquorum"
_VERSION: Final = b"\x01"
_FOLDERS: Final = "KEYQUORUM_RECIPIENTS"


@dataclass(frozen=True, slots=True)
class RecipientFile(JsonRecord):
    """Whose files these are, and until when they may be sealed to the epoch of ``sealing_key``, a ``.kqpub`` file."""

    NAME: ClassVar[str] = "age recipient"
    MAX_BYTES: ClassVar[int] = 2 * MAX_KEY_FILE

    type: Annotated[str, one_of((FILE_TYPE,))]
    owner: Annotated[str, text(PRINCIPAL)]
    owner_identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    classification: Annotated[str, text("[a-z0-9-]{1,32}")]
    export_control: Annotated[str, text("[A-Za-z0-9. -]{0,64}")]
    not_after: Time
    sealing_key: Annotated[bytes, binary(MAX_KEY_FILE)] = field(repr=False)

    def require_current(self, now: int) -> None:
        """Raises :class:`RefusedError` (``EXPIRED``)."""
        # Without a network, only this date stops encrypting to an epoch that was retired for a reason.
        if now >= self.not_after:
            raise RefusedError(
                Reason.EXPIRED,
                f"this recipient of {self.owner} expired on {moment(self.not_after)}",
                next_step=f"Ask {self.owner} for a new one: keyquorum age recipient",
            )


@dataclass(frozen=True, slots=True)
class AgeRecipient:
    """A recipient for age. ``encoded`` is the content of its public file, which every encrypting machine needs."""

    key_id: str
    epoch: int
    not_after: int
    """The expiry, in unix seconds."""
    encoded: bytes = field(repr=False)

    @property
    def digest(self) -> str:
        """The SHA-256 of the file."""
        return hashlib.sha256(self.encoded).hexdigest()

    @property
    def id(self) -> str:
        """The registration's id. The custodians retain the epoch until the owner deregisters it."""
        return recipient_file(bytes.fromhex(self.digest))

    @property
    def text(self) -> str:
        """The string to pass to ``age -r``."""
        return bech32.encode(_PREFIX, _VERSION + bytes.fromhex(self.digest))

    def require_ended(self, now: int) -> None:
        """Raise :class:`StateError` (``STATE``) if the recipient can still be used to encrypt."""
        # It would go on encrypting to an erased epoch, and no one could open those files.
        if now < self.not_after:
            raise StateError(
                Reason.STATE,
                f"this recipient encrypts until {moment(self.not_after)}",
                next_step=f"Wait until then. If no one uses it any more, deregister it with --digest {self.id}"
                f" --key {self.key_id} --epoch {self.epoch}.",
            )

    def save(self, folder: str | os.PathLike[str] | None = None) -> Path:
        """Write the file into a folder, by default where the plugin finds it for this user. Returns its path."""
        path = Path(_own_folder() if folder is None else folder, _name(self.digest))
        make_folder(path.parent)
        replace_file(path, self.encoded)
        return path


def registered_by(path: Path) -> AgeRecipient:
    """The recipient with this public file. Raises ``MALFORMED`` and the errors of reading a file."""
    content = _read(path)
    file = RecipientFile.parse(content)
    key = SealingKey.open(file.sealing_key)
    return AgeRecipient(key.key_id, key.epoch, file.not_after, content)


def _read(path: Path) -> bytes:
    """Editors and tools for configuration add a final newline. The digest does not cover it."""
    return read_bytes(path, "the recipient's file", RecipientFile.MAX_BYTES).rstrip(b"\r\n")


def _own_folder() -> Path:
    return default_profile().with_name("recipients")


def _name(digest: str) -> str:
    return f"{digest[:16]}{SUFFIX}"


def find_recipient(recipient: str) -> RecipientFile:
    """The file that a recipient names. Raises ``MALFORMED``, ``NOT_FOUND`` and ``DIGEST``."""
    data = bech32.decode(_PREFIX, recipient)
    if len(data) != 33 or data[:1] != _VERSION:
        raise MalformedError(Reason.UNSUPPORTED, "this recipient is from a later release", next_step="Upgrade.")
    digest = data[1:].hex()
    named = [Path(each) for each in os.environ.get(_FOLDERS, "").split(os.pathsep) if each]
    folders = [*named, _own_folder()]  # age does not start its plugins in the user's working directory
    path = next((each / _name(digest) for each in folders if os.path.isfile(each / _name(digest))), None)
    if path is None:
        raise UnavailableError(
            Reason.NOT_FOUND,
            f"the recipient's public file {_name(digest)} is missing",
            next_step=f"Get it from its owner. Put it into {_own_folder()}, or set {_FOLDERS} to the absolute path of"
            " its folder.",
        )
    content = _read(path)
    # Whoever can write to one of these folders could have files sealed to custodians of its own.
    if hashlib.sha256(content).hexdigest() != digest:
        raise RefusedError(
            Reason.DIGEST, f"{path} is not the file that the recipient names", next_step="Get it again from its owner."
        )
    return RecipientFile.parse(content)
