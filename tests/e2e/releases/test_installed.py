"""Each role is installed alone, from its lock file and wheels built here, into an environment outside the checkout. One
custodian and the owner use what a git URL of this repository installs. Together they run a job.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import REGION
from tests.support.cluster import lay_out
from tests.support.json_members import write_job

ROOT = Path(__file__).resolve().parents[3]
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
ROLES = {
    "custodian": ("keyquorum_custodian", "keyquorum-custodian", 45),
    "coordinator": ("keyquorum_coordinator", "keyquorum-coordinator", 45),
    "gpu_worker": ("keyquorum_gpu_worker", "keyquorum-worker", 32),
    "client": ("keyquorum", "keyquorum", 35),
    "deploy/kubernetes": ("keyquorum_admission", "keyquorum-admission", 30),
}
"""The package of each role, its command, and how many distributions it may need at most."""
OPTIONAL = {
    "cupy",
    "httptools",
    "jinja2",
    "numpy",
    "opendp",
    "oqs",
    "pkcs11",
    "psycopg",
    "pyarrow",
    "pynvml",
    "starlette",
    "tpm2_pytss",
}
IMPORT_ALL = """
import importlib, pkgutil, sys
for module in pkgutil.walk_packages([sys.argv[1]], sys.argv[2] + "."):
    if not module.name.endswith(("__main__", "migrations.env")):
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError as error:
            print(error.name)
"""


def run(*command: str | Path, environment: Mapping[str, str] = ENVIRONMENT, cwd: Path | None = None) -> str:
    done = subprocess.run(command, env=environment, cwd=cwd, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, (command, done.stdout[-2000:], done.stderr[-2000:])
    return done.stdout


def pip(*arguments: str | Path) -> None:
    run(sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments, cwd=ROOT)


def environment_of(folder: Path, *roles: str) -> Path:
    """Makes an environment with the locked packages of these roles, and returns its Python. uv is faster than pip."""
    uv = [sys.executable, "-m", "uv", "--quiet"]
    run(*uv, "venv", folder)
    locks = [argument for role in roles for argument in ("-r", ROOT / role / "requirements.lock")]
    run(*uv, "pip", "install", "--python", folder / "bin" / "python", "--require-hashes", *locks)
    return folder / "bin" / "python"


def install(role: str, wheels: Path, folder: Path) -> Path:
    """Returns the command of the role, which is alone in a new environment."""
    package, command, most = ROLES[role]
    python = environment_of(folder, role)
    names = [
        package,
        "keyquorum_core",
        *(["keyquorum_protos", "keyquorum_runtime"] if role != "deploy/kubernetes" else []),
    ]
    files = [next(wheels.glob(f"{name}-*.whl")) for name in names]
    run(sys.executable, "-m", "uv", "--quiet", "pip", "install", "--python", python, "--no-deps", "--no-index", *files)
    run(sys.executable, "-m", "uv", "--quiet", "pip", "check", "--python", python)
    site = next((folder / "lib").glob("python*/site-packages"))
    assert len([*site.glob("*.dist-info")]) <= most
    missing = run(python, "-c", IMPORT_ALL, site / package, package).split()
    of_the_gateway = {"prometheus_client", "structlog", "tomlkit"} if role == "client" else set()
    assert {each.partition(".")[0] for each in missing} <= OPTIONAL | of_the_gateway
    return folder / "bin" / command


def install_from_git(folder: Path) -> Path:
    """``pip install "keyquorum[custodian] @ git+URL"``, with the packages of others from the lock files."""
    python = environment_of(folder, "client", "custodian")
    pip("wheel", "--no-deps", "--no-build-isolation", "-w", folder, f"git+file://{ROOT}")
    wheel = next(folder.glob("keyquorum-*.whl"))
    pip("--python", python, "install", "--no-index", f"keyquorum[custodian] @ {wheel.as_uri()}")
    return folder / "bin"


@pytest.mark.timeout(600)
def test_roles_that_are_installed_alone_run_a_job(tmp_path: Path) -> None:
    wheels = tmp_path / "dist"
    pip(
        "wheel",
        "--no-deps",
        "--no-build-isolation",
        "-w",
        wheels,
        "./core",
        "./protos",
        "./runtime",
        *(f"./{each}" for each in ROLES),
    )
    commands = {role: install(role, wheels, tmp_path / role.replace("/", "-")) for role in ROLES}
    both = install_from_git(tmp_path / "git")
    assert "Usage" in run(commands["deploy/kubernetes"], "--help")

    custodians = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
    cluster = Cluster(lay_out(tmp_path / "cluster", custodians=custodians, quorum={"at_least": 2}))
    for process in cluster.processes:
        process.environment.pop("PYTHONPATH", None)
        process.command[0] = str(commands["custodian"])
    cluster.custodians["is-1"].command[0] = str(both / "keyquorum-custodian")
    cluster.coordinator.command[0] = str(commands["coordinator"])
    cluster.worker.command[0] = str(commands["gpu_worker"])
    write_job(tmp_path / "job")
    with cluster:
        layout = cluster.layout
        owner = {**ENVIRONMENT, "KEYQUORUM_PROFILE": str(layout.profile)}
        owner["KEYQUORUM_PASSPHRASE"] = layout.owner_passphrase.read_text()
        made = json.loads(run(commands["client"], "key", "create", "demo", "--json", environment=owner))
        assert made["absent"] == [], made
        job = ("job", "submit", tmp_path / "job", "--key", "demo", "--region", REGION, "--wait")
        run(both / "keyquorum", *job, "--out", tmp_path / "result", environment=owner)
    assert (tmp_path / "result" / "out.txt").read_text() == "done"
