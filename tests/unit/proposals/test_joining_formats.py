"""The bytes of links, words, requests and the board's bulletins."""

import hashlib
import json

import pytest

from keyquorum_core.crypto.signing import PublicIdentity, keep_signatures
from keyquorum_core.errors import MalformedError
from keyquorum_core.joining.documents import Document
from keyquorum_core.joining.fingerprint_phrase import WORDS
from keyquorum_core.joining.link import BoardLink, pin_of
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.joining.sponsor import sponsor_phrase
from tests.support.samples.signed_vectors import load

FILE = load("joining")
BYTES = {each["name"]: each["envelope"] for each in FILE["vectors"]}


@pytest.mark.parametrize("vector", [each for each in FILE["vectors"] if each["error"]], ids=lambda each: each["name"])
def test_refused_vectors(vector):
    with pytest.raises(MalformedError) as caught:
        (JoinRequest.parse if vector["name"].startswith("request") else Document.peek)(vector["envelope"])
    assert caught.value.reason == vector["error"]


def test_the_formats_are_pinned():
    digest = hashlib.sha256(BYTES["request"]).digest()
    assert list(WORDS) == FILE["word_list"].split()
    assert len(set(WORDS)) == 256
    assert JoinRequest.parse(BYTES["request"]).words == FILE["words_of_request"]
    assert sponsor_phrase(JoinRequest.parse(BYTES["request"]), FILE["roster_sha256"]) == FILE["words_with_roster"]
    assert bytes(map(WORDS.index, FILE["words_of_request"].split())) == digest[:16]
    assert BoardLink.parse(FILE["link"]) == BoardLink("127.0.0.1:7444", "demo", pin_of(b"certificate"), bytes(20))
    assert Document.peek(BYTES["members"]).body == {"worker gpu-1": digest.hex()}
    assert Document.peek(BYTES["refusal"]).body == {"refused": digest.hex(), "reason": "not ours"}


def test_every_typing_error_in_a_link_is_noticed():
    link = FILE["link"]
    for at, right in enumerate(link):
        for typed in {"", "a", "2", ".", right * 2} - {right}:
            with pytest.raises(MalformedError, match="typing error"):
                BoardLink.parse(link[:at] + typed + link[at + 1 :])


@pytest.mark.parametrize("half", [0, 1])
def test_a_spoilt_signature_neither_counts_nor_displaces_the_good_one(half):
    olga, good = PublicIdentity.from_bytes(FILE["identities"]["olga"]["public"]), BYTES["members"]
    spoilt = json.loads(good)
    spoilt["signatures"][half] = json.loads(BYTES["refusal"])["signatures"][half]
    assert not keep_signatures([json.dumps(spoilt).encode()], [olga])[0]
    assert keep_signatures([json.dumps(spoilt).encode(), good, good], [olga]) == ({olga}, good)
