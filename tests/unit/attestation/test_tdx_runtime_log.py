"""Large CCEL areas, and the logs of runtimes that extend RTMR3."""

import json
from hashlib import sha384

import pytest

from keyquorum_core.attestation.tdx.event_log import check_event_log, parse_event_log, replay
from keyquorum_core.attestation.tdx.quote import parse_quote
from keyquorum_core.attestation.tdx.runtime_log import joined_log
from keyquorum_core.errors import KeyquorumError, MalformedError
from tests.support.vendors.intel_vendor import intel_vendor
from tests.support.vendors.samples import FIRMWARE, TAGGED, binary
from tests.support.vendors.vectors import vector

DSTACK = b"\x01\0\0\x08:app-id:abc"
LISTED = {
    "imr": 3,
    "event_type": 0x08000001,
    "digest": sha384(DSTACK).hexdigest(),
    "event": "app-id",
    "event_payload": "616263",
}
INIT = b"INIT sha384/" + b"0" * 96


@pytest.mark.parametrize(
    ("log", "measured"),
    [
        (b'{"event":"app-id","payload":"YWJj"}\n\n' * 2, [DSTACK] * 2),
        (b'{"event":"a","payload":"YWJj","version":2}', [b'{"name":"a","payload":"616263","type":134217729}']),
        (json.dumps([LISTED | {"imr": 0}, LISTED]).encode(), [DSTACK]),
        (binary(4), [TAGGED]),
        (INIT + b"\na b c\n", [INIT, b"a b c"]),
    ],
)
def test_runtime_events_explain_rtmr3(log, measured):
    rtmr3 = bytes(48)
    for each in measured:
        rtmr3 = sha384(rtmr3 + sha384(each).digest()).digest()
    quote = parse_quote(intel_vendor().quote(rtmrs=(*replay(parse_event_log(FIRMWARE))[:3], rtmr3)))
    assert [each.data for each in check_event_log(quote, joined_log(FIRMWARE + bytes(99), log))[1:]] == measured
    with pytest.raises(KeyquorumError, match="RTMR3"):
        check_event_log(quote, joined_log(FIRMWARE))


@pytest.mark.parametrize(
    "log",
    [json.dumps(LISTED | {"event": "other"}).encode(), binary(3), binary(4, b"other"), binary(4)[:-1], b"[1]", b"text"],
)
def test_wrong_runtime_events_are_refused(log):
    with pytest.raises(KeyquorumError):
        joined_log(FIRMWARE, log)


@pytest.mark.parametrize("filler", [b"\0", b"\xff"])
def test_a_large_area_must_be_empty_after_the_log(filler):
    area = FIRMWARE + filler * (4 << 20)
    assert joined_log(area) == FIRMWARE
    assert parse_event_log(area) == parse_event_log(FIRMWARE)
    with pytest.raises(MalformedError):
        parse_event_log(area + b"\1" + filler)


def test_real_buffers():
    area = vector("tdx/ccel_1mib.bin")
    assert len(parse_event_log(area)) == 5
    assert parse_event_log(joined_log(area)) == parse_event_log(area)
    assert len(parse_quote(vector("tdx/gcp_quote_as_read.bin")).raw) < 5000
