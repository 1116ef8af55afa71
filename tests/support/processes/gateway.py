"""A cluster without a worker, and real gateways in front of it."""

import json
import os
import subprocess
from base64 import b64encode
from contextlib import contextmanager

import httpx

from keyquorum.addons.gateway.callers import add_caller
from keyquorum.addons.gateway.config import ACTIONS
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import Running, lay_out


def b64(data):
    return b64encode(data).decode()


@contextmanager
def key_service(folder, *keys, spawn=forked.Popen, make=lay_out):
    """A "3 of 5" cluster with these keys."""
    layout = make(folder / "cluster")
    cluster = Cluster(layout, spawn=spawn)
    cluster.start([*cluster.custodians.values(), cluster.coordinator])
    try:
        running = Running(layout, cluster)
        with running.connect() as client:
            for key in keys:
                client.key_create(key)
        yield running
    finally:
        cluster.stop()


def allow(config, caller, *keys, actions=ACTIONS, until=None, **settings):
    """Adds a caller to the file ``config``, and returns its token."""
    return add_caller(config, caller, keys, actions, until, {"classification": "research", **settings})


class Gateway:
    """The process of ``keyquorum gateway serve``. By default it listens at a free port of loopback."""

    def __init__(self, running, config, *options, name="gateway", spawn=forked.Popen, profile=None):
        layout = running.layout
        command = [*program("keyquorum"), "gateway", "serve", f"--config={config}", "--listen=127.0.0.1:0"]
        own = [f"--profile={layout.profile}", f"--passphrase-file={layout.owner_passphrase}"]
        command += [f"--profile={profile}"] if profile else own
        command += ["--metrics-listen=127.0.0.1:0", *options]
        self.process = Process(name, command, config.parent / f"{name}.log", dict(os.environ), spawn=spawn)

    def __enter__(self):
        self.http = httpx.Client(trust_env=False, timeout=60)
        self.start()
        return self

    def __exit__(self, *raised):
        self.http.close()
        self.process.stop()

    def start(self):
        self.process.launch()
        try:
            self.process.wait_ready()
        except BaseException:
            self.process.kill()
            raise

    @property
    def url(self):
        return self.process.ready["transit"]

    def call(self, token, route, method="PUT", **body):
        headers = {"X-Vault-Token": token}
        return self.http.request(method, f"{self.url}/v1/transit/{route}", headers=headers, json=body or None)

    def data(self, token, route, method="PUT", **body):
        answer = self.call(token, route, method, **body)
        assert answer.status_code == 200, answer.text
        return answer.json()["data"]

    def probe(self, path):
        return self.http.get(f"{self.process.ready['metrics']}{path}")

    def calls(self):
        lines = [json.loads(line) for line in self.process.log.read_text().splitlines()]
        return [each for each in lines if each["event"] == "call"]


def command(running, *arguments, cwd=None):
    """Runs ``keyquorum`` as the cluster's owner and operator."""
    layout = running.layout
    variables = {"KEYQUORUM_PROFILE": layout.profile, "KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text()}
    line = [*program("keyquorum"), *arguments]
    return forked.run(
        line, env=os.environ | variables, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
