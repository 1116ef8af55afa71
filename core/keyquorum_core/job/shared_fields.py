"""What key requests and the leaves of releases share with manifests. It needs none of the manifest's other modules."""

from __future__ import annotations

import base64
import hashlib
import re
from typing import Final

from keyquorum_core.encoding.record_fields import FieldKind, text, texts

DATA_PURPOSE: Final = "data"
KEY_PURPOSES: Final = frozenset({DATA_PURPOSE, "tokenize"})
"""Purposes for key requests only (:mod:`keyquorum_core.release.key_request`), so that a job cannot imitate one."""

SOFTWARE_SECRET: Final = "keyquorum-software"  # noqa: S105 - the name of a key
"""The name of the data key that wraps the secret of an owner's software (docs/spec/software.md)."""

MAX_DATA_SETS: Final = 8
MAX_NODES: Final = 64

ANYWHERE: Final = "*"
"""The ``egress`` of every service: it has its machine's network. Policies, grants and the ledger see this."""
CHANNEL: Final = "channel.keyquorum.invalid:1"
"""The ``egress`` of a job that its owner can call while it runs (docs/spec/channel.md)."""
_HOST: Final = text(r"(?=.{1,253}:)([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.)+[a-z][a-z0-9-]{0,62}:[1-9][0-9]{0,4}")
DESTINATION: Final = FieldKind(
    "names with a port, such as api.example.com:443",
    lambda value: value == ANYWHERE or (_HOST.fits(value) and int(value.rpartition(":")[2]) < 1 << 16),
)
EGRESS: Final = texts(DESTINATION, 16)
PUBLIC_SOURCE: Final = re.compile(r"(?=.{1,88}$)https?://[a-z0-9.-]+(:[0-9]{1,5})?(/[A-Za-z0-9_+~-][A-Za-z0-9._+~-]*)*")
"""The URL of a package index or an image registry, without a login and without a slash at its end."""
SOURCE_FEATURE: Final = "source "
"""With such a URL, the feature of a worker whose admin allows that source."""


def subject(data: bytes) -> bytes:
    """SHA-256 of a manifest payload, 32 bytes. It is the subject of the job's derivation context."""
    return hashlib.sha256(data).digest()


def job_id(data: bytes) -> str:
    """The first 26 characters (130 bits) of base32(SHA-256(payload)), lower case."""
    return base64.b32encode(subject(data)[:20]).decode()[:26].lower()
