"""The bytes of an owner's recovery copy, of its recovery code, and of the request for a new certificate."""

import base64
from dataclasses import replace

import pytest

from keyquorum_core.crypto.keywrap import keys_from
from keyquorum_core.crypto.recovery_copy import RecoveryCopy, new_recovery_code, parse_recovery_code
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.joining.recertification import sign_recertification, verify_recertification
from keyquorum_core.joining.request import JoinRequest
from tests.support.samples.signed_vectors import load

FILE = load("recovery-copy")
STORED = FILE["vectors"][0]["sealed"]
COPY = RecoveryCopy.parse(STORED)
REQUEST = JoinRequest.parse(base64.b64decode(FILE["recertification"]["request"]))
SIGNED = base64.b64decode(FILE["recertification"]["envelope"])


def refusal(function, *arguments):
    with pytest.raises(KeyquorumError) as caught:
        function(*arguments)
    return caught.value


def files_in(stored):
    copy = RecoveryCopy.parse(stored)
    return copy.files(copy.keys_by_passphrase(FILE["passphrase"]))


def test_the_passphrase_and_the_code_open_the_same_copy():
    keys = COPY.keys_by_code(FILE["code"])
    assert keys == COPY.keys_by_passphrase(FILE["passphrase"])
    assert keys_from(keys).identity.public == REQUEST.person[1]
    files = {name: text.encode() for name, text in FILE["files"].items()}
    assert files_in(STORED) == files
    assert RecoveryCopy.seal(keys, COPY.key_file, COPY.key_file_by_code, files, lambda _: COPY.nonce).encode() == STORED


@pytest.mark.parametrize("vector", FILE["vectors"][1:], ids=lambda vector: vector["name"])
def test_refused_vectors(vector):
    assert refusal(files_in, vector["sealed"]).reason == vector["error"]


def test_a_wrong_secret_is_refused_and_not_shown():
    other = new_recovery_code()
    for error in (
        refusal(COPY.keys_by_code, other),
        refusal(COPY.keys_by_passphrase, other),
        refusal(replace(COPY, key_file_by_code=b"").keys_by_code, other),
    ):
        assert error.reason is Reason.PASSPHRASE
        assert other not in error.for_people()


def test_a_code_survives_the_usual_slips_of_handwriting():
    assert parse_recovery_code(" 0i18 aaaa" + "-zz77" * 6 + "\n") == "OIIB-AAAA" + "-ZZ77" * 6
    assert refusal(parse_recovery_code, FILE["code"][:-1]).reason is Reason.MALFORMED


def test_only_the_members_identity_can_ask_for_a_new_certificate_of_its_own_request():
    verify_recertification(SIGNED, REQUEST)
    assert refusal(verify_recertification, SIGNED, replace(REQUEST, cluster="other")).reason is Reason.DIGEST
    assert refusal(verify_recertification, SIGNED, replace(REQUEST, role="worker")).reason is Reason.ROLE
    forged = sign_recertification(Identity.generate(), REQUEST)
    assert refusal(verify_recertification, forged, REQUEST).reason.startswith("SIGNATURE")
