"""A cluster in the present folder. People set it up with a link, and repair it, by the commands of the manual."""

import json
import re
import shlex
import shutil
from collections import Counter
from functools import partial
from pathlib import Path

from keyquorum_runtime.joining.memory import JoiningStore
from tests.simulation import programs
from tests.simulation.kernel import Machine, Process, Thread, clock
from tests.simulation.stories import COORDINATOR, OPERATOR, OWNERS, WORKER, custodians_of
from tests.support.vendor import known_rsa_keys

CONTROLS = {"data_sets": True, "services": True, "maximum_lifetime": "90d"}
AS_OPERATOR = f"--profile {OPERATOR}/profile.toml"


class CommandError(Exception):
    """A command has failed, or has not ended in time."""


class Cluster:
    def __init__(self, kind):
        self.custodians = custodians_of(kind)
        self.quorum = len(self.custodians) // 2 + 1
        self.fewest_spare = len(self.custodians) - self.quorum
        """How many custodians every epoch can lose. An epoch keeps the rule under which it was made."""
        self.is_changing_rule = False
        self.machines = {name: Machine(name) for name in (*self.nodes, OPERATOR, *OWNERS)}
        self.processes = []
        self._running = {}
        self._approvals = Counter()

    @property
    def nodes(self):
        return *self.custodians, COORDINATOR, WORKER

    # -- processes

    def process(self, machine):
        self.processes.append(Process(self.machines[machine]))
        return self.processes[-1]

    def is_running(self, node):
        return node in self._running and not self._running[node].is_over

    def running_process(self, node):
        return self._running[node].process if self.is_running(node) else None

    def start(self, node):
        if not self.is_running(node) and Path(node).exists():
            self.kill(node)
            main = {COORDINATOR: programs.coordinator, WORKER: programs.gpu_worker}.get(node, programs.custodian)
            self._running[node] = Thread(self.process(node), partial(main, Path(node).absolute()))

    def kill(self, node):
        if node in self._running:
            self._running.pop(node).process.kill()

    def begin(self, machine, line):
        return Thread(self.process(machine), partial(programs.command, *shlex.split(line)))

    def finish(self, command, seconds=60):
        """Returns the output. After ``seconds``, the person gives up."""
        clock.run(seconds, lambda: command.is_over)
        command.process.kill()
        output = command.process.output.getvalue()
        assert command.result != 2, f"wrong usage: {output}"
        if command.error is not None:
            raise command.error
        if command.result != 0:
            raise CommandError(" ".join(output.split())[-400:])
        return output

    def run(self, machine, line):
        return self.finish(self.begin(machine, line))

    # -- setting up: docs/guides/setup/new-cluster.md

    def set_up(self):
        Path("scratch").mkdir()
        self.create_coordinator()
        self.start(COORDINATOR)
        self.run(OPERATOR, f"keyquorum join {self._link()} --role operator --name {OPERATOR} --first {AS_OPERATOR}")
        words = _words_of(OPERATOR)
        self.run(COORDINATOR, f"keyquorum-coordinator trust '{words}' --dir {COORDINATOR}")
        with known_rsa_keys():
            joining = {name: self._join(name, words) for name in (*self.custodians, WORKER, *OWNERS)}
        self.declare(
            cluster="demo",
            coordinator=_words_of(COORDINATOR),
            operators={OPERATOR: words},
            custodians={name: _words_of(name) for name in self.custodians},
            quorum=self.quorum,
            classifications={"research": CONTROLS, "payroll": CONTROLS},
            regions=["eu"],
            evidence="development",
            workers={WORKER: _words_of(WORKER)},
            owners={name: _words_of(name) for name in OWNERS},
            oldest_release="0.4",
        )
        self.apply(joining)
        self.run(OPERATOR, "keyquorum-custodian backup keygen safe")

    def create_coordinator(self, options=""):
        options += " --address 127.0.0.1:7443 --listen 127.0.0.1:7443 --blocks-listen none --no-start"
        self.run(COORDINATOR, f"keyquorum-coordinator start --dir {COORDINATOR} --cluster demo {options}")
        settings = Path(COORDINATOR, "coordinator.toml")
        settings.write_text(re.sub(r"(?m)^ledger_listen = .*$", 'ledger_listen = ""', settings.read_text()))

    def _link(self):
        return re.search(r"keyquorum://\S+", self.run(COORDINATOR, f"keyquorum-coordinator link --dir {COORDINATOR}"))[
            0
        ]

    def _address(self, custodian, first_port=7450):
        return f"127.0.0.1:{first_port + self.custodians.index(custodian)}"

    def join_line(self, name):
        join = f"join {self._link()}"
        if name in OWNERS:
            line = f"keyquorum {join} --name {name} --profile {name}/profile.toml"
        elif name == WORKER:
            line = f"keyquorum-worker {join} --dir {name} --name {name} --evidence development --no-start"
        else:
            line = f"keyquorum-custodian {join} --dir {name} --id {name} --jurisdiction {name[:2].upper()} --no-start"
            line += f" --address {self._address(name)} --admin-listen {self._address(name, 7460)} --accept automatic"
        return line

    def _join(self, name, words):
        command = self.begin(name, f"{self.join_line(name)} --words '{words}'")
        if clock.run(1, lambda: command.is_over):
            self.finish(command)
        if name in self.custodians:
            settings = Path(name, "custodian.toml")
            settings.write_text("waiting_period = 1\n" + re.sub(r"(?m)^waiting_period = .*$", "", settings.read_text()))
        return command

    # -- changing: docs/guides/operator/inbox.md

    def declare(self, **members):
        file = Path("cluster.yaml")
        file.write_text(json.dumps((json.loads(file.read_text()) if file.exists() else {}) | members))

    def apply(self, joining=None, seconds=120):
        """The operator applies cluster.yaml. Each node in ``joining`` starts when its command has ended."""
        waiting = dict(joining or {})
        applying = self.begin(OPERATOR, f"keyquorum cluster apply --yes --wait --wait-for-keys 9m {AS_OPERATOR}")
        for _ in range(seconds // 2):
            if clock.run(2, lambda: applying.is_over and not waiting):
                break
            for name in [name for name, command in waiting.items() if command.is_over]:
                self.finish(waiting.pop(name))
                if name in self.nodes:
                    self.start(name)
            if joining or self.is_changing_rule:
                self.approve()
        self.finish(applying, 0)
        self.is_changing_rule = False

    def change_rule(self, quorum, newcomers, seconds):
        """Returns how often each admin has approved."""
        self._approvals.clear()
        self.custodians += newcomers
        self.machines |= {name: Machine(name) for name in newcomers}
        self.quorum = quorum
        self.fewest_spare = min(self.fewest_spare, len(self.custodians) - quorum)
        self.is_changing_rule = True
        words = self._operators_words() if newcomers else ""
        joining = {name: self._join(name, words) for name in newcomers}
        # The operator calls only the newcomers. Another custodian may be lost, and have no folder to read from.
        declared = json.loads(Path("cluster.yaml").read_text())["custodians"]
        self.declare(custodians=declared | {name: _words_of(name) for name in newcomers}, quorum=quorum)
        self.apply(joining, seconds)
        return dict(self._approvals)

    def _operators_words(self):
        return re.findall(r"(?m)^  ((?:[a-z]+ ){15}[a-z]+)$", self.run(OPERATOR, f"keyquorum sign {AS_OPERATOR}"))[-1]

    def approve(self):
        """The admins of the running custodians approve all that waits."""
        for name in filter(self.is_running, self.custodians):
            try:
                listed = self.run(name, f"keyquorum-custodian approve --dir {name}")
                for request in re.findall(r"(?m)^[0-9a-f]{32}", listed):
                    self.run(name, f"keyquorum-custodian approve {request} --yes --dir {name}")
                    self._approvals[name] += 1
            except CommandError:
                continue  # it is restarting, and the admin looks again later

    # -- docs/guides/recover.md

    def back_up_coordinator(self, number):
        Path(f"main-{number}.backup").unlink(missing_ok=True)
        self.run(COORDINATOR, f"keyquorum-coordinator backup --dir {COORDINATOR} --out main-{number}.backup")

    def restore_coordinator(self, number):
        """Only the store is left."""
        self.kill(COORDINATOR)
        for path in Path(COORDINATOR).iterdir():
            if path.name not in ("artifacts", "ledger"):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.run(COORDINATOR, f"keyquorum-coordinator restore main-{number}.backup --dir {COORDINATOR}")
        self.start(COORDINATOR)

    def drop_tables(self):
        self.kill(COORDINATOR)
        for file in Path(COORDINATOR).glob("coordinator.db*"):
            file.unlink()
        self.start(COORDINATOR)

    # -- docs/guides/custodian/restore.md, and docs/guides/incidents/custodian-loss.md

    def back_up_custodian(self, name):
        Path("new.backup").unlink(missing_ok=True)
        self.run(name, f"keyquorum-custodian backup --dir {name} --to safe.pub --out new.backup")
        Path("new.backup").replace(f"{name}.backup")

    def destroy(self, custodian):
        self.kill(custodian)
        shutil.rmtree(custodian)

    def bring_back(self, custodians):
        """Restores those that have a backup, and replaces the others. Returns how often each admin has approved."""
        self._approvals.clear()
        words = self._operators_words()
        for name in custodians:
            if Path(f"{name}.backup").exists():
                files = f"{name}.backup --recipient-key safe --operators {OPERATOR}/operators.json"
                self.run(name, f"keyquorum-custodian restore {files} --dir {name} --address {self._address(name)}")
        joining = {name: self._join(name, words) for name in custodians}
        self.declare(custodians={name: _words_of(name) for name in self.custodians})
        self.apply(joining)
        return dict(self._approvals)

    def forget_time(self, custodian):
        self.kill(custodian)
        self.run(custodian, f"keyquorum-custodian forget-time --dir {custodian}")


def _words_of(member):
    """What the member reads out on the telephone."""
    return JoiningStore(Path(member)).request.words
