"""The retries of a bucket's requests, against a store on loopback that throttles, and its checksum setting."""

import time
from email.utils import formatdate

import obstore
import pytest
from obstore.exceptions import GenericError
from obstore.store import from_url

from keyquorum_coordinator.storage.objects import open_objects, stored
from keyquorum_coordinator.storage.retries import StoreRetries, StoreThrottledError, retry_after
from keyquorum_core.errors import UnavailableError
from tests.support.outside.s3 import bucket


@pytest.fixture
def s3(monkeypatch):
    with bucket(monkeypatch) as running:
        yield running


def write_during(s3, refusal, seconds, asked=0.0):
    """The times of the attempts to write, on a clock that only the pauses move. The store refuses for ``seconds``."""
    store, now, attempts = from_url("s3://bucket", retry_config={"max_retries": 0}), [0.0], []

    def write():
        attempts.append(now[0])
        s3.refuse = refusal if now[0] < seconds else None
        obstore.put(store, "a", b"record")

    StoreRetries(lambda _: asked, lambda: now[0], lambda pause: now.append(now.pop() + pause)).run(write, write=True)
    return attempts


@pytest.mark.parametrize("refusal", [(503, "SlowDown"), (429, "TooManyRequests")])
def test_a_write_outlasts_a_throttle_and_waits_as_long_as_the_store_asks(s3, refusal):
    assert len(write_during(s3, refusal, 2)) == 3
    _, second = write_during(s3, refusal, 7, asked=7)
    assert second >= 7
    assert s3.objects == {"a": b"record"}


@pytest.mark.parametrize(
    ("refusal", "error", "attempts"),
    [
        ((503, "SlowDown"), StoreThrottledError, range(5, 9)),
        ((500, "InternalError"), GenericError, [4]),
        ((400, "ExpiredToken"), GenericError, [1]),
    ],
)
def test_a_lasting_fault_ends_the_attempts(s3, refusal, error, attempts):
    with pytest.raises(error, match=refusal[1]):
        write_during(s3, refusal, 1000)
    assert s3.refusals in attempts


@pytest.mark.slow
async def test_a_long_pause_is_passed_on_to_the_caller_and_the_store_is_left_alone(s3):
    objects = open_objects("s3://bucket")
    s3.refuse, s3.retry_after = (503, "SlowDown"), "120"
    for path in "ab":
        with pytest.raises(UnavailableError, match="throttles") as caught:
            await stored(objects.put, path, b"record")
        assert 60 < caught.value.retry_after <= 120
    assert s3.refusals == 2, "the write, and the request that reads the header"
    s3.refuse = None
    assert not objects.exists("a"), "reads go on"


def test_the_header_is_a_number_or_a_date():
    assert [retry_after({"Retry-After": value}) for value in ("3", "", "soon", "-1", formatdate(0))] == [3, 0, 0, 0, 0]
    assert 3000 < retry_after({"Retry-After": formatdate(time.time() + 3600)}) <= 3600


def test_an_empty_checksum_algorithm_sends_no_checksum(s3, monkeypatch):
    monkeypatch.setenv("AWS_CHECKSUM_ALGORITHM", "")
    s3.version_id = "1"
    open_objects("s3://bucket").put("a", b"record")
    objects = open_objects("s3://bucket")
    objects.delete(["a"])
    s3.requires_checksum = True
    with pytest.raises(GenericError, match="InvalidRequest"):
        objects.put("b", b"record")
    assert s3.objects == {}
