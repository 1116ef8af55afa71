"""A cluster of real processes with several owners."""

import contextlib
import sqlite3
import time

import pytest

import keyquorum
from keyquorum_custodian.trust.owners import add_owner
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import CLUSTER
from keyquorum_runtime.tls.certificates import CertificateAuthority
from keyquorum_runtime.tls.pairs import TlsIdentity
from tests.support import forked
from tests.support.cluster import Running, lay_out
from tests.support.custodian import PASSPHRASE, THREE, save_keys

START = "import os, sys, time  # the laboratory's method\nout = os.environ['KEYQUORUM_OUTPUT']\n"
COPY = START + "text = open('/data/a').read()\nprint(text)\nopen(out + '/copy', 'w').write(text)\n"


def new_owner(layout, name):
    root = layout.root
    save_keys(root, name, "owner")
    for custodian, _ in layout.custodians:
        add_owner(layout.custodian(custodian) / "owners", (root / f"{name}.pub.json").read_bytes())
    pems = [(layout.coordinator / each).read_bytes() for each in ("clients-ca.pem", "clients-ca-key.pem")]
    tls = CertificateAuthority(TlsIdentity(*pems)).issue(CLUSTER, "owner", name, now=int(time.time()))
    for kind, data in (("cert", tls.certificate), ("key", tls.key)):
        (root / f"{name}-{kind}.pem").touch(mode=0o600)
        (root / f"{name}-{kind}.pem").write_bytes(data)
    (root / f"{name}.toml").write_text(layout.profile.read_text().partition("[operator]")[0].replace("alice", name))
    return root / f"{name}.toml"


class Room:
    def __init__(self, running, stack, folder):
        self.running, self.folder, self.digests = running, folder, {}
        self.lab = stack.enter_context(running.connect())
        self.profiles = {name: new_owner(running.layout, name) for name in ("ward", "clinic")}
        self.ward, self.clinic = (
            stack.enter_context(keyquorum.connect(each, passphrase=PASSPHRASE)) for each in self.profiles.values()
        )
        for name, owner in (("ward", self.ward), ("clinic", self.clinic)):
            (folder / name).write_text(f"Patient of {name}")
            owner.encrypt(running.key, folder / name, folder / f"{name}.kqs", classification="research", name="set")
            self.digests[name] = owner.data_push(folder / f"{name}.kqs").digest

    def job(self, code, data='"ward/set" = "/data/a"'):
        folder = self.folder / f"job-{len(list(self.folder.iterdir()))}"
        folder.mkdir()
        (folder / "main.py").write_text(code)
        head = f'entrypoint = "python main.py"\nclassification = "research"\nregions = ["{self.running.region}"]\n'
        (folder / "job.toml").write_text(f"{head}[resources]\noutput_mib = 1\n[data]\n{data}\n")
        return folder

    def approve(self, owner, item):
        with owner.grant_review(item) as review:
            return owner.grant_approve(item, review.digest)

    def run(self, code, **terms):
        folder = self.job(code)
        self.approve(self.ward, self.lab.grant_request("ward/set", folder, **terms).id)
        job = self.lab.submit(folder, key=self.running.key).id
        self.lab.wait(job, timeout=240)
        return job

    def sql(self, statement, *values):
        path = self.running.layout.coordinator / "coordinator.db"
        with contextlib.closing(sqlite3.connect(path, timeout=60)) as database, database:
            return database.execute(statement, values).fetchall()


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """A cluster of its own, because other files use the example's names of owners and keys."""
    layout = lay_out(tmp_path_factory.mktemp("clean-room") / "local", custodians=THREE, quorum={"at_least": 2})
    with Cluster(layout, spawn=forked.Popen) as cluster:
        found = Running(layout, cluster)
        with found.connect() as client:
            client.key_create(found.key)
        yield found


@pytest.fixture(scope="module")
def room(running, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Room(running, stack, tmp_path_factory.mktemp("room"))
