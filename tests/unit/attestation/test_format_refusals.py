"""The readers that all vendors share, with one fault at a time. Each must be refused by the check meant for it."""

import struct

import pytest

from keyquorum_core.attestation.formats import base64url, cbor, der
from keyquorum_core.attestation.formats.jwt import key_of_jwk
from keyquorum_core.attestation.formats.reference_fields import hex_values
from keyquorum_core.attestation.formats.tcg_event_log import MAX_EVENT_LOG_BYTES, TcgEventLog
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason
from tests.support.vendors.refusals import encoded, refusal

WRONG_CBOR = {
    "too large": (bytes(5001), "is too large"),
    "too many items": (b"\x99\x10\0" + bytes(4096), "too many items"),
    "too deep": (b"\x81\x81\x81\0", "nested too deeply"),
    "a reserved length": (b"\x1c" + b"\xff" * 16, "bad length"),
    "a false count": (b"\x83\0", "fewer items than it says"),
    "null as a key": (b"\xa1\xf6\0", "bad key in a map"),
    "a boolean as a key": (b"\xa1\xf5\0", "bad key in a map"),
}


@pytest.mark.parametrize(("data", "words"), WRONG_CBOR.values(), ids=WRONG_CBOR)
def test_cbor_outside_the_profile_is_refused(data, words):
    with refusal(Reason.MALFORMED, words):
        cbor.loads(data, "a document", max_bytes=5000, max_depth=2)


WRONG_DER = {
    "too many members": (encoded(der.SEQUENCE, b"\5\0" * 65), der.Element.members, "0 … 64 members"),
    "too few members": (encoded(der.SEQUENCE), lambda found: found.members(least=1), "1 … 64 members"),
    "a set for a sequence": (encoded(der.SET), der.Element.members, "expected tag 0x30"),
    "true as 1": (b"\1\1\1", der.Element.boolean, "a boolean"),
    "a negative number": (b"\2\1\xff", der.Element.natural, "a number from 0"),
    "a padded number": (b"\2\2\0\1", der.Element.natural, "a number from 0"),
    "an empty identifier": (b"\6\0", der.Element.oid, "an object identifier"),
    "a long identifier": (encoded(der.OID, b"\1" * 65), der.Element.oid, "an object identifier"),
    "an unfinished arc": (b"\6\2\x2a\x81", der.Element.oid, "an object identifier"),
    "a padded arc": (b"\6\3\x2a\x80\1", der.Element.oid, "an object identifier in its shortest form"),
    "a long tag": (b"\x1f\1\0", der.Element.text, "a tag of one byte"),
    "a length in three bytes": (b"\4\x83\0\2\0" + bytes(512), der.Element.text, "a length below 65536"),
    "a short length in the long form": (b"\4\x81\1a", der.Element.text, "in its shortest form"),
    "a byte after the end": (b"\5\0\0", der.Element.text, "expected 2 bytes, got 3 bytes"),
}


@pytest.mark.parametrize(("data", "read", "words"), WRONG_DER.values(), ids=WRONG_DER)
def test_der_outside_the_profile_is_refused(data, read, words):
    with refusal(Reason.MALFORMED, words):
        read(der.one(data))


SHA256, UNKNOWN = 0x0B, 0x99


def header(*algorithms):
    """The first event of a log with these pairs of an algorithm and its size."""
    listed = b"".join(struct.pack("<HH", *each) for each in algorithms)
    specification = struct.pack("<16s8xI", b"Spec ID Event03\0", len(algorithms)) + listed + b"\0"
    return struct.pack("<II20xI", 0, 3, len(specification)) + specification


def event(*algorithms, size=0):
    digests = b"".join(struct.pack("<H32x", each) for each in algorithms)
    return struct.pack("<III", 0, 13, len(algorithms)) + digests + struct.pack("<I", size)


WRONG_LOGS = {
    "no algorithm": (header(), "and 0 algorithms"),
    "nine algorithms": (header(*((number, 32) for number in range(9))), "and 9 algorithms"),
    "empty digests": (header((UNKNOWN, 0)), "with 0 bytes"),
    "long digests": (header((UNKNOWN, 65)), "with 65 bytes"),
    "a digest that the header lacks": (header((SHA256, 32)) + event(UNKNOWN), "wrong digests in event 1"),
    "a digest twice": (header((SHA256, 32), (UNKNOWN, 32)) + event(SHA256, SHA256), "wrong digests in event 1"),
    "too many events": (header((SHA256, 32)) + event(SHA256) * 4097, "too many events"),
    "too large": (b"\1" * (MAX_EVENT_LOG_BYTES + 1), "too large"),
    "a large event in the filler": (
        header((SHA256, 32)) + event(SHA256, size=MAX_EVENT_LOG_BYTES) + bytes(MAX_EVENT_LOG_BYTES),
        "too large",
    ),
}


@pytest.mark.parametrize(("log", "words"), WRONG_LOGS.values(), ids=WRONG_LOGS)
def test_an_event_log_outside_the_profile_is_refused(log, words):
    with refusal(Reason.MALFORMED, words):
        list(TcgEventLog(log, "a log", padded=True).events())


@pytest.mark.parametrize("text", ["AB", "A+8", "A"])
def test_base64url_must_be_canonical(text):
    with refusal(Reason.MALFORMED, "canonical base64url"):
        base64url.decode(text, "a member")


def rsa_jwk(bits):
    return {"kty": "RSA", "e": "AQAB", "n": base64url.encode(b"\xff" * (bits // 8))}


@pytest.mark.parametrize(
    ("jwk", "words"),
    [
        (rsa_jwk(2048) | {"d": "AQAB"}, "a key is private"),
        ({"kty": "oct"}, "a key cannot be used"),
        (rsa_jwk(2040), "a key cannot be used"),
    ],
    ids=["private", "symmetric", "short"],
)
def test_a_json_web_key_must_be_public_and_strong(jwk, words):
    with refusal(Reason.MALFORMED, words):
        key_of_jwk(Fields(jwk, "a key"))


def test_zeros_are_refused_in_a_list_that_forbids_them():
    with refusal(Reason.MALFORMED, "values that are not all zeros"):
        hex_values(Fields({"ids": ["01", "00"]}, "a list"), "a list", "ids", 1, minimum=1, maximum=2, zeros=False)
