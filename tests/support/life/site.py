"""The cluster of the life, used only through the installed commands and the public library.

``olga`` is the operator. ``alice`` owns most things, ``bob`` works with her, ``carol`` hands her name over to him, and
``mallory`` is revoked. The worker ``gpu-1`` stays, and ``gpu-2`` is revoked.
"""

import json
import os
import signal
import struct
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from tests.support.boards.linked import COORDINATOR, CUSTODIANS, LINK, PASSPHRASE, WORDS, WORKER, LinkedCluster
from tests.support.cluster import eventually, make_quick_to_open

DAY = 86400
OWNERS = ("alice", "bob", "carol", "mallory")
REVOKED_WORKER = "gpu-2"
CLASSIFICATIONS = {
    "research": {"data_sets": True, "services": True, "maximum_lifetime": "366d"},
    "payroll": {"approvals": {"of": ["alice", "bob"], "count": 1}},
}


class Site(LinkedCluster):
    """``facts`` is what the owners have noted. It is stored with the cluster."""

    pause = 0.5

    def __init__(self, root, scratch):
        root.mkdir(exist_ok=True)
        self._facts = root / "facts.json"
        self.facts = json.loads(self._facts.read_text()) if self._facts.exists() else {}
        super().__init__(root, self.facts.get("host", ""))
        self.scratch = scratch
        self.environment = {name: value for name, value in os.environ.items() if name.startswith("MOVED_CLOCK")}
        self.environment["KEYQUORUM_RECIPIENT_PASSPHRASE"] = PASSPHRASE
        self._clients = {}
        for log in root.glob("[0-9]*.*"):
            log.unlink()
        self._open = ExitStack()

    def __exit__(self, *error):
        try:
            self.stop_all()
        finally:
            super().__exit__(*error)
        self._facts.write_text(json.dumps(self.facts | {"host": self.host, "written_at": int(time.time())}, indent=1))

    def client(self, person):
        if person not in self._clients:
            self._clients[person] = self._open.enter_context(self.connect(person))
        return self._clients[person]

    def acting_for(self, owner, person):
        """A client that the caller closes."""
        with mock.patch.dict(os.environ, KEYQUORUM_FOR=owner):
            return self.connect(person)

    def close_clients(self):
        self._open.close()
        self._clients.clear()

    def let_pass(self, days):
        file = Path(os.environ["MOVED_CLOCK"])
        (ahead,) = struct.unpack("q", file.read_bytes())
        file.with_suffix(".next").write_bytes(struct.pack("q", ahead + days * DAY))
        file.with_suffix(".next").replace(file)

    @contextmanager
    def new_interpreters(self):
        """Other commands are forked from a process that has imported all roles, which hides a missing import."""
        self.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
        try:
            yield
        finally:
            del self.environment["PYTHONPATH"]

    # -- nodes

    def serve_worker(self, name=WORKER):
        self.servers[name] = self.start(name, "keyquorum-worker run --dir DIR")
        self.servers[name].hear('"ready"')

    def interrupt_worker(self):
        """It gives its job back at once, whereas SIGTERM lets the job finish."""
        worker = self.servers.pop(WORKER)
        worker.process.send_signal(signal.SIGINT)
        worker.finish(None)

    def renew_certificates(self):
        """Owners and workers renew their own certificates when they are in use."""
        for person in ("olga", *OWNERS):
            self.run(person, "keyquorum key list", status=None)
        files = [self.folder(name) / f"{name}-cert.pem" for name in (WORKER, REVOKED_WORKER)]
        before = {file.read_bytes() for file in files}
        self.serve_worker()
        self.serve_worker(REVOKED_WORKER)
        eventually(lambda: before.isdisjoint(file.read_bytes() for file in files), "the workers renew", 90)
        self.stop(REVOKED_WORKER)

    def kill(self, *nodes):
        for node in nodes:
            process = self.servers.pop(node).process
            process.kill()
            process.wait()

    def serve_all(self):
        """Starts the coordinator and the custodians that do not run, and waits for a healthy status."""
        self.serve(*(node for node in (*CUSTODIANS, COORDINATOR) if node not in self.servers))
        self.require_healthy()

    def stop_all(self):
        self.close_clients()
        for command in self.servers.values():
            command.process.terminate()
        self.stop(*self.servers)

    def require_healthy(self):
        self.until("olga", "keyquorum status", r"(?s)everything can be released.*(\bserving\b.*){3}")

    # -- the operator

    def address_of(self, custodian):
        return f"{self.host}:{7450 + CUSTODIANS.index(custodian)}"

    def join_custodian(self, name):
        """Returns its fingerprint phrase."""
        options = f"--id {name} --jurisdiction {name[:2].upper()} --address {self.address_of(name)} --accept automatic"
        self.servers[name] = self.start(name, f"keyquorum-custodian join {self._invitation()} --dir DIR {options}")
        return self.servers[name].hear(WORDS)

    def _invitation(self):
        link = self.start(COORDINATOR, "keyquorum-coordinator link --dir DIR").hear(LINK)
        return f"{link} --words '{self.start('olga', 'keyquorum sign').hear(WORDS)}'"

    def apply(self, **members):
        self.declare(**members)
        self.with_approvals("keyquorum cluster apply --yes --wait")

    def with_approvals(self, line):
        """Runs the operator's command, while the custodians' admins approve what they are asked."""
        command = self.start("olga", line)
        deadline = time.monotonic() + 180
        while command.process.poll() is None:
            assert time.monotonic() < deadline, command.output
            time.sleep(0.5)
            if "approv" in command.output:
                for name in CUSTODIANS:
                    self.approve_all(name)
        command.finish()

    def found(self, **members):
        """Follows docs/guides/setup/new-cluster.md. ``members`` are added to cluster.yaml."""
        addresses = f"--address {self.host}:7443 --workloads-listen {self.host}:7446"
        main = self.start(COORDINATOR, f"keyquorum-coordinator start --dir DIR --cluster demo {addresses}")
        self.servers[COORDINATOR] = main
        olga = self.start("olga", f"keyquorum join {main.hear(LINK)} --role operator --name olga --first")
        olga.finish()
        make_quick_to_open(self.folder("olga") / "olga.key.json", PASSPHRASE)
        self.run(COORDINATOR, f"keyquorum-coordinator trust '{olga.hear(WORDS)}' --dir DIR")
        join = f"join {main.hear(LINK)} --words '{olga.hear(WORDS)}'"
        owners = {name: self.start(name, f"keyquorum {join} --name {name}") for name in OWNERS}
        workers = {
            name: self.start(name, f"keyquorum-worker {join} --dir DIR --name {name} --evidence development --no-start")
            for name in (WORKER, REVOKED_WORKER)
        }
        self.apply(
            cluster="demo",
            coordinator=main.hear(WORDS),
            operators={"olga": olga.hear(WORDS)},
            custodians={name: self.join_custodian(name) for name in CUSTODIANS},
            quorum=2,
            classifications=CLASSIFICATIONS,
            regions=["eu"],
            evidence="development",
            workers={name: command.hear(WORDS) for name, command in workers.items()},
            owners={name: command.hear(WORDS) for name, command in owners.items()},
            **members,
        )
        for command in (*owners.values(), *workers.values()):
            command.finish()
        for name in OWNERS:
            make_quick_to_open(self.folder(name) / f"{name}.key.json", PASSPHRASE)

    def renew_a_custodians_keys(self):
        """Follows docs/guides/incidents/key-suspicion.md, so that the ledger has a change of the roster."""
        card = self.home(CUSTODIANS[1]) / "card.json"
        self.run(CUSTODIANS[1], f"keyquorum-custodian rekey --dir DIR --out {card}")
        rekeying = self.start("olga", f"keyquorum rekey {card} --roster next.json --yes")
        rekeying.hear("Version 2 of the roster is signed")
        self.run("olga", "keyquorum sign --add next.json")
        rekeying.finish()
        self.require_healthy()
