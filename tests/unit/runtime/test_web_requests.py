"""The rule for proxies, and the limits of the HTTP client. Only servers of this test are contacted."""

import asyncio
import datetime
import os
import socket
import ssl
import threading
import time
import tracemalloc
from contextlib import closing, contextmanager, suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from urllib3.connection import HTTPConnection

from keyquorum.cluster.ledger import http as ledger_http
from keyquorum_coordinator.ledger.restoring.auditors_copy import AuditorsCopy
from keyquorum_core.datasets.body import BLOCK_BYTES
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, UnavailableError
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.ledger.notes import MAX_NOTE
from keyquorum_gpu_worker.enrolment import kubernetes_secret
from keyquorum_runtime.blocks import signed_urls
from keyquorum_runtime.web.blocking import request
from keyquorum_runtime.web.connection import HttpConnection
from keyquorum_runtime.web.route import Route

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CREDENTIALS = b"Proxy-Authorization: Basic bWU6cEBzcw=="


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@contextmanager
def server(answer):
    """Gives one connection to ``answer``, and yields its own address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(20)

        def serve():
            with suppress(OSError), listener.accept()[0] as connected:
                answer(connected)

        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


def head(connected):
    data = b""
    while not data.endswith(b"\r\n\r\n") and (piece := connected.recv(1)):
        data += piece
    return data


def blocking(url, authorities=None):
    return request("GET", url, seconds=10, max_bytes=10, authorities=authorities).body


def with_asyncio(url, authorities=None):
    async def ask():
        with closing(HttpConnection(Route.to(url), 10, authorities)) as connection:
            return (await connection.fetch_in_thread("GET", "/file", {}, max_bytes=10)).body

    return asyncio.run(ask())


@pytest.mark.parametrize(
    ("variables", "url", "proxy"),
    [
        ({}, "https://log.test", None),
        ({"https_proxy": "http://a.test:1"}, "https://log.test", "a.test"),
        ({"HTTPS_PROXY": "a.test:1"}, "https://log.test", "a.test"),
        ({"HTTPS_PROXY": "a.test:1", "https_proxy": "b.test:1"}, "https://log.test", "b.test"),
        ({"HTTP_PROXY": "a.test:1"}, "http://log.test", "a.test"),
        ({"HTTP_PROXY": "a.test:1"}, "https://log.test", None),
        ({"https_proxy": "a.test:1", "NO_PROXY": "other.test, log.test"}, "https://eu.log.test:8443", None),
        ({"https_proxy": "a.test:1", "no_proxy": "log.test"}, "https://catalog.test", "a.test"),
        ({"https_proxy": "a.test:1", "no_proxy": "*"}, "https://log.test", None),
        ({"https_proxy": "a.test:1", "no_proxy": "x.test,192.0.2.0/25"}, "https://192.0.2.7", None),
        ({"https_proxy": "a.test:1", "no_proxy": "192.0.2.0/25"}, "https://192.0.2.200", "a.test"),
        ({"http_proxy": "a.test:1"}, "http://localhost:1", None),
        ({"http_proxy": "a.test:1"}, "http://log.localhost.:1", None),
        ({"http_proxy": "a.test:1"}, "http://localhost.test:1", "a.test"),
        ({"http_proxy": "a.test:1"}, "http://0.0.0.0:1", None),
        ({"http_proxy": "a.test:1"}, "http://[::ffff:127.0.0.1]:1", None),
        ({"http_proxy": "a.test:1"}, "http://[::1]:1", None),
        ({"http_proxy": "a.test:1"}, "http://[fe80::7]", None),
    ],
)
def test_the_rule_for_proxies(monkeypatch, variables, url, proxy):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    found = Route.to(url).proxy
    assert (found and found.host) == proxy
    assert Route.to(url, direct=True).proxy is None


@pytest.mark.parametrize("user", ["me:4711/a", "me:a@secret#1", "secret?a"])
def test_no_part_of_a_password_is_taken_for_the_proxy(monkeypatch, user):
    monkeypatch.setenv("https_proxy", f"http://{user}@a.test:1")
    with pytest.raises(ValueError, match="%2F") as refused:
        Route.for_calls("log.test:1")
    assert not any(each in str(refused.value) for each in ("4711", "secret"))


def test_a_proxy_that_is_not_http_is_not_skipped(monkeypatch):
    monkeypatch.setenv("https_proxy", "socks5://a.test:1")
    with pytest.raises(ValueError, match="not an HTTP proxy"):
        Route.to("https://log.test")
    with pytest.raises(MalformedError, match="`https_proxy`"):
        ledger_http._route("https://log.test")


@pytest.mark.parametrize("proxy", ["http://me:secret/x@a.test:1", "https://me:secret@a.test:1"])
def test_a_password_of_a_proxy_is_neither_shown_nor_sent_without_the_promised_tls(monkeypatch, proxy):
    monkeypatch.setenv("https_proxy", proxy)
    with pytest.raises(ValueError, match="proxy") as refused:
        Route.to("https://log.test")
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("get", [blocking, with_asyncio])
def test_a_proxy_gets_the_whole_url_of_a_plain_request(monkeypatch, get):
    seen = []

    def proxy(connected):
        seen.append(head(connected))
        connected.sendall(OK)

    with server(proxy) as address:
        monkeypatch.setenv("HTTP_PROXY", f"http://me:p%40ss@{address}")
        assert get("http://log.test/file") == b"ok"
    assert seen[0].startswith(b"GET http://log.test/file ")
    assert CREDENTIALS in seen[0]


@pytest.fixture
def certificate(tmp_path):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name, day = x509.Name.from_rfc4514_string("CN=log.test"), datetime.timedelta(1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    made = builder.add_extension(
        x509.SubjectAlternativeName([x509.DNSName("log.test"), x509.DNSName("localhost")]), critical=False
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "server.pem").write_bytes(made.sign(key, hashes.SHA256()).public_bytes(pem) + private)
    return tmp_path / "server.pem"


@pytest.mark.parametrize("get", [blocking, with_asyncio])
def test_tls_goes_through_a_tunnel_and_is_verified_for_the_server(monkeypatch, certificate, get):
    seen = []
    own = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own.load_cert_chain(certificate)
    trusted = ssl.create_default_context(cafile=certificate)

    def proxy(connected):
        seen.append(head(connected))
        connected.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
        with own.wrap_socket(connected, server_side=True) as inside:
            seen.append(head(inside))
            inside.sendall(OK)

    with server(proxy) as address:
        monkeypatch.setenv("https_proxy", f"me:p%40ss@{address}")
        assert get("https://log.test/file", trusted) == b"ok"
    outside, inside = seen
    assert outside.startswith(b"CONNECT log.test:443 ")
    assert CREDENTIALS in outside
    assert inside.startswith(b"GET /file ")
    assert CREDENTIALS not in inside
    with server(proxy) as address:
        monkeypatch.setenv("https_proxy", address)
        with pytest.raises((UnavailableError, ssl.SSLCertVerificationError), match="mismatch"):
            get("https://other.test/file", trusted)


@pytest.mark.parametrize(
    ("sent", "pause", "reason"),
    [
        (b"\r\n" + bytes(11), 0, Reason.TOO_LARGE),
        (b"Content-Length: 9\r\n\r\nshort", 0, Reason.UNAVAILABLE),
        (b"\r\n" + bytes(9), 0.2, Reason.TIMEOUT),
    ],
)
def test_an_answer_that_is_too_long_short_or_slow_is_refused(sent, pause, reason):
    def answer(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 200 OK\r\n")
        for byte in sent:
            connected.sendall(bytes([byte]))
            time.sleep(pause)

    with server(answer) as address, pytest.raises(UnavailableError) as caught:
        request("GET", f"http://{address}/?secret", seconds=1 if pause else 10, max_bytes=10)
    assert caught.value.reason is reason
    assert "secret" not in str(caught.value)


def test_an_interim_status_is_not_taken_for_the_answer():
    def answer(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK)

    with server(answer) as address, pytest.raises(UnavailableError):
        blocking(f"http://{address}")


def test_a_redirect_is_not_followed():
    def answer(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 302 Found\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n")

    with server(answer) as address:
        assert request("GET", f"http://{address}", seconds=10, max_bytes=10).status == 302


def test_the_api_of_kubernetes_is_reached_with_its_own_authority(monkeypatch, certificate):
    seen = []
    own = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own.load_cert_chain(certificate)
    (certificate.parent / "token").write_text("dummy")
    (certificate.parent / "ca.crt").write_bytes(certificate.read_bytes())

    def api(connected):
        with own.wrap_socket(connected, server_side=True) as inside:
            seen.append(head(inside))
            inside.sendall(b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n7\r\n{"a":1}\r\n0\r\n\r\n')

    with server(api) as address:
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "localhost")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", address.partition(":")[2])
        assert kubernetes_secret._ask(certificate.parent, "GET", "/api/v1/x") == {"a": 1}
    assert seen[0].startswith(b"GET /api/v1/x ")
    assert b"Authorization: Bearer dummy" in seen[0]


@pytest.mark.parametrize(
    ("status", "size", "reason"),
    [(200, 2, Reason.MALFORMED), (200, MAX_NOTE + 1, Reason.TOO_LARGE), (404, 2, Reason.UNAVAILABLE)],
)
def test_an_auditors_copy_on_a_server_is_limited_and_verified(status, size, reason):
    def answer(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 %d X\r\n\r\n%b" % (status, b"x" * size))

    with server(answer) as address, pytest.raises(KeyquorumError) as caught:
        AuditorsCopy(f"http://{address}", LogSigner.generate("demo/log").keys)
    assert caught.value.reason is reason


def read_block(connection, url):
    return connection.read_through(url, "block", BLOCK_BYTES, lambda segments: b"".join(map(bytes, segments)))


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_blocks_of_any_size_follow_each_other_on_one_connection(monkeypatch, certificate, scheme):
    blocks = [os.urandom(size) for size in (BLOCK_BYTES, 0, 1, 8192, (1 << 20) + 1, 600_000, BLOCK_BYTES)]
    own = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own.load_cert_chain(certificate)
    monkeypatch.setattr(signed_urls, "_tls", lambda: ssl.create_default_context(cafile=certificate))

    def store(connected):
        with own.wrap_socket(connected, server_side=True) if scheme == "https" else connected as inside:
            for block in blocks:
                head(inside)
                inside.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(block), block))
            inside.recv(1)  # hanging up would wake a reader that waits for too many bytes

    with server(store) as address, closing(signed_urls.StoreConnection()) as connection:
        url = f"{scheme}://{address.replace('127.0.0.1', 'localhost')}/block?signed"
        assert [read_block(connection, url) == block for block in blocks[:-1]] == [True] * 6
        assert connection.exchange(url, "block", BLOCK_BYTES, None) == blocks[-1]


@pytest.mark.parametrize(
    ("sent", "size"),
    [
        (b"Transfer-Encoding: chunked\r\n\r\n2\r\n\0\0\r\n0\r\n\r\n", 2),
        (b"\r\n" + bytes(70_000), 70_000),
        (b"Connection: close\r\nContent-Length: 700000\r\n\r\n" + bytes(700_000), 700_000),
        (b"Content-Length: 2\r\n\r\n" + bytes(9), 2),
        (b"Content-Length: 70000\r\n\r\n" + bytes(70_009), 70_000),
        (b"Content-Length: 9000000\r\n\r\n" + bytes(9_000_000), BLOCK_BYTES),
    ],
    ids=["chunks", "no length", "last answer", "more with the head", "more later", "too long"],
)
def test_a_block_ends_with_its_answer_or_at_its_size(sent, size):
    def store(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 200 OK\r\n" + sent)

    with server(store) as address, closing(signed_urls.StoreConnection()) as connection:
        assert read_block(connection, f"http://{address}/block?signed") == bytes(size)


def test_a_block_that_is_cut_off_is_a_failure_of_the_store():
    def store(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 700000\r\n\r\n" + bytes(70_000))

    with (
        server(store) as address,
        closing(signed_urls.StoreConnection()) as connection,
        pytest.raises(UnavailableError) as caught,
    ):
        read_block(connection, f"http://{address}/block?signed")
    assert caught.value.reason is Reason.STORAGE


def test_a_malformed_header_does_not_put_the_url_into_the_log(caplog):
    def answer(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nno header\r\n\r\nok")

    with server(answer) as address, caplog.at_level("DEBUG"):
        assert blocking(f"http://{address}/?secret") == b"ok"
    assert "secret" not in caplog.text


def test_a_cancelled_request_hangs_up():
    seen = []

    async def cancel_after_the_request():
        loop, arrived = asyncio.get_running_loop(), asyncio.Event()

        def silent(connected):
            head(connected)
            loop.call_soon_threadsafe(arrived.set)
            connected.settimeout(5)
            seen.append(connected.recv(1))

        with server(silent) as address:
            connection = HttpConnection(Route.to(f"http://{address}"), 60)
            task = asyncio.create_task(connection.fetch_in_thread("GET", "/", {}, max_bytes=10))
            await arrived.wait()
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(cancel_after_the_request())
    assert seen == [b""]


@pytest.mark.parametrize("reader", ["store", "blocking"])
def test_a_chunk_of_negative_size_does_not_fill_the_memory(reader):
    """For ``http.client``, the size -1 means everything that comes."""
    piece = bytes(1 << 20)

    def hostile(connected):
        head(connected)
        connected.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-1\r\n")
        for _ in range(32):
            connected.sendall(piece)

    def from_store(url):
        with closing(signed_urls.StoreConnection()) as connection:
            connection.exchange(url, "block", 10, None)

    read = from_store if reader == "store" else blocking
    tracemalloc.start()
    try:
        with server(hostile) as address, pytest.raises(UnavailableError):
            read(f"http://{address}/block?signed")
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("size", [0, 10, 200_000, 200_001])
def test_an_answer_in_chunks_is_read_up_to_its_limit(size):
    data = os.urandom(size)

    def store(connected):
        head(connected)
        chunks = (data[at : at + 7000] for at in range(0, size, 7000))
        body = b"".join(b"%x\r\n%s\r\n" % (len(each), each) for each in (*chunks, b""))
        connected.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + body)

    with server(store) as address, closing(signed_urls.StoreConnection()) as connection:
        assert connection.exchange(f"http://{address}/block?signed", "block", 200_000, None) == data[:200_000]


@pytest.mark.parametrize("when", ["in a last answer", "while it connects"])
def test_a_store_that_keeps_sending_cannot_hold_an_interrupted_thread(monkeypatch, when):
    """The end of a transfer waits for its threads, and a job's end waits for that."""
    connection, connect, held = signed_urls.StoreConnection(), HTTPConnection.connect, []

    def store(connected):
        if head(connected):
            connected.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 9000\r\n\r\n")
            connected.settimeout(10)
            try:
                connected.recv(1)
            except TimeoutError:
                held.append(True)

    def use(segments):
        if when == "in a last answer":
            connection.interrupt()
        return list(segments)

    def interrupted(http):
        connection.interrupt()
        connect(http)

    if when == "while it connects":
        monkeypatch.setattr(HTTPConnection, "connect", interrupted)
    with server(store) as address, closing(connection), suppress(UnavailableError):
        connection.read_through(f"http://{address}/block?signed", "block", 9000, use)
    assert not held
