"""A local cluster with a team: alice is the team, and the hospital its member. Workloads log in on loopback."""

import json
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import parse_qs, urlsplit

import keyquorum
from keyquorum.admin.documents.bulletins import make
from keyquorum.admin.documents.lineage import Lineage
from keyquorum.cluster.profile import load_profile
from keyquorum.sharing.teams.workload_profile import write_profile
from keyquorum_custodian.config import load_config
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_local.cluster import Cluster
from tests.support import forked
from tests.support.cluster import KEY, Running, eventually, lay_out, make_quick_to_open, operator_of
from tests.support.custodian import PASSPHRASE
from tests.support.fakes.fake_issuer import Issuer
from tests.support.outside.programs import free_port
from tests.support.processes.aging import configure
from tests.support.processes.two_owners import add_hospital


class Team:
    def __init__(self, running, login, client):
        self.running, self.login, self.client = running, login, client
        self.own_profile = add_hospital(running.layout)
        make_quick_to_open(running.layout.root / "hospital.key.json", PASSPHRASE)
        self.member_profile = self.own_profile.with_name("member.toml")
        self.member_profile.write_text(self.own_profile.read_text() + 'acts_for = "alice"\n')
        self.roster = client.profile.roster
        self._issuers, self._listed = {}, None

    def member(self):
        return keyquorum.connect(self.member_profile, passphrase=PASSPHRASE)

    def list_issuer(self, name, entry):
        """The operator signs the issuer's present keys. Returns when all custodians use them."""
        self._issuers[name], now = entry, int(time.time())
        self._listed, envelope = make(
            "issuers",
            json.dumps(self._issuers).encode(),
            cluster=self.roster.cluster,
            version=self._listed.version + 1 if self._listed else 1,
            issued_at=now - 5,
            expires_at=now + 86400,
            signers=[operator_of(self.running)],
            lineage=Lineage(self.roster.cluster_id, self._listed),
        )
        changes = self.client._async._session.changes

        async def enter():
            return (await changes("operator").enter(envelope)).outcome

        eventually(lambda: self.client._run(enter()) == "in force", "issuers")

    def workload_profile(self, out, name, issuer, source, **more):
        section = {"acts_for": "alice", "name": name, "issuer": issuer, "source": source, "login": self.login}
        return write_profile(load_profile(self.running.layout.profile), out, section | more)


@contextmanager
def team_cluster(folder):
    layout, login = lay_out(folder / "local"), f"127.0.0.1:{free_port()}"
    configure(layout.coordinator / "coordinator.toml", workloads_listen=login)
    for name, _ in layout.custodians:
        DocumentReview(load_config(layout.custodian(name))).choose("automatic")
    with Cluster(layout, spawn=forked.Popen) as cluster:
        running = Running(layout, cluster)
        with running.connect() as client:
            client.key_create(KEY)
            yield Team(running, login, client)


@contextmanager
def github_actions(issuer):
    """The service of a runner that gives tokens. It yields the server, whose ``variables`` a job would have."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            claims = {"exp": int(time.time()) + server.seconds} | server.claims
            audience = claims.pop("aud", *parse_qs(urlsplit(self.path).query)["audience"])
            body = json.dumps({"value": issuer.token(audience, time.time(), **claims)}).encode()
            server.given += 1
            self.send_response(200 if self.headers["Authorization"] == "Bearer dummy" else 403)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            with suppress(OSError):
                self.wfile.write(body)

        def log_message(self, *said):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.claims, server.seconds, server.given = {}, 600, 0
        server.variables = {
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"http://127.0.0.1:{server.server_port}/token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "dummy",
        }
        thread = Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


@contextmanager
def published_keys():
    """An issuer that publishes its present key by OpenID Connect discovery, on loopback."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            found = {"issuer": issuer.url, "jwks_uri": f"{address}/keys"}
            body = json.dumps({"keys": [issuer.jwk() | {"kid": "1"}]} if self.path == "/keys" else found).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *said):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        address = f"http://127.0.0.1:{server.server_port}"
        issuer = Issuer(address)
        thread = Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield issuer
        finally:
            server.shutdown()
            thread.join()
