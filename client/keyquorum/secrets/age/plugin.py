"""The two conversations between age and a plugin, as C2SP's ``age-plugin`` specifies them."""

from __future__ import annotations

import base64
import binascii
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import IO, Final

from keyquorum.secrets.age import bech32
from keyquorum.secrets.age.recipient import find_recipient
from keyquorum.secrets.age.stanza import TYPE, Stanza
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, printable

_IDENTITY: Final = "age-plugin-keyquorum-"
_COLUMNS: Final = 64
_MAX_LINE: Final = 1 << 16
_MAX_INPUT: Final = 64 << 20
_MAX_TRIED: Final = 8
"""Stanzas of one file that are opened. Each is a release, so a hostile file could use up the owner's quota."""

Opener = Callable[[str, Stanza], bytes | None]
"""Gets an identity's profile and a stanza. Returns the file key, or None if the stanza is for someone else."""


@dataclass(frozen=True, slots=True)
class Message:
    """``body`` may be SECRET."""

    command: str
    arguments: Sequence[str]
    body: bytes = field(repr=False)


class AgeConversation:
    """Messages from and to age. Methods raise :class:`MalformedError` if age breaks the protocol, or has ended."""

    def __init__(self, incoming: IO[bytes], outgoing: IO[bytes]) -> None:
        self._incoming = incoming
        self._outgoing = outgoing
        self._left = _MAX_INPUT

    def _line(self) -> bytes:
        line = self._incoming.readline(_MAX_LINE)
        self._left -= len(line)
        if not line.endswith(b"\n") or not line.isascii() or self._left < 0:
            raise _broken()
        return line[:-1]

    def read(self) -> Message:
        arrow, *words = self._line().decode().split(" ")
        lines = [self._line()]
        while len(lines[-1]) == _COLUMNS:
            lines.append(self._line())
        text = b"".join(lines)
        try:
            body = base64.b64decode(text + b"=" * (-len(text) % 4), validate=True)
        except binascii.Error:
            raise _broken() from None
        if arrow != "->" or not words or len(lines[-1]) > _COLUMNS:
            raise _broken()
        return Message(words[0], words[1:], body)

    def first_phase(self) -> Iterator[Message]:
        while (message := self.read()).command != "done":
            yield message

    def send(self, *words: object, body: bytes = b"") -> None:
        text = base64.b64encode(body).rstrip(b"=")
        lines = [text[at : at + _COLUMNS] for at in range(0, len(text) + 1, _COLUMNS)]
        self._outgoing.write(b"\n".join([" ".join(map(str, ("->", *words))).encode(), *lines, b""]))
        self._outgoing.flush()

    def ask(self, *words: object, body: bytes = b"") -> Message:
        self.send(*words, body=body)
        return self.read()

    def secret(self, prompt: str) -> str:
        """Has age ask the user. Raises :class:`RefusedError` (``PASSPHRASE``) if it cannot."""
        answer = self.ask("request-secret", body=prompt.encode())
        if answer.command != "ok" or not answer.body:
            raise RefusedError(
                Reason.PASSPHRASE, "a passphrase is needed", next_step="Set KEYQUORUM_PASSPHRASE, or use a terminal."
            )
        return answer.body.decode(errors="replace")

    def refuse(self, error: KeyquorumError, *about: object) -> None:
        text = f"{error.reason}: {error.message}. {error.next_step}".strip()
        self.ask("error", *about, body=printable(text).encode())


def _broken() -> MalformedError:
    return MalformedError(Reason.MALFORMED, "age ended, or sent a message that breaks the protocol for plugins")


def identity_of(profile: str) -> str:
    """The identity that names a profile. An empty text means the default profile. It contains no secret."""
    return bech32.encode(_IDENTITY, os.fsencode(profile)).upper()


def wrap(age: AgeConversation, now: int) -> None:
    """The conversation ``recipient-v1``. It needs no network."""
    given = list(age.first_phase())
    if any(each.command == "add-identity" for each in given):
        error = MalformedError(
            Reason.UNSUPPORTED, "an identity cannot encrypt", next_step="Use a recipient: keyquorum age recipient"
        )
        age.refuse(error, "identity", 0)
        return
    file_keys = [each.body for each in given if each.command == "wrap-file-key"]
    made: list[tuple[int, Stanza]] = []
    for index, recipient in enumerate(each for each in given if each.command == "add-recipient"):
        try:
            to = find_recipient(" ".join(recipient.arguments))
            to.require_current(now)
            key = SealingKey.open(to.sealing_key)
            made += [(file, Stanza.of(file_key, to, key)) for file, file_key in enumerate(file_keys)]
        except KeyquorumError as error:
            age.refuse(error, "recipient", index)
            return
    if any(each.command == "extension-labels" for each in given):
        # With this label, age adds no classical recipient, which would undo the protection.
        age.ask("labels", "postquantum")
    for file, stanza in made:
        age.ask("recipient-stanza", file, *stanza.arguments, body=stanza.body)


def unwrap(age: AgeConversation, open_stanza: Opener) -> None:
    """The conversation ``identity-v1``."""
    identities: list[str] = []
    files: dict[str, list[Message]] = {}
    for message in age.first_phase():
        if message.command == "add-identity":
            identities.append(" ".join(message.arguments))
        elif message.command == "recipient-stanza" and len(message.arguments) > 1:
            files.setdefault(message.arguments[0], []).append(message)
    profiles = []
    for index, identity in enumerate(identities):
        try:
            profiles.append(os.fsdecode(bech32.decode(_IDENTITY, identity)))
        except KeyquorumError as error:
            age.refuse(error, "identity", index)
            return
    for file, messages in files.items():
        _unwrap_file(age, file, messages, profiles, open_stanza)


def _unwrap_file(
    age: AgeConversation, file: str, messages: Sequence[Message], profiles: Sequence[str], open_stanza: Opener
) -> None:
    stanzas = []
    for index, message in enumerate(messages):
        if message.arguments[1] == TYPE:
            try:
                stanzas.append(Stanza.parse(message.arguments[1:], message.body))
            except KeyquorumError as error:
                age.refuse(error, "stanza", file, index)
                return
    errors = []
    for profile in profiles:
        tried = 0
        for stanza in stanzas:
            try:
                file_key = open_stanza(profile, stanza)
            except KeyquorumError as error:
                errors.append(error)
                # A file can have stanzas for two epochs, of which one is destroyed.
                if (tried := tried + 1) == _MAX_TRIED or error.reason is Reason.PASSPHRASE:
                    break
            else:
                if file_key is not None:
                    age.ask("file-key", file, body=file_key)
                    return
    if errors:
        age.refuse(errors[0], "internal")
