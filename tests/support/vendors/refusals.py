"""For tests that tell checks apart: most refusals of evidence share their reason code, so the words must match too."""

from contextlib import contextmanager

import pytest

from keyquorum_core.attestation.formats import der
from keyquorum_core.errors import KeyquorumError


@contextmanager
def refusal(reason, words):
    """Assert that the block is refused for this reason, with these words in the error's text."""
    with pytest.raises(KeyquorumError) as caught:
        yield
    assert caught.value.reason is reason, caught.value
    assert words in str(caught.value)


def encoded(tag, *parts):
    """One element of DER."""
    content = b"".join(parts)
    size = len(content).to_bytes(1 + (len(content) > 0xFF))
    return bytes([tag]) + (bytes([0x80 | len(size)]) if len(content) > 0x7F else b"") + size + content


def edited(data, path, change):
    """DER with another element at ``path``, a member's position at each level. Nothing is signed again.

    ``change`` is the new bytes, or a function that makes them from the old element.
    """
    element = der.one(data)
    if not path:
        return change(element) if callable(change) else change
    members = [each.raw for each in element.members(element.tag)]
    members[path[0]] = edited(members[path[0]], path[1:], change)
    return encoded(element.tag, *members)


def with_an_unused_bit(signature):
    """A change for :func:`edited`: the BIT STRING says that its last bit is not used."""
    return encoded(der.BITS, b"\1", signature.content[1:-1], bytes([signature.content[-1] & 0xFE]))
