"""``keyquorum service connect``, by a user who has only the public file."""

import hashlib
import os
import socket
import subprocess
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import keyquorum
from benchmarks.support.distance import Distance
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.layout import program
from keyquorum_runtime.listeners.ports import choose_port
from tests.support import forked
from tests.support.agents import Agent, describe
from tests.support.cluster import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not namespaces.allowed(), reason="this process may not create namespaces"),
]

KEY = "connected"
SERVER = """
import socketserver, sys, time
time.sleep({"slow": 20}.get(sys.argv[2], 0))
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(sys.argv[2].encode() + b"\\n")
        self.wfile.write(self.rfile.read()[::-1])
socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer.request_queue_size = 256
server = socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print("serving", sys.argv[2])
server.serve_forever()
"""


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as client:
        client.key_create(KEY, policy=keyquorum.KeyPolicy(reattest_seconds=2))
        yield client


def version(folder, port, greeting):
    settings = f'entrypoint = "python main.py {port} {greeting}"\nport = {port}\nlogs = true\nprivate = false'
    settings += '\nenv = { PYTHONPATH = "plugins", RATE = 3.10 }'
    return describe(folder / greeting, "mirror", settings, files={"main.py": SERVER})


def connect(file, *options):
    command = [*program("keyquorum"), "service", "connect", str(file), *options]
    environment = {"PATH": os.environ["PATH"], "HOME": str(file.parent / "nobody")}
    return forked.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment)


@contextmanager
def connected(file):
    """The local port, and the lines before it."""
    with connect(file, "--allow-development") as process:
        try:
            lines = []
            while not (line := process.stdout.readline()).startswith("listening on"):
                assert line, process.stderr.read()
                lines.append(line)
            yield int(line.split(";")[0].rpartition(":")[2]), "".join(lines)
        finally:
            process.terminate()
        assert process.wait(30) == 0


def refusal(file, *options):
    with connect(file, *options) as process:
        said = process.stderr.read()
        assert process.wait(60) != 0
    return said


def ask(port, data):
    with socket.create_connection(("127.0.0.1", port), 60) as connection, connection.makefile("rb") as reader:
        greeting = reader.readline()
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        return greeting.strip().decode(), reader.read()


def test_a_user_reaches_the_version_that_the_file_names(running, client, tmp_path):
    port, exact, any_version = choose_port(), tmp_path / "exact.kqservice", tmp_path / "any.kqservice"
    first = client.service_create(version(tmp_path, port, "one"), key=KEY, until="1h")
    exact.write_bytes(client.service_export("mirror"))
    any_version.write_bytes(client.service_export("mirror", updates=True))
    with Agent(running.layout, "exec", "alice/mirror") as agent:
        agent.line("serving one")
        assert "simulated hardware" in refusal(exact)
        with connected(any_version) as (local, shown):
            assert f"alice/mirror, version {first.id}" in shown
            assert f"file 'main.py', SHA-256 {hashlib.sha256(SERVER.encode()).hexdigest()}" in shown
            assert "env: {'PYTHONPATH': 'plugins', 'RATE': '3.10'}" in shown
            assert f"command: 'python main.py {port} one'" in shown
            large = os.urandom(5 << 20)
            assert ask(local, large) == ("one", large[::-1])
            with socket.create_connection(("127.0.0.1", local), 60) as old:
                assert old.recv(100) == b"one\n"
                client.service_update(version(tmp_path, port, "two"), min_ready=0)
                with pytest.raises(ConnectionResetError):
                    old.recv(100)
            agent.line("serving two")
            assert ask(local, b"abc") == ("two", b"cba")
        assert "REVOKED" in refusal(exact, "--allow-development")
        client.service_revoke("mirror")
        eventually(lambda: agent.process.poll() is not None, "the agent ends", 60)


@pytest.mark.parametrize("greeting", ["quick", pytest.param("slow", marks=pytest.mark.release_check)])
def test_a_connection_waits_for_the_next_version(running, client, tmp_path, greeting):
    port, file = choose_port(), tmp_path / "file.kqservice"
    client.service_create(version(tmp_path, port, "one"), key=KEY, until="1h")
    file.write_bytes(client.service_export("mirror", updates=True))
    with Agent(running.layout, "exec", "alice/mirror") as agent:
        agent.line("serving one")
        with connected(file) as (local, _):
            client.service_update(version(tmp_path, port, greeting), revoke_now=True)
            assert ask(local, b"abc") == (greeting, b"cba")
    client.service_revoke("mirror")


def test_a_burst_up_to_the_limit_is_served_by_a_distant_agent(running, client, tmp_path):
    file, settings, relay = tmp_path / "file.kqservice", running.layout.worker / "worker.toml", choose_port()
    client.service_create(version(tmp_path, choose_port(), "far"), key=KEY, until="1h")
    file.write_bytes(client.service_export("mirror"))
    near = settings.read_text()
    address = tomllib.loads(near)["coordinator"]
    with ExitStack() as stack:
        stack.enter_context(Distance(relay, int(address.rpartition(":")[2]))).set(50)
        settings.write_text(near.replace(address, f"127.0.0.1:{relay}"))
        try:
            stack.enter_context(Agent(running.layout, "exec", "alice/mirror")).line("serving far")
        finally:
            settings.write_text(near)
        local, _ = stack.enter_context(connected(file))
        burst = [stack.enter_context(socket.create_connection(("127.0.0.1", local), 60)) for _ in range(256)]
        assert [connection.recv(100) for connection in burst] == [b"far\n"] * 256
        with ThreadPoolExecutor(1) as thread:
            above_the_limit = thread.submit(ask, local, b"abc")
            burst[0].close()
            assert above_the_limit.result() == ("far", b"cba")
    client.service_revoke("mirror")


def test_only_a_service_with_a_port_is_exported(client, tmp_path):
    client.service_create(describe(tmp_path / "closed", "closed"), key=KEY, until="1h")
    with pytest.raises(KeyquorumError, match="has no port"):
        client.service_export("closed")
    with pytest.raises(KeyquorumError, match="cannot be `shared`"):
        client.service_create(describe(tmp_path / "both", "both", "shared = true\nport = 80"), key=KEY, until="1h")
