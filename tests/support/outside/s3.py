"""A small S3 object store on loopback. A test can make it refuse requests or stay silent."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import re
import threading
import urllib.parse
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

__all__ = ["Bucket", "bucket"]


class Bucket:
    """The content of the store, and how it behaves."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.refuse: tuple[int, str] | None = None
        """The HTTP status and the error code of every answer."""
        self.retry_after = ""
        """The header of each refusal."""
        self.refusals = 0
        self.reads = 0
        self.signed = 0
        """The number of requests with a signed URL."""
        self.refuse_signed = False
        self.version_id = ""
        """What a write returns, as in a bucket with versioning. Listing the versions is never allowed."""
        self.requires_checksum = False
        """Refuse a write without a correct checksum, as Amazon's buckets with Object Lock do. MinIO accepts it."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    bucket: Bucket

    def log_message(self, *_: object) -> None:
        pass

    def _answer(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def _handle(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        url = urllib.parse.urlsplit(self.path)
        query = urllib.parse.parse_qs(url.query, keep_blank_values=True)
        key = urllib.parse.unquote(url.path).removeprefix("/bucket").lstrip("/")
        objects = self.bucket.objects
        if "versions" in query or "versionId" in query:
            self._answer(403, b"<Error><Code>AccessDenied</Code><Message>no on resource: a/b</Message></Error>")
            return
        self.bucket.signed += "X-Amz-Signature" in query
        if self.bucket.refuse_signed and "X-Amz-Signature" in query:
            self._answer(403)
        elif self.bucket.refuse is not None:
            status, code = self.bucket.refuse
            self.bucket.refusals += 1
            pause = {"Retry_After": self.bucket.retry_after} if self.bucket.retry_after else {}
            self._answer(status, f"<Error><Code>{code}</Code><Message>refused</Message></Error>".encode(), **pause)
        elif self.command == "PUT" and self.bucket.requires_checksum and not self._has_checksum(body):
            self._answer(400, b"<Error><Code>InvalidRequest</Code></Error>")
        elif self.command == "PUT":
            objects[key] = body
            version = {"x_amz_version_id": self.bucket.version_id} if self.bucket.version_id else {}
            self._answer(200, ETag='"1"', **version)
        elif self.command == "DELETE":
            objects.pop(key, None)
            self._answer(204)
        elif self.command == "POST":
            keys = re.findall(rb"<Key>(.*?)</Key>", body)
            for each in keys:
                objects.pop(each.decode(), None)
            deleted = b"".join(b"<Deleted><Key>" + each + b"</Key></Deleted>" for each in keys)
            self._answer(200, b"<DeleteResult>" + deleted + b"</DeleteResult>")
        elif "list-type" in query:
            prefix = query.get("prefix", [""])[0]
            found = "".join(
                f"<Contents><Key>{name}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
                f'<ETag>"1"</ETag><Size>{len(data)}</Size></Contents>'
                for name, data in sorted(objects.items())
                if name.startswith(prefix)
            )
            self._answer(200, f"<ListBucketResult><IsTruncated>false</IsTruncated>{found}</ListBucketResult>".encode())
        elif key not in objects:
            self._answer(404, b"<Error><Code>NoSuchKey</Code></Error>")
        else:
            self._send(objects[key])

    def _has_checksum(self, body: bytes) -> bool:
        return any(
            self.headers.get(header) == base64.b64encode(hashlib.new(algorithm, body).digest()).decode()
            for header, algorithm in (("Content-MD5", "md5"), ("x-amz-checksum-sha256", "sha256"))
        )

    def _send(self, data: bytes) -> None:
        headers = {"ETag": '"1"', "Last_Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        self.bucket.reads += 1
        found = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if found is None:
            self._answer(200, data, **headers)
            return
        first, last = int(found[1]), min(int(found[2]), len(data) - 1)
        self._answer(206, data[first : last + 1], Content_Range=f"bytes {first}-{last}/{len(data)}", **headers)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = _handle


@contextlib.contextmanager
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bucket]:
    """The store behind the URL ``s3://bucket``."""
    found = Bucket()
    handler: Any = type("Handler", (_Handler,), {"bucket": found})
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()
        for name, value in {
            "AWS_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "a",
            "AWS_SECRET_ACCESS_KEY": "b",
            "AWS_REGION": "eu",
        }.items():
            monkeypatch.setenv(name, value)
        yield found
        server.shutdown()
