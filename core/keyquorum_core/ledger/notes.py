"""Signed notes: a text, an empty line, and lines with signatures of the text (C2SP signed-note).

A signature line is ``— <key name> base64(key id ‖ signature)``. Parsing a note does not verify its signatures.
:mod:`keyquorum_core.ledger.cosignatures` verifies those of keys that the reader knows. Signatures of other keys are
kept and ignored. A note can have up to 16 signatures, and only one for each key.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.ledger.verifier_keys import VerifierKey, check_key_name, decode_base64

MAX_SIGNATURES: Final = 16
MAX_LINE: Final = 8192
"""The most bytes in a line. The largest signature in use, ML-DSA-87, needs 6.2 kB."""
MAX_NOTE: Final = 1 << 17

_DASH: Final = "— "
_ALLOWED: Final = bytes({0x0A, *range(0x20, 0x100)})


@dataclass(frozen=True, slots=True)
class NoteSignature:
    """One signature line. ``key_id`` has 4 bytes. ``signature`` begins with the timestamp if its type has one.

    Raises :class:`MalformedError` for invalid values.
    """

    name: str
    key_id: bytes
    signature: bytes

    def __post_init__(self) -> None:
        check_key_name(self.name, "key name in a signature line")
        if len(self.key_id) != 4 or not self.signature:
            raise MalformedError(
                Reason.MALFORMED,
                "a signature line has no key id or no signature",
                expected="a key id of 4 bytes, then the signature",
                actual=f"{len(self.key_id)} and {len(self.signature)} bytes",
            )

    def line(self) -> str:
        """The line as text, with its newline."""
        return f"{_DASH}{self.name} {base64.b64encode(self.key_id + self.signature).decode()}\n"

    @staticmethod
    def parse(line: str) -> NoteSignature:
        """Read a line without its newline. Raises :class:`MalformedError`."""
        parts = line.split(" ")
        if len(parts) != 3 or parts[0] != "—":
            raise MalformedError(
                Reason.MALFORMED,
                "not a signature line",
                expected="em dash, key name, base64",
                actual=ascii(line[:40]),
            )
        data = decode_base64(parts[2], "a signature line")
        return NoteSignature(parts[1], data[:4], data[4:])


@dataclass(frozen=True)
class SignedNote:
    """A text with signatures that are not verified. ``text`` has the signed bytes, including the last newline."""

    text: bytes
    signatures: tuple[NoteSignature, ...]

    def signature_of(self, key: VerifierKey) -> NoteSignature | None:
        """The signature with the name and key id of ``key``, or None. It is not verified."""
        for signature in self.signatures:
            if signature.name == key.name and signature.key_id == key.key_id:
                return signature
        return None

    def with_signatures(self, *signatures: NoteSignature) -> SignedNote:
        """A copy with more signatures. They replace those with the same name and key id.

        Raises :class:`MalformedError` (``TOO_LARGE``) for more than 16 signatures.
        """
        lines = {(s.name, s.key_id): s for s in (*self.signatures, *signatures)}
        _check_count(len(lines))
        return SignedNote(self.text, tuple(lines.values()))

    def encode(self) -> bytes:
        return self._encoded

    @cached_property
    def _encoded(self) -> bytes:
        return self.text + b"\n" + "".join(signature.line() for signature in self.signatures).encode()


def _check_count(count: int) -> None:
    if count > MAX_SIGNATURES:
        raise MalformedError(
            Reason.TOO_LARGE,
            "too many signature lines",
            expected=f"at most {MAX_SIGNATURES}",
            actual=count,
        )


def _text(data: bytes, what: str) -> str:
    """Decode UTF-8 text, and check its size, its lines and that it has no control characters except newlines."""
    if len(data) > MAX_NOTE:
        raise MalformedError(
            Reason.TOO_LARGE, f"{what} is too large", expected=f"at most {MAX_NOTE} bytes", actual=f"{len(data)} bytes"
        )
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        raise MalformedError(Reason.MALFORMED, f"{what} is not UTF-8") from None
    if control := data.translate(None, _ALLOWED):
        raise MalformedError(
            Reason.MALFORMED,
            f"{what} contains a control character",
            expected="newlines only",
            actual=f"{control[0]:#04x}",
        )
    if not data.endswith(b"\n"):
        raise MalformedError(Reason.MALFORMED, f"{what} does not end in a newline", actual=ascii(text[-20:]))
    if (longest := max(map(len, data.split(b"\n")))) > MAX_LINE:
        raise MalformedError(
            Reason.TOO_LARGE,
            f"{what} has a line that is too long",
            expected=f"at most {MAX_LINE} bytes",
            actual=f"{longest} bytes",
        )
    return text


def _lines(text: str, what: str) -> tuple[NoteSignature, ...]:
    lines = text[:-1].split("\n")
    _check_count(len(lines))
    signatures = tuple(NoteSignature.parse(line) for line in lines)
    if len({(s.name, s.key_id) for s in signatures}) != len(signatures):
        raise MalformedError(
            Reason.SIGNATURE_EXTRA, f"{what} repeats a signature line", expected="one line for each key"
        )
    return signatures


def parse_signature_lines(data: bytes, what: str = "a list of signatures") -> tuple[NoteSignature, ...]:
    """Read 1 to 16 signature lines, which are the answer of a witness. Raises :class:`MalformedError`."""
    return _lines(_text(data, what), what)


def parse_note(data: bytes, what: str = "a note") -> SignedNote:
    """Read a signed note. Each note has only one valid encoding, the output of :meth:`SignedNote.encode`.

    Raises :class:`MalformedError` with one of these reasons:

    - ``SIGNATURE_MISSING``: there are no signature lines
    - ``SIGNATURE_EXTRA``: two lines have the same name and key id
    - ``TOO_LARGE``: more than 16 signatures, 8 KiB in a line or 128 KiB in total
    - ``MALFORMED``: anything else
    """
    try:
        return _parse_last(bytes(data))
    except MalformedError:
        return _parse(data, what)


@lru_cache(maxsize=1)  # the note of a proof is read for its size, and then for its signatures
def _parse_last(data: bytes) -> SignedNote:
    return _parse(data, "a note")


def _parse(data: bytes, what: str) -> SignedNote:
    text = _text(data, what)
    body, separator, rest = text.rpartition("\n\n")
    if not separator or not rest:
        raise MalformedError(
            Reason.SIGNATURE_MISSING,
            f"{what} is not signed",
            expected="a text, an empty line, signature lines",
            actual="no empty line" if not separator else "nothing after the last empty line",
        )
    return SignedNote((body + "\n").encode(), _lines(rest, what))
