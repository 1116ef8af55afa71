"""The service. It answers a ticket's text with its team."""

import hmac
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from triage.model import TEAMS, Model


def serve():
    model = Model(Path(os.environ["KEYQUORUM_DATA"], "tuned"))
    expected = f"Bearer {os.environ['API_TOKEN']}".encode()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            if not hmac.compare_digest(self.headers.get("Authorization", "").encode(), expected):
                self.send_error(401)
                return
            text = self.rfile.read(int(self.headers["Content-Length"])).decode()
            team = TEAMS[model.probabilities(model.features(model.tokens(text))).argmax()]
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"{team}\n".encode())

    ThreadingHTTPServer(("127.0.0.1", 8471), Handler).serve_forever()
