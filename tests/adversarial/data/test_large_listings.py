"""The owner of a data set seals a small body whose listing would take all of a worker's memory or files."""

import io
from functools import partial

import pytest

from keyquorum_core.datasets.body import BLOCK_BYTES, encrypt_blocks
from keyquorum_core.datasets.listing import MAX_FILES, ListedFile, encode_listing
from keyquorum_core.errors import Reason
from tests.support.ceremonies import refused
from tests.support.samples.bodies import decrypt_body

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


@pytest.mark.slow
def test_a_listing_may_be_longer_than_a_block(tmp_path):
    names = [f"{number:05}".ljust(250, "x") for number in range(17_000)]
    entries = [ListedFile(names[0], 3), *(ListedFile(name, 0, same_as=names[0]) for name in names[1:])]
    listing = encode_listing([*entries, ListedFile("z", 4)])
    assert len(listing) > BLOCK_BYTES
    buffers = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(2)]
    sealed = io.BytesIO(b"".join(encrypt_blocks(KEY, io.BytesIO(listing + b"onelast"), buffers)))
    decrypt_body(KEY, "folder", sealed, tmp_path / "long")
    assert [(tmp_path / "long" / name).read_bytes() for name in (names[-1], "z")] == [b"one", b"last"]


@pytest.mark.parametrize("content", [b"ab", b"abcd"])
def test_the_files_must_fill_the_plaintext_exactly(tmp_path, content):
    plaintext = encode_listing([ListedFile("a", 3)]) + content
    refused(Reason.BUNDLE, decrypt_body, KEY, "folder", body(plaintext), tmp_path / "out")
