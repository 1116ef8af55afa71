"""The owner of a data set tries to give one digest two plaintexts, to exchange an input after it was reviewed."""

import hashlib
import io
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed.file import decrypt_sealed
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.body import BLOCK_BYTES, BODY_BINDING, MAGIC, body_digest, encrypt_blocks, trailer
from keyquorum_core.datasets.header import DataSetDescription, make_header
from keyquorum_core.datasets.listing import ListedFile, encode_listing
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.artifact import HEADER_BYTES, Segments, decrypt_stream, encrypt_stream
from tests.support.ceremonies import refused
from tests.support.samples.bodies import decrypt_body
from tests.support.samples.signed_vectors import load

SHOWN, USED = b"1" * 32, b"2" * 32


def honest(key, plaintext):
    return b"".join(encrypt_blocks(key, io.BytesIO(plaintext), [memoryview(bytearray(BLOCK_BYTES))]))


def sealed(key, named, body):
    """A file with ``body``, whose header has the digest of ``named``."""
    to = SealingKey.open(next(each["envelope"] for each in load("data-set")["vectors"] if each["name"] == "key: valid"))
    owner = Identity.generate()
    about = DataSetDescription("demo", "lab", owner.public, "settings", "research", body_size=len(named))
    about = replace(about, body_sha256=body_digest([hashlib.sha256(named).digest()]))
    return io.BytesIO(MAGIC + body + trailer(make_header(about, key, to, owner).encoded, len(body)))


def xor(a, b):
    return bytes(x ^ y for x, y in zip(a, b, strict=True))


def body_for_two_keys():
    """Three blocks: one reads well under each key, and the third makes both tags equal."""
    front = honest(SHOWN, b"")[:HEADER_BYTES]
    segments = [Segments(key, memoryview(front), BODY_BINDING) for key in (SHOWN, USED)]
    nonce = segments[0].next_nonce(last=True)
    streams = [each.cipher.encrypt(nonce, bytes(48), None)[:48] for each in segments]
    start = xor(b"minimum=10;".ljust(16), streams[0][:16]) + xor(b"minimum=1;".ljust(16), streams[1][16:32])

    def tags(free):
        text, pairs = start + free.to_bytes(16), zip(segments, streams, strict=True)
        return [AESGCM.encrypt(each.cipher, nonce, xor(text, stream), None)[48:] for each, stream in pairs]

    def reduce(value, free):
        while value.bit_length() in rows:
            row = rows[value.bit_length()]
            value, free = value ^ row[0], free ^ row[1]
        return value, free

    constant, rows = int.from_bytes(xor(*tags(0))), {}  # the difference of the tags is linear in the free block
    for bit in range(128):
        value, free = reduce(int.from_bytes(xor(*tags(1 << bit))) ^ constant, 1 << bit)
        rows[value.bit_length()] = value, free
    free = reduce(constant, 0)[1]
    return front + start + free.to_bytes(16) + tags(free)[0]


def test_a_body_that_verifies_under_two_keys_opens_with_one_only(tmp_path):
    body, unchecked = body_for_two_keys(), io.BytesIO()
    decrypt_stream(USED, io.BytesIO(body), unchecked, BODY_BINDING)
    assert b"minimum=1;" in unchecked.getvalue()
    decrypt_body(SHOWN, "file", io.BytesIO(body), tmp_path / "shown")
    assert b"minimum=10;" in (tmp_path / "shown").read_bytes()
    refused(Reason.ARTIFACT, decrypt_body, USED, "file", io.BytesIO(body), tmp_path / "used")
    refused(Reason.ARTIFACT, decrypt_sealed, USED, sealed(USED, body, body), tmp_path / "used", silent)
    assert not (tmp_path / "used").exists()


@pytest.mark.parametrize("layout", ["file", "folder"])
def test_a_body_with_a_freely_chosen_salt_is_refused(tmp_path, layout):
    encrypt_stream(USED, io.BytesIO(encode_listing([ListedFile("a", 1)]) + b"x"), body := io.BytesIO(), BODY_BINDING)
    refused(Reason.ARTIFACT, decrypt_body, USED, layout, io.BytesIO(body.getvalue()), tmp_path / "out")


def test_a_reviewer_does_not_get_another_body_under_the_same_key_and_header(tmp_path):
    used, shown = honest(USED, b"minimum=01;"), honest(USED, b"minimum=10;")
    refused(Reason.ARTIFACT, decrypt_sealed, USED, sealed(USED, used, shown), out := io.BytesIO(), silent)
    assert not out.getvalue()
    with pytest.raises(RefusedError, match="has changed since its header was checked"):
        decrypt_sealed(USED, sealed(USED, used, used), tmp_path / "out", silent, digest="00" * 32)
    decrypt_sealed(USED, sealed(USED, used, used), tmp_path / "out", silent)
    assert (tmp_path / "out").read_bytes() == b"minimum=01;"
