"""Five custodians, two coordinators, a worker, PostgreSQL and MinIO, each on a host of its own."""

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from keyquorum_local import layout as local
from keyquorum_local.cluster import Cluster, Process
from tests.support.cluster import lay_out
from tests.support.machines.routed import Host, RoutedNetwork
from tests.support.outside.minio import minio
from tests.support.outside.postgres import postgres
from tests.support.partitions.people import admit_people
from tests.support.processes.aging import configure

CUSTODIANS = tuple(name for name, _ in local.CUSTODIANS)
COORDINATORS = ("coordinator-0", "coordinator-1")
WORKER, DATABASE, STORE, CALLERS = "worker", "database", "store", "callers"
HOSTS = (*CUSTODIANS, *COORDINATORS, WORKER, DATABASE, STORE, CALLERS)


class Role:
    """One of keyquorum's servers. :class:`Database` and :class:`Store` also have ``process`` and ``start``."""

    def __init__(self, process: Process) -> None:
        self._process = process

    @property
    def process(self) -> subprocess.Popen:
        return self._process.popen

    def start(self) -> None:
        self._process.kill()  # closes the pipe of the previous process
        self._process.launch()
        self._process.wait_ready(90)


class Database:
    def __init__(self, stack: ExitStack, host: Host) -> None:
        self._host = host
        self._server = host.call(stack.enter_context, postgres(host.address))
        with host.call(self._server.connect) as connection:
            connection.execute("ALTER ROLE keyquorum PASSWORD 'dummy'")

    @property
    def process(self) -> subprocess.Popen:
        return self._server.process

    def start(self) -> None:
        self._host.call(self._server.launch)
        self._host.call(self._server.wait_ready)

    def new_url(self) -> str:
        return self._host.call(self._server.database).replace("@127.0.0.1", f":dummy@{self._host.address}")


class Store:
    def __init__(self, stack: ExitStack, host: Host, folder: Path) -> None:
        self._stack = stack.enter_context(ExitStack())
        self._host = host
        self._folder = folder
        self.start()

    def start(self) -> None:
        server = minio(self._folder, 9000, lambda process: setattr(self, "process", process), self._host.address)
        self.variables = self._host.call(self._stack.enter_context, server) | {"AWS_EC2_METADATA_DISABLED": "true"}


def _freeze(pid: int) -> list[int]:
    """Stops a process and its descendants, and returns their ids. A stopped parent keeps its children's ids taken."""
    stopped = []
    with suppress(ProcessLookupError, FileNotFoundError):
        os.kill(pid, signal.SIGSTOP)
        stopped.append(pid)
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(ProcessLookupError, FileNotFoundError):
                for child in (thread / "children").read_text().split():
                    stopped += _freeze(int(child))
    return stopped


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in reversed(pids):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


class Site:
    """Everything runs until ``stack`` is closed."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack = stack
        self.network = RoutedNetwork(stack, HOSTS)
        hosts = self.network.hosts
        self.layout = lay_out(folder / "cluster", hosts={name: hosts[name].address for name in CUSTODIANS})
        database = Database(stack, hosts[DATABASE])
        store = Store(stack, hosts[STORE], folder / "minio")
        inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self._environment = {
            name: value for name, value in inherited.items() if not name.startswith(("AWS_", "KEYQUORUM_"))
        } | store.variables
        addresses = [f"{hosts[name].address}:7443" for name in COORDINATORS]
        admit_people(self.layout, addresses)
        configure(
            self.layout.worker / "worker.toml", coordinator=addresses[0], other_coordinators=[f"main={addresses[1]}"]
        )

        cluster = Cluster(self.layout)
        stack.callback(cluster.stop)
        first, second = self._coordinators(cluster.coordinator, database, addresses)
        stack.callback(second.stop)
        roles = {**cluster.custodians, COORDINATORS[0]: first, COORDINATORS[1]: second, WORKER: cluster.worker}
        for name, process in roles.items():
            process.spawn = hosts[name].spawn
        cluster.start(roles.values())
        self.servers = {name: Role(process) for name, process in roles.items()} | {DATABASE: database, STORE: store}

    def _coordinators(self, first: Process, database: Database, addresses: list[str]) -> tuple[Process, Process]:
        folder = self.layout.coordinator
        shared = {name: database.new_url() for name in ("database", "ledger_database", "ledger_checkpoint")}
        shared |= {name: f"s3://bucket/{name}" for name in ("store", "ledger_tiles")}
        configure(folder / "coordinator.toml", **shared, listen=addresses[0], worker_timeout=10)
        first.environment = self._environment
        command = [*local.program("keyquorum-coordinator"), "ledger", "init", "--dir", folder]
        with self.network.hosts[COORDINATORS[0]].spawn(
            command, stdout=subprocess.DEVNULL, env=self._environment
        ) as init:
            assert init.wait(90) == 0
        copy = shutil.copytree(folder, folder.with_name("second"))
        configure(copy / "coordinator.toml", listen=addresses[1])
        return first, replace(first, command=[*first.command[:-1], str(copy)], log=self.layout.logs / "second.log")

    def call(self, module: str) -> subprocess.Popen:
        """Starts a program of this package on the callers' host, with pipes. It logs to ``logs/MODULE.log``."""
        command = ["-m", f"{__package__}.{module}", self.layout.root]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with (self.layout.logs / f"{module}.log").open("ab") as log:
            process = self.network.hosts[CALLERS].spawn(command, stderr=log, env=self._environment, **pipes)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def log_of(self, module: str) -> str:
        return (self.layout.logs / f"{module}.log").read_text()[-4000:]

    def ended(self) -> list[str]:
        """The servers that have ended. Only those that the test has killed are ever started again."""
        return [name for name, server in self.servers.items() if server.process.poll() is not None]

    @contextmanager
    def frozen(self, name: str):
        pids = _freeze(self.servers[name].process.pid)
        try:
            yield
        finally:
            _signal(pids, signal.SIGCONT)

    @contextmanager
    def killed(self, name: str):
        """Kills a server with all its processes. Afterwards it is started again, as by a supervisor."""
        server = self.servers[name]
        _signal(_freeze(server.process.pid), signal.SIGKILL)
        server.process.wait()
        yield
        server.start()
