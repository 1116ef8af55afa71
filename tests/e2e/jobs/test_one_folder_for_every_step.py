"""``job submit`` runs the commands of one uv project, and says why they fail."""

import ctypes
import os
import re
import socket
import subprocess
import sys
import traceback

import pytest

from keyquorum import KeyquorumError
from keyquorum.cli import run
from tests.support.agents import push
from tests.support.software import pyproject, write

pytestmark = pytest.mark.slow

STEPS = """import ctypes, os, socket, sys
def main():
    if sys.argv[1] == "crash":
        ctypes.string_at(0)
    if sys.argv[1] == "download":
        socket.getaddrinfo("models.invalid", 443)
    print(sys.argv[1:], os.environ["RATE"], open("/data/steps-table/rows").read())
"""


@pytest.fixture
def submit(running, tmp_path, capsys):
    files = {"pyproject.toml": pyproject("desk", 'scripts.step = "desk:main"'), "src/desk/__init__.py": STEPS}
    folder = write(tmp_path / "desk", {**files, "job.toml": 'classification = "research"\nregions = ["eu"]'})
    own = ["--profile", running.layout.profile, "--passphrase-file", running.layout.owner_passphrase]

    def submit(*arguments):
        status = run([*map(str, ["job", "submit", folder, "--key", running.key, "--wait", *own, *arguments])])
        return status, " ".join(capsys.readouterr().err.split())

    return submit


def test_a_step_gets_its_command_variables_and_data(running, submit, tmp_path):
    with running.connect() as client:
        push(running, client, write(tmp_path / "table", {"rows": "1,2"}), "steps-table")
    options = "--env", "RATE=a=b", "--data", "steps-table", "--out", tmp_path / "out"
    assert submit(*options, "--", "step", "train", "--wait")[0] == 0
    assert (tmp_path / "out/job.log").read_text() == "['train', '--wait'] a=b 1,2\n"
    assert os.listdir(tmp_path / "out") == ["job.log"]  # no note about the project's hidden folder


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("step crash", r"line 4 in main.*failed: JOB_FAILED.*Segmentation fault in src/desk/__init__\.py, line 4"),
        ("step download", r"failed: JOB_FAILED.*\[egress\]"),
        ("misspelt", r"failed: JOB_FAILED: job \w+ failed: the job's entrypoint cannot be executed"),
    ],
)
def test_a_failure_names_its_cause(submit, command, cause):
    status, said = submit("--", *command.split())
    assert status == 1
    assert re.search(cause, said), said
    assert "refused" not in said
    assert ("[egress]" in said) == ("download" in command)


def test_an_executor_names_the_cause_too(running):
    with running.connect() as client, client.executor(key=running.key, classification="research", regions="eu") as pool:
        error = pool.submit(lambda: socket.getaddrinfo("models.invalid", 443)).exception(90)
        assert isinstance(error, socket.gaierror)
        assert "[egress]" in "".join(traceback.format_exception(error))
        with pytest.raises(KeyquorumError, match=r"Segmentation fault in .*every_step\.py, line \d+, in <lambda>"):
            pool.submit(lambda: ctypes.string_at(0)).result(90)


def test_the_traceback_of_a_script_has_its_own_lines(running, tmp_path):
    script = """import keyquorum
def price():
    return 1 / 0
with keyquorum.connect() as client, client.executor(key=KEY, classification="research", regions="eu") as pool:
    print(*pool.submit(price).exception(90).__notes__)
""".replace("KEY", repr(running.key))
    passphrase = running.layout.owner_passphrase.read_text().strip()
    variables = os.environ | {"KEYQUORUM_PROFILE": str(running.layout.profile), "KEYQUORUM_PASSPHRASE": passphrase}
    command = [sys.executable, write(tmp_path, {"script.py": script}) / "script.py"]
    done = subprocess.run(command, env=variables, check=True, stdout=subprocess.PIPE, text=True, timeout=120)
    assert "line 3, in price\n    return 1 / 0\n" in done.stdout
