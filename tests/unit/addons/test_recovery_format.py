"""The requests and answers of a recovery without a cluster: vectors, pinned bytes and limits."""

import base64
import hashlib
import json

import pytest

from keyquorum_core import derivation
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import peek_payload
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.recovery.answer import RecoveryAnswer
from keyquorum_core.recovery.combining import Keys
from keyquorum_core.recovery.file import MAX_ITEMS, pack, unpack
from keyquorum_core.recovery.items import NamedKey, SealedKey, decode_item
from keyquorum_core.recovery.request import RecoveryRequest
from scripts.vectors.vector_files import VECTORS, b64

FILE = json.loads((VECTORS / "recovery.json").read_text())
BY_NAME = {vector["name"]: vector for vector in FILE["vectors"]}
REQUEST = base64.b64decode(BY_NAME["request"]["file"])
ONE_TIME_KEY = RecipientKey.from_seed_bytes(base64.b64decode(FILE["one_time_key"]))


def keys_of(name, count=None):
    request = RecoveryRequest.open(REQUEST)
    answers = [RecoveryAnswer(base64.b64decode(answer), request) for answer in BY_NAME[name]["answers"][:count]]
    return request, Keys(request, ONE_TIME_KEY, answers)


def reason_of(call, *arguments):
    with pytest.raises(KeyquorumError) as refusal:
        call(*arguments)
    return refusal.value.reason


def run(vector):
    if vector["operation"] == "combine":
        request, keys = keys_of(vector["name"])
        opened = [
            keys.unsealed(item) if isinstance(item, SealedKey) else keys.derived(item, [bytes.fromhex(check)]).key.root
            for item, check in zip(request.items, FILE["checks"], strict=True)
        ]
        assert [key.hex() for key in opened] == FILE["keys"]
        return
    file = REQUEST
    if isinstance(edit := vector["file"], dict):
        file = file[: edit["at"]] + base64.b64decode(edit["insert"]) + file[edit["at"] + edit["remove"] :]
    assert RecoveryRequest.open(file).cover.digest == vector["digest"]


@pytest.mark.parametrize("name", BY_NAME)
def test_vector(name):
    vector = BY_NAME[name]
    if vector["expect"] == "ok":
        run(vector)
    else:
        assert reason_of(run, vector) == vector["expect"]


def test_the_signed_bytes_are_pinned():
    assert REQUEST.startswith(b"keyquorum-recovery-v1 request\n")
    envelope, items = unpack("request", REQUEST)
    assert items[0] == b'k{"epoch":1,"key_id":"demo","name":"files","purpose":"data"}'
    assert items[1].startswith(
        b's{"classification":"research","epoch":2,"export_control":"","key_id":"demo","name":"billing","slot":"'
    )
    cover = RecoveryRequest.open(REQUEST).cover
    payload = (
        f'{{"items_sha256":"{H("keyquorum/v1/recovery-items", *items).hex()}","owner":"alice",'
        f'"owner_hpke":"{b64(ONE_TIME_KEY.public)}","owner_identity":"{b64(cover.owner_identity.to_bytes())}"}}'
    ).encode()
    assert peek_payload(envelope, "application/vnd.keyquorum.recovery-request.v1+json", "request") == payload
    assert cover.payload() == payload
    assert cover.spoken.replace(" ", "") == hashlib.sha256(payload).hexdigest()[:32]


def test_an_answer_has_the_usual_contributions_and_no_seed():
    head, blocks = unpack("answer", base64.b64decode(BY_NAME["quorum"]["answers"][0]))
    info = H("keyquorum/v1/recovery-share", hashlib.sha256(head).digest(), bytes(8))
    context = derivation.context("demo", 1, "data", H("keyquorum/v1/key-subject", b"alice", b"files"))
    seeds = {index: bytes.fromhex(FILE["seeds"][index]) for index in (1, 2)}
    expected = derivation.encode_contributions(derivation.contributions(seeds, context))
    assert ONE_TIME_KEY.open(blocks[0], info) == b"\0" + expected


def test_a_liar_is_named_and_gives_no_key_without_a_check():
    request, keys = keys_of("quorum-and-liar")
    assert reason_of(keys.derived, request.items[0], []) == "BLAME"
    keys.unsealed(request.items[2])
    assert keys.doubted == {"is-1"}
    request, keys = keys_of("liar-in-the-quorum")
    assert reason_of(keys.unsealed, request.items[2]) == "BLAME"
    request, keys = keys_of("quorum")
    assert keys.derived(request.items[0], []).key.root.hex() == FILE["keys"][0]
    assert reason_of(keys.derived, request.items[0], [bytes(16)]) == "BLAME"
    assert reason_of(keys.derived, NamedKey("demo", 1, "data", "other"), []) == "NOT_FOUND"


@pytest.mark.parametrize("purpose", ["seal-key", "job"])
def test_no_item_names_the_sealing_key_or_a_job_by_a_purpose(purpose):
    item = b'k{"epoch":1,"key_id":"demo","name":"files","purpose":"%s"}' % purpose.encode()
    assert reason_of(decode_item, item) == "MALFORMED"


def test_the_admin_must_hear_the_digest_and_is_not_shown_it():
    cover = RecoveryRequest.open(REQUEST).cover
    cover.require_spoken(cover.spoken.upper())
    for heard in ("", cover.spoken[:-1], "0" * 32, "ä\ud800"):
        with pytest.raises(KeyquorumError, match="DIGEST") as refusal:
            cover.require_spoken(heard)
        assert cover.digest[:8] not in refusal.value.for_people().replace(" ", "")


def test_too_many_items_are_refused():
    assert len(unpack("request", pack("request", b"", [b""] * MAX_ITEMS))[1]) == MAX_ITEMS
    assert reason_of(unpack, "request", pack("request", b"", [b""] * (MAX_ITEMS + 1))) == "TOO_LARGE"
