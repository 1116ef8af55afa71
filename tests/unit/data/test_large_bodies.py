"""Bodies of several blocks: their BLAKE3 digests, and their decryption in any order."""

import io
from contextlib import closing
from dataclasses import replace
from itertools import repeat

import pytest

from keyquorum.data.sealed.decrypting import plain_blocks
from keyquorum_core.datasets.body import (
    BLOCK_BYTES,
    BodyCipher,
    block_digest,
    body_digest,
    encrypt_blocks,
    plaintext_before,
)
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.errors import KeyquorumError, Reason
from tests.support.samples.signed_vectors import load

DOCUMENT = load("data-set-blake3")
KEY, ABOUT = bytes.fromhex(DOCUMENT["body_key"]), DataSetDescription.parse(DOCUMENT["vectors"][0]["envelope"])


def plaintext(size=DOCUMENT["plaintext_size"]):
    return (bytes(range(251)) * (size // 251 + 1))[:size]


def blocks_of(plain, key=KEY):
    return [bytes(each) for each in encrypt_blocks(key, io.BytesIO(plain), repeat(memoryview(bytearray(BLOCK_BYTES))))]


def opened(blocks, about=ABOUT):
    with closing(plain_blocks(KEY, io.BytesIO(b"".join(blocks)), about)) as pieces:
        return b"".join(bytes(each) for each in pieces)


def reason(call, *arguments):
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments)
    return caught.value.reason


def test_the_digests_are_pinned():
    assert block_digest(b"", "blake3").hex().startswith("af1349b9f5f9a1a6a0404dea36dcc949")  # BLAKE3's own vector
    digests = [block_digest(each, "blake3") for each in blocks_of(plaintext())]
    assert [each.hex() for each in digests] == DOCUMENT["blocks"]
    assert body_digest(digests, "blake3") == ABOUT.body_sha256 != body_digest(digests)
    assert ABOUT.digest == DOCUMENT["digest"]
    for vector in DOCUMENT["vectors"][1:]:
        assert reason(DataSetDescription.parse, vector["envelope"]) == vector["error"]


@pytest.mark.slow
def test_only_the_named_body_opens():
    first, second = blocks_of(plaintext())
    assert opened([first, second]) == plaintext()
    for wrong in ([first], [first, second[:-1] + b"x"], blocks_of(bytes(len(plaintext())))):
        assert reason(opened, wrong) is Reason.ARTIFACT
    assert reason(opened, [first, second], replace(ABOUT, block_hash=None)) is Reason.ARTIFACT


@pytest.mark.parametrize("size", [0, plaintext_before(1) - 1, plaintext_before(1), plaintext_before(1) + 1])
def test_blocks_are_decrypted_in_any_order_but_only_in_their_place(size):
    blocks, out = blocks_of(plaintext(size)), memoryview(bytearray(BLOCK_BYTES))
    cipher = BodyCipher(KEY, sum(map(len, blocks)))
    pieces = [bytes(cipher.decrypt(index, blocks[index], out)) for index in reversed(range(cipher.count))]
    assert b"".join(reversed(pieces)) == plaintext(size)
    assert reason(BodyCipher(KEY, 3 * BLOCK_BYTES).decrypt, 1, blocks[0], out) is Reason.ARTIFACT
    assert reason(BodyCipher(bytes(32), sum(map(len, blocks))).decrypt, 0, blocks[0], out) is Reason.ARTIFACT
