"""A private PostgreSQL server for tests, in a folder and on loopback. It is removed when the tests end.

A test can put PgBouncer between it and a coordinator, or a network that breaks or goes silent.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from keyquorum_runtime.listeners.ports import choose_port

__all__ = ["Pair", "Postgres", "Server", "Wire", "bouncer", "pair", "postgres"]

_READY_SECONDS = 30.0


def _programs() -> Path:
    """Return the folder with initdb and postgres. Skips the test, with the reason, if they are not installed."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: int(path.parts[4]))
    if found:
        return found[-1].parent
    on_path = shutil.which("initdb")
    if on_path is None:
        pytest.skip("no PostgreSQL server here: install postgresql (Debian) and run again")
    return Path(on_path).parent


def _unprivileged(folder: Path) -> list[str]:
    """Give the folder to another user, because PostgreSQL refuses to run as root. Return the words that run as it."""
    if os.getuid() != 0:
        return []
    for name in ("postgres", "nobody"):
        with contextlib.suppress(KeyError):
            entry = pwd.getpwnam(name)
            for path in (folder, *folder.iterdir()):
                os.chown(path, entry.pw_uid, entry.pw_gid)
            # With ``user=``, subprocess runs gRPC's fork handlers, and these sometimes crash the child.
            return ["setpriv", f"--reuid={entry.pw_uid}", f"--regid={entry.pw_gid}", "--clear-groups"]
    pytest.skip("PostgreSQL does not run as root, and there is no user postgres or nobody")


@functools.cache
def _initialised() -> Path:
    folder = Path(tempfile.mkdtemp(prefix="kq-initdb-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    options = ("-D", "data", "-U", "keyquorum", "-A", "trust", "--no-sync", "-E", "UTF8")
    command = [*_unprivileged(folder), _programs() / "initdb", *options]
    made = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, check=False, timeout=120)
    assert made.returncode == 0, made
    return folder / "data"


def _copy_initialised(data: Path) -> None:
    """Create a new server's data folder, much faster than ``initdb`` does. Unlike shutil, cp keeps the owner."""
    subprocess.run(["/bin/cp", "-a", _initialised(), data], check=True, timeout=120)


class Postgres:
    """A running server."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._databases = 0

    def connect(self, database: str = "postgres") -> psycopg.Connection:
        return psycopg.connect(
            host="127.0.0.1", port=self.port, user="keyquorum", dbname=database, autocommit=True, connect_timeout=5
        )

    def pid(self) -> int:
        """The server's first process, which starts all others."""
        with self.connect() as connection:
            (folder,) = connection.execute("SHOW data_directory").fetchone()
        return int(Path(folder, "postmaster.pid").read_text().split()[0])

    def database(self, options: str = "") -> str:
        """A new, empty database with these options of CREATE DATABASE: its SQLAlchemy URL."""
        self._databases += 1
        name = f"ledger{self._databases}"
        with self.connect() as connection:
            connection.execute(f"CREATE DATABASE {name} {options}")  # a name of our own
        return f"postgresql+psycopg://keyquorum@127.0.0.1:{self.port}/{name}"

    def copy(self, url: str) -> str:
        """A new database with the content of ``url``, which must have no open sessions: its SQLAlchemy URL."""
        self._databases += 1
        base, _, source = url.rpartition("/")
        name = f"ledger{self._databases}"
        with self.connect() as connection:
            connection.execute(f"CREATE DATABASE {name} TEMPLATE {source}")  # names of our own
        return f"{base}/{name}"

    def terminate_lock_holders(self) -> int:
        """End the sessions that hold an advisory lock, as a broken connection would. Return their number."""
        with self.connect() as connection:
            rows = connection.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND granted"
            ).fetchall()
        return len(rows)


class Wire:
    """A forwarder on loopback between a coordinator and PostgreSQL."""

    def __init__(self, server: Postgres) -> None:
        self._server = server.port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.lose_commits = False
        """Hang up when the server has answered a COMMIT, before the coordinator hears it."""
        self.refuse = False
        """Hang up on new connections."""
        self.speaks = threading.Event()
        """While it is not set, nothing that the server says arrives."""
        self.speaks.set()
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        self.refuse = True
        self.speaks.set()
        self._listener.close()

    def url(self, url: str) -> str:
        return url.replace(f":{self._server}/", f":{self.port}/")

    def lead_to(self, server: Postgres) -> None:
        """Leads new sessions to this server, as a changed DNS record does. Open sessions stay."""
        self._server = server.port

    def fail_over(self, primary: Postgres, replica: Postgres) -> None:
        """Ends all sessions, and leads new ones to the replica."""
        self.lead_to(replica)
        with primary.connect() as connection:
            connection.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'keyquorum%'"
            )

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._connect, args=(client,), daemon=True).start()

    def _connect(self, client: socket.socket) -> None:
        with client:
            if self.refuse:
                return
            with socket.create_connection(("127.0.0.1", self._server)) as server:
                committing = threading.Event()
                back = threading.Thread(target=self._pump, args=(server, client, False, committing), daemon=True)
                back.start()
                self._pump(client, server, True, committing)
                back.join()

    def _pump(self, source: socket.socket, sink: socket.socket, asking: bool, committing: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if asking and b"COMMIT\0" in data:
                    committing.set()
                if not asking:
                    self.speaks.wait()
                    if self.lose_commits and committing.is_set():
                        break
                    committing.clear()
                sink.sendall(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def bouncer(server: Postgres, mode: str) -> Iterator[int]:
    """Run PgBouncer in front of the server in pool mode ``mode``, and yield its port. Skips the test without it."""
    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("no PgBouncer here: install pgbouncer (Debian) and run again")
    folder = Path(tempfile.mkdtemp(prefix="kq-bouncer-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
    port = choose_port()
    (folder / "users").write_text('"keyquorum" ""\n')
    (folder / "ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={server.port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
        f"listen_port = {port}\nauth_type = trust\nauth_file = {folder}/users\npool_mode = {mode}\n"
        f"unix_socket_dir =\nlogfile = {folder}/log\npidfile =\n"
    )
    running = subprocess.Popen([*_unprivileged(folder), program, folder / "ini"], cwd=folder, stderr=subprocess.DEVNULL)
    try:
        _wait(Postgres(port), running, folder / "log")
        yield port
    finally:
        running.terminate()
        running.wait(10)
        shutil.rmtree(folder, ignore_errors=True)


class Server(Postgres):
    """A server that the test can start again after a crash."""

    process: subprocess.Popen[bytes]

    def __init__(self, folder: Path, hosts: str, as_user: list[str]) -> None:
        super().__init__(choose_port())
        self._folder = folder
        place = ("-D", folder / "data", "-h", hosts, "-p", str(self.port), "-k", "", "-F")
        self._command = [*as_user, _programs() / "postgres", *place]

    def launch(self) -> None:
        with (self._folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                self._command, cwd=self._folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def wait_ready(self) -> None:
        _wait(self, self.process, self._folder / "log")


@contextlib.contextmanager
def postgres(address: str = "") -> Iterator[Server]:
    """With an ``address`` in the test's own network namespace, it also listens there, and asks for a password."""
    folder = Path(tempfile.mkdtemp(prefix="kq-pg-", dir="/dev/shm" if Path("/dev/shm").is_dir() else None))
    try:
        server = Server(folder, f"127.0.0.1,{address}".rstrip(","), _unprivileged(folder))
        _copy_initialised(folder / "data")
        if address:
            with (folder / "data" / "pg_hba.conf").open("a") as rules:
                rules.write("host all all all scram-sha-256\n")
        server.launch()
        try:
            server.wait_ready()
            yield server
        finally:
            server.process.send_signal(signal.SIGINT)  # end sessions, then end
            server.process.wait(30)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


class Pair:
    """A primary and a standby with streaming replication, which can change roles."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._as_user = folder, _unprivileged(folder)
        self._processes: dict[Postgres, subprocess.Popen[bytes]] = {}
        self.primary, self.standby = Postgres(choose_port()), Postgres(choose_port())

    def create(self) -> None:
        _copy_initialised(self._data(self.primary))
        self._start(self.primary)
        source = ("-h", "127.0.0.1", "-p", str(self.primary.port), "-U", "keyquorum")
        self._run("pg_basebackup", *source, "-D", self._data(self.standby), "-c", "fast", "--no-sync")
        self._start_standby()

    def switch_over(self) -> None:
        """Stop the primary, promote the standby, and bring the old primary back as its standby."""
        self._stop(self.primary)  # a clean shutdown first sends all changes to a connected standby
        self.primary, self.standby = self.standby, self.primary
        with self.primary.connect() as connection:
            assert connection.execute("SELECT pg_promote()").fetchone() == (True,)
        self._start_standby()

    def close(self) -> None:
        for server in list(self._processes):
            self._stop(server)

    def _data(self, server: Postgres) -> Path:
        return self._folder / str(server.port)

    def _run(self, program: str, *arguments: str | Path) -> None:
        command = [*self._as_user, _programs() / program, *arguments]
        done = subprocess.run(command, cwd=self._folder, capture_output=True, check=False, timeout=120)
        assert done.returncode == 0, done

    def _start_standby(self) -> None:
        (self._data(self.standby) / "standby.signal").touch()
        self._start(self.standby, "-c", f"primary_conninfo=host=127.0.0.1 port={self.primary.port} user=keyquorum")
        until = time.monotonic() + _READY_SECONDS
        with self.primary.connect() as connection:
            while not connection.execute("SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'").fetchall():
                assert time.monotonic() < until, "the standby does not follow the primary"
                time.sleep(0.05)

    def _start(self, server: Postgres, *options: str) -> None:
        place = ("-D", self._data(server), "-h", "127.0.0.1", "-p", str(server.port), "-k", "", "-F")
        command = [*self._as_user, _programs() / "postgres", *place, "-c", "wal_keep_size=64MB", *options]
        with (self._folder / "log").open("ab") as log:
            self._processes[server] = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)
        _wait(server, self._processes[server], self._folder / "log")

    def _stop(self, server: Postgres) -> None:
        process = self._processes.pop(server)
        process.send_signal(signal.SIGINT)
        process.wait(60)


@contextlib.contextmanager
def pair() -> Iterator[Pair]:
    with tempfile.TemporaryDirectory(prefix="kq-pg-") as folder, contextlib.closing(Pair(Path(folder))) as servers:
        servers.create()
        yield servers


def _wait(running: Postgres, server: subprocess.Popen[bytes], log: Path) -> None:
    until = time.monotonic() + _READY_SECONDS
    while True:
        assert server.poll() is None, log.read_text(errors="replace")
        try:
            running.connect().close()
        except psycopg.OperationalError:
            assert time.monotonic() < until, log.read_text(errors="replace")
            time.sleep(0.05)
        else:
            return
