"""Recognises private keys by their content, and the usual files of credentials by their names."""

from __future__ import annotations

import re
from typing import Final

HEAD_BYTES: Final = 64 << 10
"""How much of a file is searched."""

_KEY_STORES: Final = (".p12", ".pfx", ".jks", ".keystore")
_CREDENTIALS: Final = re.compile(
    r"\.(env(\.(?!example$|sample$|template$).*)?|envrc|netrc|npmrc|pypirc|pgpass|git-credentials|vault-token)"
)
_LINE_END: Final = rb"(?:\s|\\[rn]|[\"'])+"  # also inside a string of JSON or of source code
_TEXT_KEYS: Final = {
    # The header alone is no key: libraries that parse keys contain it.
    b"PRIVATE KEY": re.compile(
        rb"BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)? ?-{4,5}%s(?:[A-Za-z-]+: |[A-Za-z0-9+/]{40})" % _LINE_END
    ),
    b"AGE-SECRET-KEY-": re.compile(rb"AGE-SECRET-KEY-(?:PQ-)?1[0-9A-Z]{58}"),
    b"PuTTY-User-Key-File-": re.compile(rb"\APuTTY-User-Key-File-"),
    b'"kty"': re.compile(rb'"d"\s*:\s*"[\w-]{40}'),  # a JSON Web Key
    b"keyquorum/v1/": re.compile(rb'\A\s*\{.*"format"\s*:\s*"keyquorum/v1/(?:keywrap|recovery-copy)"', re.DOTALL),
}
_DER_KEY: Final = re.compile(
    rb"\x30(?:[\x20-\x7f]|\x81.|\x82..)\x02\x01"
    rb"(?:[\x00\x01]\x30[\x05-\x20]\x06|\x00\x02[\x81\x82]|\x01\x04[\x20\x30\x42])",  # PKCS #8, PKCS #1, SEC 1
    re.DOTALL,
)


def is_private_key(name: str, content: bytes) -> bool:
    """Whether the file is a private key or contains one, also an encrypted one."""
    head = content[:HEAD_BYTES]
    if name.lower().endswith(_KEY_STORES) or _DER_KEY.match(head):
        return True
    return any(mark in head and key.search(head) for mark, key in _TEXT_KEYS.items())


def is_credentials_file(name: str) -> bool:
    """Whether tools keep passwords and tokens in a hidden file with this name, such as ``.env``."""
    return _CREDENTIALS.fullmatch(name) is not None
