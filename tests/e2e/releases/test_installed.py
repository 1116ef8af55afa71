"""Tests what users install: each role's wheels alone, a git URL, and the lowest declared versions."""

import json
import os
import subprocess
import sys
import zipfile
from collections import defaultdict
from pathlib import Path

import pytest
import yaml

from tests.support.installed.machine import ROOT
from tests.support.installed.roles import LIBRARIES, ROLES, SERVERS, alone, from_git, from_wheels, lacking, root_command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


WEB = (
    "keyquorum.cli.commands.console",
    *("keyquorum.addons.console", "keyquorum.cli.commands.audit.witness"),
    "keyquorum_runtime.listeners",
)
GATEWAY = ("keyquorum.addons.gateway", "keyquorum.cli.commands.gateway")
TABLES = ("keyquorum.prepare", "keyquorum.parquet", "keyquorum.addons.prepare", "keyquorum.cli.commands.prepare")
OPTIONAL = {
    **dict.fromkeys(("starlette", "uvicorn", "jinja2"), WEB),
    **dict.fromkeys(("httptools", "prometheus_client", "tomlkit"), GATEWAY),
    **dict.fromkeys(("numpy", "opendp", "openpyxl", "pyarrow"), TABLES),
    "structlog": (*GATEWAY, "keyquorum_runtime.system", "keyquorum_runtime.joining.member"),
    "blake3": ("keyquorum_core.job.file_hash",),
    "opentelemetry": ("keyquorum_runtime.tracing",),
    "pkcs11": ("keyquorum_custodian.keystore.sealing.token",),
    "psycopg": ("keyquorum_coordinator.storage.engine", "keyquorum_coordinator.storage.postgres_driver"),
}
"""The packages of extras, and the only modules that may need each."""
ENERGY = pytest.approx(-1.137, abs=1e-3)


def commands_by_module(role):
    lines = defaultdict(list)

    def walk(command, words):
        lines[command.callback.__module__ if command.callback else "groups"].append(" ".join(words))
        for name, inner in getattr(command, "commands", {}).items():
            walk(inner, [*words, name])

    walk(root_command(role), [])
    return lines


def energy_in(folder):
    return json.loads((folder / "result.json").read_text())["energy_hartree"]


@pytest.mark.parametrize("role", ROLES)
def test_every_command_loads_in_a_new_interpreter(machine, role):
    """Commands of the same module import the same, so they share one."""
    program = ROLES[role].program
    for module, lines in commands_by_module(role).items():
        programs = from_wheels(machine) if module.startswith("keyquorum_local") else alone(machine, role)
        shown = machine.run(programs / "python", "-I", "probe.py", "commands", program, *lines)
        assert [line for line in lines if f"Usage: {program} {line}" not in shown] == []


@pytest.mark.parametrize("role", ROLES)
def test_a_role_has_all_that_it_can_import_and_little_more(machine, role):
    programs = alone(machine, role)
    assert len([*programs.parent.glob("lib/*/site-packages/*.dist-info")]) <= ROLES[role].most_distributions
    for package, modules in lacking(machine, programs, ROLES[role].package).items():
        assert [module for module in modules if not module.startswith(OPTIONAL.get(package, ()))] == [], package


@pytest.mark.parametrize("member", [*LIBRARIES, *ROLES, "deploy/local", "git"])
def test_a_wheel_carries_the_licence_and_the_readme(machine, member):
    with zipfile.ZipFile(machine.wheel_from_git if member == "git" else machine.wheel(member)) as wheel:
        files = {name.partition(".dist-info/")[2]: name for name in wheel.namelist()}
        assert wheel.read(files["licenses/LICENSE"]) == (ROOT / "LICENSE").read_bytes()
        assert "\n\n# keyquorum\n" in wheel.read(files["METADATA"]).decode()


def test_the_webhook_checks_a_manifest(machine):
    command = alone(machine, "deploy/kubernetes") / "keyquorum-admission"
    kubernetes = ROOT / "deploy/kubernetes"
    settings = yaml.safe_load((kubernetes / "manifests/20-configuration.yaml").read_text())["data"]["admission.toml"]
    (machine.home / "admission.toml").write_text(settings)
    (machine.home / "job.yaml").write_text((kubernetes / "examples/job.yaml").read_text())
    assert "runtimeClassName" in machine.run(command, "check", "--config", "admission.toml", "--show", "job.yaml")


@pytest.mark.parametrize("installed", [from_wheels, pytest.param(from_git, marks=pytest.mark.release_check)])
def test_a_trial_gives_the_energy(machine, installed):
    out = machine.home / f"trial-{installed.__name__}"
    machine.run(installed(machine) / "keyquorum", "job", "try", "h2_vqe", "--out", out)
    assert energy_in(out) == ENERGY


@pytest.fixture
def owner(machine):
    """The variables for a cluster in which each server has only its own role."""
    programs = from_wheels(machine, "linked-roles")
    for role in SERVERS:
        script = programs / ROLES[role].program
        script.unlink()
        script.symlink_to(alone(machine, role) / script.name)
    with machine.start(programs / "keyquorum", "up", "--dir", "cluster", "--json") as up:
        try:
            ready = json.loads(up.stdout.readline())
            assert ready.get("ready"), ready
            for pid in ready["processes"].values():
                assert Path(f"/proc/{pid}/cmdline").read_text().startswith(f"{machine.home}/only-")
            passphrase = Path(ready["passphrase_file"]).read_text()
            yield {"KEYQUORUM_PROFILE": ready["profile"], "KEYQUORUM_PASSPHRASE": passphrase}
        finally:
            up.terminate()


def test_roles_that_are_installed_alone_do_the_main_work(machine, owner):
    def keyquorum(line, programs=None):
        return machine.run((programs or alone(machine, "client")) / "keyquorum", *line.split(), **owner)

    assert json.loads(keyquorum("key create demo --json"))["absent"] == []
    for out, programs in (("by-wheel", alone(machine, "client")), ("by-git", from_git(machine))):
        keyquorum(f"job submit h2_vqe --key demo --region eu --wait --out {out}", programs)
        assert energy_in(machine.home / out) == ENERGY
    assert keyquorum("job list").count("completed") == 2
    keyquorum("data encrypt h2_vqe/main.py main.kqd --key demo --classification research")
    keyquorum("key rotate demo")
    keyquorum("data decrypt main.kqd decrypted")
    assert (machine.home / "decrypted").read_bytes() == (machine.home / "h2_vqe/main.py").read_bytes()
    assert json.loads(keyquorum("cluster status --json"))["healthy"]
    keyquorum("ledger verify")
    for role, line in (
        ("custodian", "init --dir ch-9 --id ch-9 --jurisdiction CH --cluster demo --listen 127.0.0.1:7444"),
        ("custodian", "status --dir cluster/custodians/ch-1"),
        ("coordinator", "init --dir main --cluster demo --listen 127.0.0.1:7443 --ledger-listen 127.0.0.1:7480"),
        ("coordinator", "status --dir cluster/coordinator"),
        ("gpu_worker", "attest --dir cluster/worker"),
    ):
        assert json.loads(machine.run(alone(machine, role) / ROLES[role].program, *line.split(), "--json", **owner))


@pytest.fixture
def lowest(machine):
    if sys.version_info >= (3, 15):
        pytest.skip("the lowest versions have no wheels for Python 3.15")
    wheel = f"keyquorum[local,admission] @ {machine.wheel_from_git.as_uri()}"
    return machine.environment("lowest", ["scripts/lowest.lock"], [wheel])


@pytest.mark.release_check
def test_the_demo_runs_with_the_lowest_versions(machine, lowest):
    assert json.loads(machine.run(lowest / "keyquorum", "demo", "--json"))["result"]["energy_hartree"] == ENERGY


@pytest.mark.release_check
def test_all_modules_and_extras_load_with_the_lowest_versions(machine, lowest):
    packages = [role.package for role in ROLES.values()]
    assert lacking(machine, lowest, "keyquorum_local", *packages).keys() == {"cupy"}  # the example can use it
    machine.run(lowest / "python", "-Ic", "import pynvml")  # the worker loads it by name
    for name, role in ROLES.items():
        lines = [lines[-1] for lines in commands_by_module(name).values()]
        machine.run(lowest / "python", "-I", "probe.py", "commands", role.program, *lines)


@pytest.mark.release_check
def test_the_reasons_for_the_lowest_versions_hold(lowest):
    """The demo does not notice these."""
    tests = [
        "cluster/test_wire_tls.py::test_g4_the_tls_key_exchange_is_post_quantum",
        "admission/test_admission_server.py::test_old_tls_is_refused",
        "coordinator/test_coordinator_postgresql.py::test_a_server_that_says_nothing_delays_only_those_who_ask_it",
    ]
    [packages] = lowest.parent.glob("lib/*/site-packages")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "ignore::DeprecationWarning"]
    command += [f"tests/integration/{test}" for test in tests]
    assert subprocess.call(command, cwd=ROOT, env={**os.environ, "PYTHONPATH": str(packages)}) == 0
