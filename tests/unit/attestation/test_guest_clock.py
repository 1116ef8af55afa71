"""The guest's SNTP client, against a server on loopback."""

import socket
import struct
import threading
import time
from contextlib import contextmanager

import pytest

from keyquorum_core.errors import MalformedError
from keyquorum_gpu_worker.guest.clock import correct_clock, parse_answer

NONCE = b"12345678"


def answer(unix_time, *, nonce=NONCE, flags=0x24, stratum=2):
    timestamp = int((unix_time + 2_208_988_800) * 2**32) % 2**64
    return struct.pack("!BB22x8sQQ", flags, stratum, nonce, timestamp, timestamp)


@contextmanager
def server(*replies):
    """Yields the port of a server that answers each request with the next function of its transmit timestamp."""

    def serve():
        for reply in replies:
            request, client = listener.recvfrom(1024)
            listener.sendto(reply(request[40:]), client)

    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.settimeout(60)
        thread = threading.Thread(target=serve)
        thread.start()
        yield listener.getsockname()[1]
        thread.join()


@pytest.mark.parametrize("ahead", [86400, -3600])
def test_the_date_is_stepped_to_the_servers_after_a_bad_answer(ahead):
    steps = []
    with server(lambda _: b"noise", lambda nonce: answer(time.time() + ahead, nonce=nonce)) as port:
        event = correct_clock("127.0.0.1", port, steps.append)
    assert steps == [pytest.approx(ahead, abs=5)]
    assert event["event"] == "clock corrected"


def test_a_server_that_never_answers_properly_leaves_the_date_alone():
    steps = []
    with server(*[lambda _: answer(0)] * 3) as port:
        event = correct_clock("127.0.0.1", port, steps.append)
    assert (steps, event["event"]) == ([], "clock not synchronised")
    assert "does not belong to the request" in event["reason"]


@pytest.mark.parametrize("unix_time", [1_800_000_000, 2_200_000_000], ids=["2027", "2039"])
def test_dates_are_read_on_both_sides_of_the_rollover_in_2036(unix_time):
    assert parse_answer(answer(unix_time), NONCE) == (unix_time, unix_time)


@pytest.mark.parametrize(
    "packet",
    [
        answer(1)[:47],
        answer(1, nonce=bytes(8)),
        answer(1, flags=0x23),
        answer(1, flags=0xE4),
        answer(1, stratum=0),
        answer(1, stratum=16),
        answer(1)[:40] + bytes(8),
    ],
    ids=["short", "other request", "from a client", "unsynchronised", "kiss of death", "stratum 16", "no time"],
)
def test_an_unusable_answer_is_refused(packet):
    with pytest.raises(MalformedError):
        parse_answer(packet, NONCE)
