"""The least that any reader of a sealed data set must do: receive, hash, decrypt, and hand each byte over.

It has no file system, no second process and no event loop, and it takes the blocks in any order.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPResponse
from urllib.parse import urlsplit

from blake3 import blake3

from keyquorum_core.datasets.body import BLOCK_BYTES, BodyCipher
from keyquorum_core.job.artifact import SEGMENT_BYTES


def read_blocks(blocks: Iterator[tuple[int, str]], address: str, cipher: BodyCipher) -> None:
    """One thread's work. ``blocks`` has the index and URL of each block, whose path ends in its digest."""
    segment, plain, reader = (memoryview(bytearray(size)) for size in (SEGMENT_BYTES, BLOCK_BYTES, BLOCK_BYTES))

    def segments(response: HTTPResponse, digest: blake3) -> Iterator[memoryview]:
        while count := response.readinto(segment):
            digest.update(segment[:count])
            yield segment[:count]

    with closing(HTTPConnection(address)) as http:
        for index, url in blocks:
            parts, digest = urlsplit(url), blake3()
            http.request("GET", f"{parts.path}?{parts.query}")
            opened = cipher.decrypt_segments(index, segments(http.getresponse(), digest), plain)
            if not parts.path.endswith(digest.hexdigest()):
                raise RuntimeError(f"block {index} has another digest")
            reader[: len(opened)] = opened
