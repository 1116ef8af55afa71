"""The handshake and the records of a channel."""

import json
from base64 import b64decode

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keyquorum_core.channel import Hello, RecordKind, answer_hello, channel_records
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, Reason
from scripts.vectors.vector_files import VECTORS

FILE = json.loads((VECTORS / "channel.json").read_text())
SUBJECT = b"s" * 32
WORKER, OWNER, STRANGER = (RecipientKey.generate() for _ in range(3))


def reason_of(step, *arguments):
    with pytest.raises(KeyquorumError) as caught:
        step(*arguments)
    return caught.value.reason


def ends():
    hello = Hello(SUBJECT, WORKER.public)
    reply, worker = answer_hello(hello.message, SUBJECT, WORKER, OWNER.public)
    return hello.finish(reply, OWNER), worker


@pytest.mark.parametrize("vector", FILE["vectors"], ids=lambda each: each["name"])
def test_the_vectors_follow_the_specification(vector):
    worker, caller, owner = (
        RecipientKey.from_seed_bytes(b64decode(FILE["keys"][name])) for name in ("worker", "caller", "owner")
    )
    transcript, secret = [b64decode(vector["subject"]), worker.public, caller.public], b""
    for name, key, sealed in zip("abc", (worker, caller, owner), map(b64decode, vector["secrets"]), strict=False):
        secret += key.open(sealed, H(f"keyquorum/v1/channel/{name}", *transcript))
        transcript.append(sealed)
    for direction in ("to_worker", "to_caller"):
        info = b"keyquorum/v1/channel/" + direction.replace("_", "-").encode()
        cipher = AESGCM(HKDF(SHA256(), 32, H("keyquorum/v1/channel", *transcript), info).derive(secret))
        ours = channel_records(secret, transcript, is_caller=direction == "to_worker")
        for number, each in enumerate(vector[direction]):
            data, record = b64decode(each["data"]), b64decode(each["record"])
            assert cipher.encrypt(number.to_bytes(12, "big"), data, bytes([each["kind"]])) == record
            assert ours.seal(RecordKind(each["kind"]), data) == record


def test_the_handshake_of_the_vectors_is_still_answered():
    worker, caller = (RecipientKey.from_seed_bytes(b64decode(FILE["keys"][name])) for name in ("worker", "caller"))
    vector = FILE["vectors"][1]
    subject, sealed = b64decode(vector["subject"]), b64decode(vector["secrets"][0])
    (reply,), _ = answer_hello([caller.public, sealed], subject, worker, None)
    assert len(caller.open(reply, H("keyquorum/v1/channel/b", subject, worker.public, caller.public, sealed))) == 32


def test_only_the_next_record_of_the_other_end_opens():
    caller, worker = ends()
    first, second = (caller.seal(RecordKind.DATA, each) for each in (b"1", b"2"))
    of_another_channel = ends()[0].seal(RecordKind.DATA, b"1")
    reflected = worker.seal(RecordKind.DATA, b"1")
    for kind, record in ((1, second), (1, first[:-1]), (2, first), (9, first), (1, of_another_channel), (1, reflected)):
        assert reason_of(worker.open, kind, record) is Reason.UNSEAL
    assert worker.open(1, first) == (RecordKind.DATA, b"1")
    assert reason_of(worker.open, 1, first) is Reason.UNSEAL


def test_a_repeated_hello_gives_other_keys():
    hello = Hello(SUBJECT, WORKER.public)
    (reply, _), (_, again) = (answer_hello(hello.message, SUBJECT, WORKER, OWNER.public) for _ in range(2))
    recorded = hello.finish(reply, OWNER).seal(RecordKind.DATA, b"")
    assert reason_of(again.open, 1, recorded) is Reason.UNSEAL


def test_no_other_worker_and_no_other_program_answers():
    hello = Hello(SUBJECT, WORKER.public).message
    assert reason_of(answer_hello, hello, SUBJECT, STRANGER, None) is Reason.UNSEAL
    assert reason_of(answer_hello, hello, b"t" * 32, WORKER, None) is Reason.UNSEAL


def test_only_the_owner_calls_a_job():
    hello = Hello(SUBJECT, WORKER.public)
    reply, _ = answer_hello(hello.message, SUBJECT, WORKER, OWNER.public)
    assert reason_of(hello.finish, reply, STRANGER) is Reason.UNSEAL
    hello = Hello(SUBJECT, WORKER.public)
    reply, worker = answer_hello(hello.message, SUBJECT, WORKER, OWNER.public)
    without_the_owner = hello.finish(reply[:1], None)
    assert reason_of(worker.open, 1, without_the_owner.seal(RecordKind.DATA, b"")) is Reason.UNSEAL


def test_a_hello_of_another_form_or_suite_is_refused():
    key, sealed = Hello(SUBJECT, WORKER.public).message
    assert reason_of(answer_hello, [key], SUBJECT, WORKER, None) is Reason.MALFORMED
    other = RecipientKey.generate("MLKEM1024_P384").public
    assert reason_of(answer_hello, [other, sealed], SUBJECT, WORKER, None) is Reason.RECIPIENT
