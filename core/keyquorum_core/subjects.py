"""The forms in which people see a subject that they want to revoke (docs/spec/revocations.md, "Naming a subject")."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding.names import normalise_text

MAX_TEXT: Final = 256
MAX_FOUND: Final = 64
INEFFECTIVE_SUBJECT: Final = "ineffective entries"
"""The question for the entries of a custodian's documents that deny nothing."""
INEFFECTIVE_WARNING: Final = (
    "some entries of the signed lists, policies or revocations have no effect. The operators' status names them: sign"
    " a corrected version"
)
_PROVIDER_KIND: Final = "sev-snp-vlek:"
_GROUPED_DIGITS: Final = re.compile(r"(?:([a-z0-9-]*[g-z][a-z0-9-]*:) ?)?([0-9a-f]{2,}(?:[ :][0-9a-f]{2,})*)")
_BEGINNING: Final = re.compile("[0-9a-f]{12,}")
_AFTER_NAME: Final = re.compile(r".* \(([0-9a-f]{12,64})\)")


@dataclass(frozen=True, slots=True)
class KnownSubject:
    """A ``subject`` as revocations list it, with its ``names`` and the other ``digests`` that stand for it."""

    subject: str
    names: tuple[str, ...] = ()
    digests: tuple[str, ...] = ()

    @staticmethod
    def owner(identity: PublicIdentity, *names: str) -> KnownSubject:
        """The ledger shows an owner as the SHA-256 of its identity."""
        return KnownSubject(identity.fingerprint, names, (hashlib.sha256(identity.to_bytes()).hexdigest(),))

    def matches(self, text: str) -> bool:
        """``text`` comes from :func:`plain`."""
        kind, _, own = self.subject.rpartition(":")
        if text.lower() in (name.lower() for name in (self.subject, own, *self.names)):
            return True
        text = text.removeprefix(f"{kind}:")
        return is_beginning(text) and any(each.startswith(text) for each in (own, *self.digests))


def plain(target: str, text: str) -> str:
    """What was typed or pasted, without the words and signs that the product shows around a subject."""
    typed = normalise_text(text)
    # A provider's name is the only subject that can have capital letters.
    if target == "hardware" and (start := typed.lower().find(_PROVIDER_KIND)) >= 0:
        return _PROVIDER_KIND + typed[start + len(_PROVIDER_KIND) :].strip()
    text = typed.lower().removesuffix("...")
    for word in (f"{target} ", f"{target}:", "sha256:", "sha256 ", "version "):
        text = text.removeprefix(word)
    if grouped := _GROUPED_DIGITS.fullmatch(text):
        return (grouped[1] or "") + re.sub("[ :]", "", grouped[2])
    found = _AFTER_NAME.fullmatch(text)
    return found[1] if found else text


def is_beginning(text: str) -> bool:
    """Whether the text can be a digest, or enough of its beginning."""
    return bool(_BEGINNING.fullmatch(text))


def find(text: str, known: Iterable[KnownSubject]) -> tuple[str, ...]:
    """The subjects that the text can mean, sorted."""
    return tuple(sorted({each.subject for each in known if each.matches(text)}))[:MAX_FOUND]
