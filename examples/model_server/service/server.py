"""Classifies points over HTTPS: ``python server.py HOST PORT``. Weights, token and TLS key come from the agent."""

from __future__ import annotations

import hmac
import json
import os
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np

import keyquorum_gpu_worker

WEIGHTS = Path(os.environ["KEYQUORUM_DATA"], "weights")
MODEL = dict(np.load(WEIGHTS))
TOKEN = keyquorum_gpu_worker.secret("API_TOKEN")
MAX_REQUEST = 1 << 20


class Handler(BaseHTTPRequestHandler):
    timeout = 10

    def do_POST(self) -> None:
        try:
            body = self.rfile.read(min(abs(int(self.headers["Content-Length"])), MAX_REQUEST))
            if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), b"Bearer " + TOKEN):
                return self.answer(401, error="wrong token")
            points = np.array(json.loads(body)["points"], dtype=float)
            classes = (np.tanh(points @ MODEL["hidden"] + MODEL["bias"]) @ MODEL["output"]).argmax(axis=1)
        except (ValueError, TypeError, KeyError):
            return self.answer(400, error='expected {"points": [[x, y], ...]}')
        return self.answer(200, classes=classes.tolist())

    def answer(self, status: int, **members: object) -> None:
        body = json.dumps(members).encode() + b"\n"
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    def service_actions(self) -> None:
        if not WEIGHTS.exists():  # in a pod, no signal comes
            sys.exit("the lease has ended")


if __name__ == "__main__":
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("cert.pem", Path(os.environ["KEYQUORUM_SECRETS"], "TLS_KEY"))
    server = Server((sys.argv[1], int(sys.argv[2])), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    print(f"listening on port {server.server_port}")
    server.serve_forever()
