"""Errors as text: typed errors as stored JSON (:meth:`KeyquorumError.as_dict`), and an object store's in one line."""

from __future__ import annotations

import json
import re
from typing import Final

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, StateError, UnavailableError

_CAUSE_CHARACTERS: Final = 400
_KINDS: dict[str, type[KeyquorumError]] = {
    kind.kind: kind for kind in (MalformedError, RefusedError, UnavailableError, StateError, KeyquorumError)
}


def dump_error(error: KeyquorumError | None) -> str | None:
    return None if error is None else json.dumps(error.as_dict(), sort_keys=True)


def load_error(text: str | None) -> KeyquorumError | None:
    """The error that :func:`dump_error` stored. A reason that this version does not know becomes ``INTERNAL``."""
    if text is None:
        return None
    stored = json.loads(text)
    reason = stored["reason"]
    return _KINDS.get(stored["kind"], KeyquorumError)(
        Reason(reason) if reason in Reason.__members__ else Reason.INTERNAL,
        stored["message"],
        expected=stored["expected"] or None,
        actual=stored["actual"] or None,
        next_step=stored["next_step"],
        details=stored["details"],
    )


def cause_of(error: Exception) -> str:
    """A store's error in one line. obstore names the request first and the cause last, so the request is shortened."""
    text, _, debug = str(error).partition("Debug source:")
    if "BadScheme" in debug:
        return "the store's address uses plain HTTP; use HTTPS, or set AWS_ALLOW_HTTP or AZURE_ALLOW_HTTP to true"
    # Only the host of a URL stays: its query or its user part can be a credential.
    text = re.sub(r"(https?://)(?:[^/\s@]*@)?([^/?\s]*)\S*", r"\1\2", text)
    if code := re.search(r"<Code>(.*?)</Code>", text):  # the rest of such an answer can repeat the signed request
        message = re.search(r"<Message>([^<\n]*)", text)
        text = f"{text.partition('<')[0]} {code[1]}: {message[1] if message else ''}"
    deeper = re.findall(r'(?:message|error): "([^"]*)"', debug)  # such as "Connection refused"
    text = " ".join(": ".join([text.strip(), *(each for each in deeper[-1:] if each not in text)]).split())
    if len(text) > _CAUSE_CHARACTERS:
        return f"{text[: _CAUSE_CHARACTERS // 4]} … {text[-_CAUSE_CHARACTERS // 2 :]}"
    return text
