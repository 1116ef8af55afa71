"""A stanza: age's file key, sealed like the key of a data set without a body.

Anyone may encrypt, so a stanza is not signed. Its owner signs a header for it when it asks the custodians.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from keyquorum.secrets.age.recipient import RecipientFile
from keyquorum_core.datasets.header import DataSetDescription, SealedBodyKey, seal_key
from keyquorum_core.datasets.sealing_key import MAX_SEEDS, SealingKey
from keyquorum_core.encoding.names import KEY_ID
from keyquorum_core.errors import MalformedError, Reason

TYPE: Final = "keyquorum"
FILE_KEY_BYTES: Final = 16
_NAME: Final = "age"
_WRAPPED_BYTES: Final = 48
_NUMBER: Final = re.compile("[1-9][0-9]{0,14}")


@dataclass(frozen=True, slots=True)
class Stanza:
    """``sealed`` opens only with exactly this ``description``."""

    description: DataSetDescription
    sealed: SealedBodyKey = field(repr=False)

    @staticmethod
    def of(file_key: bytes, to: RecipientFile, key: SealingKey) -> Stanza:
        """Raises :class:`MalformedError` if ``file_key`` has the wrong size."""
        if len(file_key) != FILE_KEY_BYTES:
            raise MalformedError(Reason.MALFORMED, "bad file key", expected=f"{FILE_KEY_BYTES} bytes")
        about = DataSetDescription(
            key.roster.cluster,
            to.owner,
            to.owner_identity,
            _NAME,
            to.classification,
            to.export_control,
            body_sha256=secrets.token_hex(32),  # so each file has a digest, and needs a release, of its own
        )
        return Stanza(about, seal_key(about, file_key + bytes(16), key))

    @property
    def arguments(self) -> list[str]:
        return [TYPE, self.sealed.key_id, str(self.sealed.epoch), str(self.sealed.parts)]

    @property
    def body(self) -> bytes:
        about = self.description.payload()
        return len(about).to_bytes(2, "big") + about + self.sealed.wrapped_key + self.sealed.table

    @staticmethod
    def parse(arguments: Sequence[str], body: bytes) -> Stanza:
        """NOT VERIFIED. Raises :class:`MalformedError`."""
        if len(arguments) != 4 or not KEY_ID.fullmatch(arguments[1]) or not all(map(_NUMBER.fullmatch, arguments[2:])):
            raise _bad("a key, an epoch and a number of parts")
        end, parts = 2 + int.from_bytes(body[:2], "big"), int(arguments[3])
        about, table = DataSetDescription.parse(body[2:end]), body[end + _WRAPPED_BYTES :]
        if parts > MAX_SEEDS or not table or len(table) % parts:
            raise _bad("parts of equal size")
        # An attacker could have the owner sign a header for a real data set or job, and ask for its key.
        if (about.name, about.layout, about.body_size) != (_NAME, "file", 0):
            raise _bad(f"a description with the name {_NAME}, and no body")
        return Stanza(
            about, SealedBodyKey(arguments[1], int(arguments[2]), parts, body[end : end + _WRAPPED_BYTES], table)
        )


def _bad(expected: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, "the file's stanza for keyquorum is damaged", expected=expected)
