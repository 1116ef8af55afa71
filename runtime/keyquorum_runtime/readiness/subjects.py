"""The names of what can be released (docs/spec/outlook.md)."""

from __future__ import annotations

from typing import Final

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_protos.v1 import outlook_pb2 as pb

KINDS: Final = ("key", "classification", "data", "grant", "service")
MAX_SUBJECTS: Final = 100_000
"""The most stored subjects in one question."""
MAX_CLASSIFICATIONS: Final = 256
HANDLE: Final = 16
ANY: Final = "*"
"""The id that stands for every key, or for every classification that a policy permits without naming it."""
ANY_KEY: Final = pb.Subject(kind="key", id=ANY).SerializeToString()


def classification(name: str) -> bytes:
    """The subject for jobs of this classification."""
    return pb.Subject(kind="classification", id=name, name=name).SerializeToString()


def split_handles(joined: bytes) -> list[bytes]:
    """Each handle once. Raises :class:`MalformedError`."""
    if len(joined) % HANDLE or len(joined) > HANDLE * MAX_SUBJECTS:
        expected = f"at most {MAX_SUBJECTS} handles of {HANDLE} bytes"
        raise MalformedError(Reason.MALFORMED, "bad list of subjects", expected=expected, actual=f"{len(joined)} bytes")
    return list(dict.fromkeys(joined[at : at + HANDLE] for at in range(0, len(joined), HANDLE)))
