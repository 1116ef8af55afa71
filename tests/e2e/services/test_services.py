"""Services and their agents on a real cluster."""

import json
import os
import platform
import re
import shutil
import signal
import ssl
import struct
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

import keyquorum
import keyquorum_gpu_worker
from examples.model_server.train import train
from keyquorum.cli import run
from keyquorum_core.errors import KeyquorumError, RefusedError
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.layout import program as script
from tests.support import forked
from tests.support.agents import Agent, describe, processes_with, push
from tests.support.cluster import eventually, files_in
from tests.support.software import pyproject, wheel, write

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
KEY = "services"
confined = pytest.mark.skipif(not namespaces.allowed(), reason="this process may not create namespaces")
STUBBORN = """
import os, signal, time
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"got SIGTERM\\n"))
if not os.fork():
    os.setsid()
    print("serving")
time.sleep(600)
"""


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as client:
        client.key_create(KEY, policy=keyquorum.KeyPolicy(reattest_seconds=2))
        yield client


def create(client, tmp_path, name, *arguments, until="1h", **named):
    return client.service_create(describe(tmp_path / name, name, *arguments, **named), key=KEY, until=until).id


def stubborn(client, tmp_path, name, more="", **named):
    """A service that ignores SIGTERM. Its processes have ``tmp_path`` as an argument."""
    settings = f'entrypoint = "python main.py {tmp_path}"\nlogs = true\nstop_seconds = 2\n{more}'
    return create(client, tmp_path, name, settings, files={"main.py": STUBBORN}, **named)


def http(connection, *request):
    with closing(connection):
        connection.request(*request)
        with connection.getresponse() as response:
            return response.status, response.read()


def test_a_shared_service_is_served_in_every_way_and_survives_its_agent(running, client, tmp_path, monkeypatch):
    push(replace(running, key=KEY), client, write(tmp_path / "tables", {"a/b.csv": "1,2"}), "tables")
    create(client, tmp_path, "served", 'shared = true\ndata = ["tables"]')
    create(client, tmp_path, "neighbour", 'shared = true\nsecrets."other/key/1".file = "key"')
    client.service_scale("served", 1)
    user = os.geteuid() or 1234
    settings = f"""listen = "127.0.0.1:0"
        files = [{{secret = "TOKEN", path = "app/token", owner = {user}, mode = "0440"}},
                 {{data = "tables", path = "t"}}]
    """
    with Agent(running.layout, "run", "alice/served", settings=settings) as agent:
        local, token = HTTPConnection("127.0.0.1", agent.ready()["port"]), agent.files / "app/token"
        assert (token.stat().st_uid, token.stat().st_mode & 0o777) == (user, 0o440)
        assert (token.read_text(), (agent.files / "t/a/b.csv").read_text()) == ("token of served", "1,2")
        assert agent.socket.stat().st_mode & 0o777 == 0o600
        assert http(local, "GET", "/cdh/resource/default/key/1") == (200, b"\0\xff")
        assert http(local, "GET", "/cdh/resource/other/key/1")[0] == 404
        monkeypatch.setenv("KEYQUORUM_AGENT_SOCKET", str(agent.socket))
        assert keyquorum_gpu_worker.secret("TOKEN") == b"token of served"
        with pytest.raises(KeyquorumError, match="no secret"):
            keyquorum_gpu_worker.secret("other/key/1")
        with token.open() as held:
            agent.process.kill()
            agent.process.wait()
            eventually(lambda: not processes_with(str(agent.config)), "the keeper ends")
            assert (held.read(), list(agent.home.iterdir())) == ("", [])
        with pytest.raises(KeyquorumError, match="no agent"):
            keyquorum_gpu_worker.secret("TOKEN")
        client.key_rotate(KEY)
        agent.start()
        agent.ready()
        assert token.read_text() == "token of served"
        agent.process.terminate()
        agent.ends(0)
    assert not next(each for each in client.services() if each.name == "served").running
    assert not [path for path, data in files_in(running.layout.root.parent) if b"token of served" in data]


def test_an_owner_creates_scales_and_revokes(running, client, tmp_path, capsys):
    def command(*arguments):
        own = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]
        assert run([*map(str, ["service", *arguments, *own])]) == 0
        return capsys.readouterr().out

    made = command("create", describe(tmp_path, "scaled"), "--key", KEY, "--expires", "1d", "--replicas", 2).strip()
    with Agent(running.layout, "run", made, instance="one") as first:
        first.ready()
        with Agent(running.layout, "run", made, instance="two") as second:
            second.ready()
            assert len(json.loads(command("list", "--json"))["services"][0]["running"]) == 2
            assert "of at most 1" in command("scale", "scaled", 1)
            second.ends(75, "scaled to 1")
        assert first.files.exists()
        assert "revoked at every custodian" in command("revoke", "scaled")
        first.ends(75, "REVOKED")


def listed(client, name):
    return next(each for each in client.services() if each.name == name)


def test_the_replacement_of_a_crashed_agent_gets_its_place_long_before_the_lease_ends(running, client, tmp_path):
    made = client.service_create(describe(tmp_path, "crashing"), key=KEY, until="1h", replicas=1).id
    with Agent(running.layout, "run", made, instance="web-7f9c") as first:
        first.ready()
        with Agent(running.layout, "run", made, instance="web-b21d") as second:
            second.ends(125, "/web-7f9c, for ")
            first.process.kill()
            eventually(lambda: "web-7f9c: it fell silent" in listed(client, "crashing").stopped, "it is missed", 90)
            assert not listed(client, "crashing").running

            def serves():
                if second.process.poll() is not None:  # a new coordinator first listens for half a minute
                    second.start()
                return '"ready"' in second.output

            eventually(serves, "the replacement serves", 90)
            assert [each.partition("/")[2] for each in listed(client, "crashing").running] == ["web-b21d"]
    assert listed(client, "crashing").stopped.endswith("web-b21d: it was told to stop")


def test_a_running_agent_gets_new_secrets_and_data_and_frees_the_old_epoch(running, client, tmp_path, capsys):
    def command(*arguments, status=0):
        own = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]
        assert run([*map(str, [*arguments, *own])]) == status
        return " ".join("".join(capsys.readouterr()).split())

    client.key_create("updated")
    for name in ("first", "second"):
        push(replace(running, key="updated"), client, write(tmp_path / name, {"table": name}), name)
    folder = describe(tmp_path / "model", "model", 'shared = true\ndata = ["first"]')
    old = client.service_create(folder, key="updated", until="1h", replicas=2)
    with Agent(running.layout, "run", "alice/model", settings='listen = "127.0.0.1:0"') as agent:
        port = agent.ready()["port"]
        client.key_rotate("updated")
        assert "service model of alice. Must act: alice runs `keyquorum data migrate`" in command(
            "key", "show", "updated"
        )
        assert "keeps the retired epoch 1" in command("service", "list")

        assert "needed by service alice/model" in command("data", "remove", "first", "--yes", status=1)
        assert "is still needed" in command("key", "destroy", "updated", "--epoch", 1, "--yes", status=1)

        describe(folder, "model", 'shared = true\ndata = ["second"]', files={"token": "a new token"})
        with (agent.files / "secrets/TOKEN").open() as held:
            assert "active model" in command("service", "update", folder, "--min-ready", "0s")
            agent.line("service updated")
            assert held.read() == ""
        assert sorted(each.name for each in agent.home.iterdir()) == ["agent.sock", "files"]
        assert [each.name for each in (agent.files / "data").iterdir()] == ["second"]
        assert (
            http(HTTPConnection("127.0.0.1", port), "GET", "/cdh/resource/keyquorum/secret/TOKEN")[1] == b"a new token"
        )
        new, earlier = (each for each in client.services() if each.name == "model")
        assert (new.epoch, new.not_after, new.replicas, new.warning) == (2, old.not_after, 2, "")
        assert (earlier.id, earlier.state) == (old.id, "revoked")
        (needed,) = (each for each in client.key_dependents("updated") if each.epoch == 1)
        assert (needed.files, needed.services) == (2, ())

        assert "Removed first" in command("data", "remove", "first", "--yes")

        client.service_revoke("model")
        agent.ends(75, "REVOKED")
    assert "REVOKED" in listed(client, "model").stopped
    with pytest.raises(KeyquorumError, match="you have no service model"):
        client.service_update(folder)


@confined
def test_an_update_ends_every_process_of_the_old_command_before_the_new_one_starts(running, client, tmp_path):
    stubborn(client, tmp_path, "replaced")
    with Agent(running.layout, "exec", "alice/replaced") as agent:
        agent.line("serving")
        program = "import os; print('processes:', len([p for p in os.listdir('/proc') if p.isdigit()])); exit(3)"
        describe(
            tmp_path / "replaced", "replaced", 'entrypoint = "python main.py"\nlogs = true', files={"main.py": program}
        )
        client.service_update(tmp_path / "replaced", until="2h", revoke_now=True)
        agent.ends(3, "processes: 2\n")
        assert agent.output.count("got SIGTERM") == 2
    assert listed(client, "replaced").stopped.endswith("its command ended with status 3")


@confined
def test_a_failed_update_says_why_and_leaves_the_service_running(running, client, tmp_path, capsys):
    def version(program, **more):
        settings = 'entrypoint = "python main.py"\nlogs = true'
        return describe(tmp_path / "steady", "steady", settings, files={"main.py": program}, **more)

    def states():
        return [each.state for each in client.services() if each.name == "steady"]

    serving = (
        "import os, time; print('serving', open(os.environ['KEYQUORUM_SECRETS'] + '/TOKEN').read()); time.sleep(600)"
    )
    client.service_create(version(serving), key=KEY, until="1h")
    with Agent(running.layout, "exec", "alice/steady") as agent:
        agent.line("serving token of steady")
        own = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]
        assert run([*map(str, ["service", "update", version("import no_such_module"), *own])]) == 1
        said = " ".join(capsys.readouterr().err.split())
        assert said.startswith("failed: JOB_FAILED")
        assert "its command ended with status 1" in said
        log = b"".join(client.service_logs(re.search(r"service logs (\w+)", said)[1]))
        assert b"No module named 'no_such_module'" in log
        assert b"serving" not in log
        eventually(lambda: agent.output.count("serving token of steady") == 2, "the earlier version runs again")

        # This one fails before its start, so the earlier command is not even interrupted.
        with pytest.raises(KeyquorumError, match="signed for other machines"):
            client.service_update(version(serving, machine=f'sev-snp.host_data = "{"ab" * 32}"'))
        assert states() == ["revoked", "revoked", "active"]
        assert agent.output.count("serving token of steady") == 2

        made = client.service_update(version("import time; print('repaired'); time.sleep(600)"), min_ready=0)
        assert (len(made.running), states()) == (1, ["active", "revoked", "revoked", "revoked"])
        agent.line("repaired")
    client.service_revoke("steady")


def test_an_update_whose_command_is_stopped_or_killed_leaves_no_service_down(running, client, tmp_path):
    def version(name):
        program = f"import time; print('serving {name}', flush=True); time.sleep(600)"
        settings = 'entrypoint = "python main.py"\nlogs = true'
        return describe(tmp_path / name, "abandoned", settings, files={"main.py": program})

    def abandon(name, number):
        own = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]
        with forked.Popen([*script("keyquorum"), "service", "update", version(name), "--min-ready=9m", *own]) as update:
            try:
                agent.line(f"serving {name}")
            finally:
                update.send_signal(number)

    client.service_create(version("first"), key=KEY, until="1h")
    with Agent(running.layout, "exec", "alice/abandoned") as agent:
        agent.line("serving first")
        abandon("second", signal.SIGTERM)
        eventually(lambda: agent.output.count("serving first") == 2, "the earlier version runs again", 60)
        abandon("third", signal.SIGKILL)
        client.service_update(version("fourth"), min_ready=0)
        agent.line("serving fourth")
    client.service_revoke("abandoned")


def test_an_update_that_no_agent_can_try_replaces_nothing_unless_it_revokes_at_once(running, client, tmp_path):
    made = create(client, tmp_path, "pinned")
    with Agent(running.layout, "run", made) as agent:
        agent.ready()
        with pytest.raises(KeyquorumError, match="no agent of service pinned can try") as caught:
            client.service_update(tmp_path / "pinned")
        assert "--revoke-now" in caught.value.next_step
        assert [each.id for each in client.services() if (each.name, each.state) == ("pinned", "active")] == [made]
        client.service_update(tmp_path / "pinned", revoke_now=True)
        agent.ends(75, "REVOKED")
    client.service_revoke("pinned")


@confined
def test_a_service_keeps_its_version_until_an_update_shows_the_newest_at_the_same_path(running, client, tmp_path):
    def push_weights(content):
        folder = write(tmp_path / "weights", {"model": content})
        client.data_push(folder, name="tuned", key=KEY, classification="research", new_version=True)

    def service(reference):
        program = "import os, time; print(open(os.environ['KEYQUORUM_DATA'] + '/tuned/model').read()); time.sleep(600)"
        settings = f'entrypoint = "python -u main.py"\nlogs = true\ndata = ["{reference}"]'
        return describe(tmp_path / "tuned", "tuned", settings, files={"main.py": program})

    push_weights("first weights")
    client.service_create(service("tuned@1"), key=KEY, until="1h")
    push_weights("second weights")
    with Agent(running.layout, "exec", "alice/tuned") as agent:
        agent.line("first weights")
        with pytest.raises(KeyquorumError, match="needed by service alice/tuned"):
            client.data_remove("tuned@1")
        client.service_update(service("tuned"), min_ready=0)
        agent.line("second weights")
        client.data_remove("tuned@1")
    client.service_revoke("tuned")


def test_agent_and_list_name_a_data_set_that_was_removed_by_force(running, client, tmp_path):
    push(replace(running, key=KEY), client, write(tmp_path / "gone", {"table": "1"}), "gone")
    made = create(client, tmp_path, "bereft", 'shared = true\ndata = ["gone"]\nlease_seconds = 12')
    with Agent(running.layout, "run", made) as agent:
        agent.ready()
        with pytest.raises(KeyquorumError, match="needed by service alice/bereft"):
            client.data_remove("gone")
        client.data_remove("gone", force=True)
        agent.ends(75)
        assert "data set for /gone was removed" in " ".join(agent.output.rpartition("}")[2].split())
    found = listed(client, "bereft")
    assert "/gone was removed" in found.problem
    assert "lease has expired: NOT_FOUND: there is no data set" in found.stopped


def test_a_pod_cannot_ask_for_the_service_of_another_pod(running, client, tmp_path):
    made = create(client, tmp_path, "elsewhere", machine=f'sev-snp.host_data = "{"ab" * 32}"')
    with Agent(running.layout, "run", made) as agent:
        agent.ends(125, "every custodian refused: service elsewhere was signed for other machines: sev-snp.host_data")
    assert "MEASUREMENT" in client.services()[0].problem


@confined
def test_the_host_cannot_choose_the_program_or_read_its_output(running, client, tmp_path):
    check = f"""if True:
        import os, keyquorum_gpu_worker
        print(keyquorum_gpu_worker.secret("TOKEN"))
        assert "FROM_HOST" not in os.environ and os.environ["SIGNED"] == "yes"
        assert not os.path.exists("{running.layout.root.parent}") and not os.path.exists("/sys/kernel")
        assert sorted(filter(str.isdigit, os.listdir("/proc"))) == ["1", "2"]
        assert "CapEff:\\t0000000000000000" in open("/proc/self/status").read()
        assert os.listdir() == ["main.py"] and not os.access("/proc/1/root", os.R_OK)
        raise SystemExit(7)
    """
    made = create(
        client, tmp_path, "own", 'entrypoint = "python main.py"\nenv.SIGNED = "yes"', files={"main.py": check}
    )
    for verb, *arguments in (["run"], ["exec", "--", "env"], ["exec", "--read", tmp_path]):
        with Agent(running.layout, verb, made, *arguments) as agent:
            agent.ends(125, "allows only its own entrypoint")
    with Agent(running.layout, "exec", made, FROM_HOST="1") as agent:
        agent.ends(7)
        assert "token of" not in agent.output


@confined
def test_an_update_that_crashes_after_its_start_shows_its_line_and_is_undone(running, client, tmp_path):
    def version(program):
        settings = 'entrypoint = "python -u main.py"\nlogs = true'
        return describe(tmp_path / "relapsing", "relapsing", settings, files={"main.py": program})

    client.service_create(version("import time; print('still serving'); time.sleep(600)"), key=KEY, until="1h")
    with Agent(running.layout, "exec", "alice/relapsing") as agent:
        agent.line("still serving")
        with pytest.raises(KeyquorumError, match="Segmentation fault") as caught:
            client.service_update(version("import ctypes, time\ntime.sleep(1)\nctypes.string_at(0)"))
        failed = re.search(r"service logs (\w+)", caught.value.next_step)[1]
        assert b'main.py", line 3' in b"".join(client.service_logs(failed))
        eventually(lambda: agent.output.count("still serving") == 2, "the earlier version runs again")
    client.service_revoke("relapsing")


@confined
def test_only_the_owner_reads_why_a_uv_project_has_crashed(running, client, tmp_path, capsys):
    program = """import ctypes, os, time
def main():
    print("loading the weights", open(os.environ["KEYQUORUM_SECRETS"] + "/TOKEN").read())
    try:
        time.sleep(600)
    except KeyboardInterrupt:
        ctypes.string_at(0)
"""
    files = {"pyproject.toml": pyproject("desk", 'scripts.serve = "desk:main"'), "src/desk/__init__.py": program}
    create(client, tmp_path, "crashing", f'entrypoint = "serve {tmp_path}"', files=files)
    with Agent(running.layout, "exec", "alice/crashing") as agent:
        agent.line("service started")
        followed = client.service_logs("crashing", follow=True)
        assert next(followed).endswith(b"]\nloading the weights token of crashing\n")
        (command,) = processes_with(str(tmp_path))
        os.kill(command, signal.SIGINT)
        agent.ends(128 + signal.SIGSEGV)
        assert "loading the weights" not in agent.output
    client.service_revoke("crashing")
    assert b'/src/desk/__init__.py", line 7 in main' in b"".join(followed)
    own = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]
    assert run([*map(str, ["service", "logs", "crashing", *own])]) == 0
    assert re.search(r"(?s)output of gpu.*the weights.*Segmentation fault.*status 139", capsys.readouterr().out)
    assert not [path for path, data in files_in(running.layout.root.parent) if b"token of crashing" in data]


@confined
def test_any_command_can_use_a_shared_service(running, client, tmp_path, monkeypatch):
    monkeypatch.setenv("OWNERS_WORD", "sesame")
    made = create(client, tmp_path, "any", 'shared = true\nsecrets.WORD.env = "OWNERS_WORD"')
    with Agent(running.layout, "exec", made, "--", "sh", "-c", "echo $WORD; cat $KEYQUORUM_SECRETS/TOKEN") as agent:
        agent.ends(0, "sesame\ntoken of any")
    with Agent(running.layout, "exec", made, "--", "missing") as agent:
        agent.ends(125, "No such file")


@pytest.mark.sampled(1)
@confined
@pytest.mark.parametrize("fault", ["revoked", "agent killed", "both killed"])
def test_a_command_does_not_outlive(fault, running, client, tmp_path):
    made = stubborn(client, tmp_path, "stubborn")
    with Agent(running.layout, "exec", made) as agent:
        agent.line("serving")
        assert len(processes_with(str(tmp_path))) == 2
        if fault == "revoked":
            client.service_revoke(made)
            agent.ends(75, "REVOKED")
        elif fault == "both killed":
            agent.process.send_signal(signal.SIGSTOP)
            os.kill(agent.keeper(), signal.SIGKILL)
        agent.process.kill()
        eventually(lambda: not processes_with(str(tmp_path)), "the command has ended")
        assert agent.output.count("got SIGTERM") == (0 if fault == "both killed" else 2)


@confined
def test_the_lease_ends_without_custodians_with_an_old_clock_and_with_a_frozen_agent(running, client, tmp_path):
    made, offset = stubborn(client, tmp_path, "short", "lease_seconds = 12"), tmp_path / "offset"
    offset.write_bytes(bytes(8))
    clock = {"PYTHONPATH": str(ROOT / "tests/support/processes/moved_clock"), "MOVED_CLOCK": str(offset)}
    away = list(running.cluster.custodians.values())[1:]
    with (
        Agent(running.layout, "exec", made) as cut_off,
        Agent(running.layout, "exec", made) as frozen,
        Agent(running.layout, "exec", made, **clock) as behind,
    ):
        for agent in (cut_off, frozen, behind):
            agent.line("serving")
        frozen.process.send_signal(signal.SIGSTOP)
        with offset.open("r+b") as file:
            file.write(struct.pack("q", -3600))
        behind.ends(75, "got SIGTERM")
        frozen.line("got SIGTERM")
        frozen.process.send_signal(signal.SIGCONT)
        frozen.ends(75, "LEASE")
        assert "got SIGTERM" not in cut_off.output  # renewals have kept it beyond its first lease
        for custodian in away:
            custodian.stop()
        try:
            cut_off.ends(75, "got SIGTERM")
        finally:
            running.cluster.start(away)
            eventually(lambda: all(each.reachable for each in client.status().custodians), "the custodians are back")
    assert not processes_with(str(tmp_path))


@confined
def test_the_model_server(running, client, tmp_path, monkeypatch):
    folder = shutil.copytree(ROOT / "examples/model_server/service", tmp_path / "service")
    settings = folder / "service.toml"
    settings.write_text(settings.read_text().replace('"8443"', '"0"'))
    readme = (ROOT / "examples/model_server/README.md").read_text().splitlines()
    openssl = next(line for line in readme if line.startswith("openssl"))
    subprocess.run(openssl.split(), cwd=tmp_path, check=True, capture_output=True)
    assert train(tmp_path / "weights.npz") > 0.98
    push(replace(running, key=KEY), client, tmp_path / "weights.npz", "weights")
    monkeypatch.setenv("API_TOKEN", "sesame")
    client.service_create(folder, key=KEY, until="7d")
    with Agent(running.layout, "exec", "alice/model-server") as agent:
        port = int(agent.line("listening on port").split()[-1])
        server = HTTPSConnection("127.0.0.1", port, context=ssl.create_default_context(cafile=folder / "cert.pem"))
        asked = "POST", "/", '{"points": [[-1, 0], [1, 0]]}'
        assert http(server, *asked, {"Authorization": "Bearer sesame"}) == (200, b'{"classes": [0, 1]}\n')
        assert http(server, *asked)[0] == 401
        weights = (tmp_path / "weights.npz").read_bytes()[400:464]
        assert not [path for path, data in files_in(running.layout.root.parent) if weights in data]
        assert not Path("/dev/shm/files").exists()


@confined
def test_a_service_gets_its_requirements_and_the_agent_tells_how_it_ended(running, client, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    wheel(tmp_path / "index", "solver", {"solver.py": "STATUS = 7", "table": bytes(3 << 20)})
    files = {
        "requirements.txt": f"--no-index\n--find-links {tmp_path}/index\nsolver",
        "main.py": "import solver; print('private'); raise SystemExit(solver.STATUS)",
    }
    before = len(client.data_sets())
    made = create(client, tmp_path, "with-packages", 'entrypoint = "python main.py"', files=files)
    assert len(client.data_sets()) == before
    with Agent(running.layout, "exec", made) as agent:
        agent.ends(7, "keyquorum service logs")
        assert json.loads(agent.line("command ended"))["status"] == 7
        assert "private" not in agent.output


UPDATED = """
import os, signal, subprocess, sys, time, solver
signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped " + sys.argv[1]))
for change in (lambda: open(solver.__file__, "a"), lambda: os.chmod(solver.__file__, 0o777)):
    try:
        change()
        sys.exit("the packages can be changed")
    except OSError:
        pass
print("serving", sys.argv[1], "with", subprocess.check_output(["solve"], text=True).strip(), "in", sys.prefix)
time.sleep(600)
"""


def with_solver(tmp_path, version, solver, more=""):
    """A service whose wheel is too large for the bundle, and has a script."""
    script = {"solver-1.0.dist-info/entry_points.txt": "[console_scripts]\nsolve = solver:main"}
    contents = {"solver.py": f"def main(): print('{solver}')", "table": bytes(3 << 20), **script}
    wheel(tmp_path / version / "wheels", "solver", contents)
    settings = f'entrypoint = "python main.py {version}"\nlogs = true\n{more}'
    return describe(tmp_path / version, "solving", settings, files={"main.py": UPDATED})


@confined
def test_an_update_installs_before_it_stops_the_old_command_and_reuses_unchanged_packages(running, client, tmp_path):
    name = client.service_create(with_solver(tmp_path, "one", "old"), key=KEY, until="1h").name
    data_sets = len(client.data_sets())
    with Agent(running.layout, "exec", f"alice/{name}") as agent:
        eventually(lambda: listed(client, name).starting, "the agent is listed as starting", 90)
        first = agent.line("serving one with old").split()[-1]
        eventually(lambda: not listed(client, name).starting, "the agent has started")
        assert listed(client, name).running

        client.service_update(with_solver(tmp_path, "two", "old"), min_ready=0)
        assert agent.line("serving two with old").split()[-1] == first
        assert (agent.output.count("installing the packages"), len(client.data_sets())) == (1, data_sets)

        client.service_update(with_solver(tmp_path, "three", "new"), revoke_now=True)
        third = Path(agent.line("serving three with new").split()[-1])
        assert agent.output.rindex("installing the packages") < agent.output.index("stopped two")
        assert "was stopped, because" not in agent.output
        assert len(client.data_sets()) == data_sets
        environments = Path(f"/proc/{agent.process.pid}/root{third.parent.parent}")
        eventually(lambda: agent.output.count("service updated") == 2, "the earlier version is erased")
        assert os.listdir(environments) == [third.parent.name]
    client.service_revoke(name)


@confined
def test_an_agent_outlasts_an_update_that_takes_longer_than_the_old_lease_allows(running, client, tmp_path):
    short = "lease_seconds = 30\nstop_seconds = 60"
    name = client.service_create(with_solver(tmp_path, "one", "old", short), key=KEY, until="1h").name
    with Agent(running.layout, "exec", f"alice/{name}") as agent:
        agent.line("serving one")
        client.service_update(with_solver(tmp_path, "two", "new", short), revoke_now=True)
        agent.line("serving two with new")
        assert "was stopped, because its lease expires" in agent.output
    client.service_revoke(name)


def test_an_update_with_wheels_that_cannot_be_installed_leaves_the_service_in_force(client, tmp_path):
    def folder_with(version, name, cut=None):
        folder = describe(tmp_path / version, "checked", 'entrypoint = "python main.py"', files={"main.py": ""})
        content = wheel(tmp_path / version / "wheels", "solver", {}).read_bytes()
        (tmp_path / version / "wheels" / name).write_bytes(content[:cut])
        return folder

    python = f"cp{sys.version_info.major}{sys.version_info.minor}"
    compiled = f"fast-1.0-1-{python}-{python}-manylinux2014_{platform.machine()}.whl"
    first = client.service_create(folder_with("first", compiled), key=KEY, until="1h")
    for problem, folder in (
        ("same package", folder_with("twice", "Solver-2.0-py3-none-any.whl")),
        ("is not for Python", folder_with("macos", f"fast-1.0-{python}-{python}-macosx_14_0_arm64.whl")),
        ("is not for Python", folder_with("older", compiled.replace(python, "cp39"))),
        ("damaged", folder_with("cut", compiled, cut=100)),
    ):
        with pytest.raises(RefusedError, match=problem):
            client.service_update(folder)
    assert [(found.id, found.state) for found in client.services() if found.name == first.name] == [
        (first.id, "active")
    ]
    assert client.service_update(folder_with("second", compiled)).id != first.id
    client.service_revoke(first.name)
