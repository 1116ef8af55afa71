"""Divides long lists into pages, so that an answer never exceeds the largest message.

An answer with ``more`` does not contain the whole list. The caller then asks again, and names the last item that it
has. Callers of earlier releases ignore ``more``, and get what fits into the first answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import Message

PAGE_BYTES: Final = 16 << 20
"""About the largest size of a page. Callers accept messages of 64 MiB, and no item comes near the difference."""


def fill_page[M: Message](messages: Iterable[M], most: int = 1 << 30) -> tuple[list[M], bool]:
    """The first messages, at least one and at most ``most``, that fit on a page, and whether there are more.

    At most one message more than the page has is taken from the iterable."""
    page: list[M] = []
    size = 0
    for message in messages:
        size += message.ByteSize()
        if page and (size > PAGE_BYTES or len(page) == most):
            return page, True
        page.append(message)
    return page, False
