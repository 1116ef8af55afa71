"""The owner of a data set seals a small body whose listing would take all of a worker's memory or files."""

import io
from functools import partial

import pytest

from keyquorum_core.datasets.body import BLOCK_BYTES, encrypt_blocks
from keyquorum_core.datasets.listing import MAX_FILES, ListedFile, encode_listing
from keyquorum_core.errors import Reason
from keyquorum_runtime.disk.data_sets import decrypt_body
from tests.support.ceremonies import refused

KEY, ROOM = b"k" * 32, 1 << 20


def body(plaintext):
    return io.BytesIO(b"".join(encrypt_blocks(KEY, io.BytesIO(plaintext), [memoryview(bytearray(BLOCK_BYTES))])))


@pytest.mark.parametrize(
    "entries",
    [
        [ListedFile(f"{number:04}", 0) for number in range(300)],
        [ListedFile(f"{number}/{'d/' * 30}f", 0) for number in range(9)],
        [ListedFile("0", 0), *(ListedFile(f"{number:04}", 0, same_as="0") for number in range(300))],
    ],
    ids=["empty files", "deep folders", "links"],
)
def test_entries_count_against_the_room_before_a_file_is_made(tmp_path, entries):
    listing = encode_listing(entries)
    assert len(listing) < ROOM // 100
    refused(Reason.STORAGE, partial(decrypt_body, room=ROOM), KEY, "folder", body(listing), tmp_path / "small")
    assert not (tmp_path / "small").exists()
    decrypt_body(KEY, "folder", body(listing), tmp_path / "large", room=2 * ROOM)
    assert (tmp_path / "large" / entries[-1].name).is_file()


def test_a_listing_of_two_million_entries_is_not_read_beyond_the_room(tmp_path):
    start = MAX_FILES.to_bytes(4) + encode_listing([ListedFile(f"{number:04}", 0) for number in range(300)])[4:]
    refused(Reason.BUNDLE, decrypt_body, KEY, "folder", body(start), tmp_path / "all")  # it reads on, to the cut
    refused(Reason.STORAGE, partial(decrypt_body, room=ROOM), KEY, "folder", body(start), tmp_path / "some")
