"""A package index and an image registry on loopback."""

import gzip
import hashlib
import json
import platform
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from shutil import copyfileobj
from threading import Thread

from tests.support.software import digest, image_config, registry_manifest


class PublicSources(ThreadingHTTPServer):
    """``files`` has the bytes or the file at each path, or a string to redirect to. ``asked`` has each request's path.

    Like Docker Hub, the registry wants an anonymous token, and redirects to its layers."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.registry = f"http://127.0.0.1:{self.server_port}"
        self.index = f"{self.registry}/simple"
        self.files, self.asked = {"/token": b'{"token": "anonymous"}'}, []

    def add_wheel(self, wheel):
        with wheel.open("rb") as file:
            link = f"../../files/{wheel.name}#sha256={hashlib.file_digest(file, 'sha256').hexdigest()}"
        self.files[f"/simple/{wheel.name.partition('-')[0]}/"] = f'<a href="{link}">{wheel.name}</a>'.encode()
        self.files[f"/files/{wheel.name}"] = wheel

    def add_image(self, layers, **run):
        """Returns the reference of an index with this image, after one for another processor."""
        config, stored = image_config(layers, **run), [gzip.compress(layer, 1, mtime=0) for layer in layers]
        manifest = registry_manifest(stored, config)
        entries = [
            {"digest": digest(image), "platform": {"os": "linux", "architecture": architecture}}
            for image, architecture in ((b"", "riscv64"), (manifest, platform.machine()))
        ]
        index = json.dumps({"manifests": entries}).encode()
        self.files |= {f"/v2/team/base/manifests/{digest(document)}": document for document in (index, manifest)}
        for blob in (config, *stored):
            self.files[f"/v2/team/base/blobs/{digest(blob)}"] = f"/files/{digest(blob)}"
            self.files[f"/files/{digest(blob)}"] = blob
        return f"127.0.0.1:{self.server_port}/team/base:1@{digest(index)}"


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.asked.append(path := self.path.partition("?")[0])
        if path.startswith("/v2/") and self.headers["Authorization"] != "Bearer anonymous":
            self._answer(401, {"WWW-Authenticate": f'Bearer realm="{self.server.registry}/token",service="test"'})
            return
        match self.server.files.get(path):
            case str(location):
                self._answer(307, {"Location": location})
            case bytes(content):
                self._answer(200, {"Content-Length": len(content), "Content-Type": "text/html"})
                self.wfile.write(content)
            case Path() as file:
                self._answer(200, {"Content-Length": file.stat().st_size})
                with file.open("rb") as opened:
                    copyfileobj(opened, self.wfile)
            case _:
                self._answer(404, {})

    def _answer(self, status, headers):
        self.send_response(status)
        for name, value in {"Content-Length": 0, **headers}.items():
            self.send_header(name, str(value))
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def public_sources():
    with PublicSources() as server:
        Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
