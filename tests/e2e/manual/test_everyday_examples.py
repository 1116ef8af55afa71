"""A newcomer's first hour: the help's examples, the usual shortcuts, and the output on a terminal of 80 columns."""

import fcntl
import json
import os
import pty
import re
import shlex
import struct
import subprocess
import termios
from contextlib import suppress

import pytest

from keyquorum.cli.examples import EXAMPLES
from keyquorum_local.cluster import Cluster
from keyquorum_local.layout import program
from tests.support import forked
from tests.support.cluster import lay_out
from tests.support.json_members import JOB

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
SECRET = ("--classification", "research")


class User:
    def __init__(self, layout):
        self.folder = layout.root.parent
        self.environment = {
            **os.environ,
            "KEYQUORUM_PROFILE": str(layout.profile),
            "KEYQUORUM_PASSPHRASE": layout.owner_passphrase.read_text(),
            "TERM": "xterm",
        }
        for name in ("COLUMNS", "LINES", "KEYQUORUM_KEY"):
            self.environment.pop(name, None)

    def run(self, *arguments, status=0, **variables):
        command = [*program("keyquorum"), *arguments]
        done = forked.run(command, capture_output=True, text=True, cwd=self.folder, env=self.environment | variables)
        assert done.returncode == status, f"{arguments}: {done.stdout}{done.stderr}"
        return done

    def json(self, *arguments, **options):
        return json.loads(self.run("--json", *arguments, **options).stdout)

    def on_terminal(self, *arguments, status=0):
        """Returns the lines that a command prints on a terminal of 80 columns, without colours."""
        ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
        streams = {"stdin": theirs, "stdout": theirs, "stderr": theirs}
        printed = b""
        with subprocess.Popen(
            [*program("keyquorum"), *arguments], cwd=self.folder, env=self.environment, **streams
        ) as process:
            os.close(theirs)
            with suppress(OSError):  # Linux reports the end of the output as an error
                while chunk := os.read(ours, 65536):
                    printed += chunk
        os.close(ours)
        text = ESCAPE.sub("", printed.decode())
        assert process.returncode == status, text
        return text.splitlines()

    def write_job(self, name, code=JOB["main.py"], settings='regions = ["eu"]\n'):
        (self.folder / name).mkdir(exist_ok=True)
        (self.folder / name / "job.toml").write_text(settings + JOB["job.toml"])
        (self.folder / name / "main.py").write_text(code)
        return name


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    three = (("ch-1", "CH"), ("de-1", "DE"), ("is-1", "IS"))
    layout = lay_out(tmp_path_factory.mktemp("first-hour") / "local", custodians=three, quorum={"at_least": 2})
    with Cluster(layout, spawn=forked.Popen):
        newcomer = User(layout)
        newcomer.write_job("my-job")
        newcomer.write_job("no-region", settings="")
        (newcomer.folder / "password.txt").write_text("sesame")
        (newcomer.folder / "prices.csv").write_text("gold,2400\n")
        (newcomer.folder / "model").mkdir()
        (newcomer.folder / "model/weights").write_text("0.5")
        yield newcomer


@pytest.fixture(scope="module")
def outputs(user):
    """Runs all examples in order. Their invented job ids stand for a finished job and for a waiting one."""
    printed, ids = {}, {"my-job": "no-region"}  # the examples must name a region themselves
    for command, examples in EXAMPLES.items():
        if command == "job list":
            ids["k3vq"] = user.json("job", "submit", "my-job", "--key", "demo", "--wait")["job_id"][:6]
            ids["m7xa"] = user.json("job", "submit", "my-job", "--key", "demo", "--evidence", "tdx")["job_id"][:6]
        for line in examples.values():
            assert line.startswith(command)
            printed[line] = user.run(*(ids.get(word, word) for word in shlex.split(line))).stdout
    return printed


def test_the_examples_work_in_their_order(user, outputs):
    assert (user.folder / "result/out.txt").read_text() == "done"
    assert (user.folder / "plain.csv").read_text() == "gold,2400\n"
    assert outputs[EXAMPLES["secret decrypt"]["Print the password"]] == "sesame"
    assert "gpu-1" in outputs["worker list"]
    assert user.json("key", "show", "demo")["epoch"] == 2


@pytest.mark.usefixtures("outputs")
def test_a_default_key_is_never_guessed_among_several(user):
    refused = user.run("secret", "encrypt", "password.txt", "guessed.kq", *SECRET, status=1)
    assert "demo, payments" in refused.stderr
    user.run("secret", "encrypt", "password.txt", "chosen.kq", *SECRET, KEYQUORUM_KEY="payments")
    assert user.run("secret", "decrypt", "chosen.kq", "--key", "payments", *SECRET).stdout == "sesame"


@pytest.mark.usefixtures("outputs")
def test_an_empty_key_is_not_the_default_key(user):
    arguments = ("secret", "encrypt", "password.txt", "unset.kq", "--key", "", *SECRET)
    assert "--key is empty" in user.run(*arguments, status=1, KEYQUORUM_KEY="payments").stderr
    assert not (user.folder / "unset.kq").exists()


def test_a_bad_name_for_a_key_is_explained_in_words(user):
    assert "lower-case letters, digits" in user.run("key", "create", "My_Key", status=1).stderr


@pytest.mark.usefixtures("outputs")
def test_a_grant_is_revoked_only_by_its_whole_id(user):
    code = ("--entrypoint-sha256", "0" * 64)
    grant = user.json("grant", "create", "prices", "--to", "alice", "--expires", "1d", *code)["id"]
    assert "Nothing was revoked" in user.run("grant", "revoke", grant[:8], status=1).stderr
    assert user.json("grant", "revoke", grant)["state"] == "revoked"


@pytest.mark.usefixtures("outputs")
def test_out_says_what_it_replaced_and_what_is_left(user):
    (user.folder / "mixed").mkdir()
    for name in ("out.txt", "earlier.txt"):
        (user.folder / "mixed" / name).write_text("old")
    notes = user.run("job", "submit", "my-job", "--key", "demo", "--out", "mixed").stderr
    assert "Replaced in mixed: out.txt." in notes
    assert "not from this job: earlier.txt." in notes


@pytest.mark.usefixtures("outputs")
def test_a_failed_job_shows_the_end_of_its_log(user):
    job = user.write_job("failing", "for n in range(100): print('step', n, flush=True)\nraise SystemExit('no luck')\n")
    lines = user.on_terminal("job", "submit", job, "--key", "demo", "--out", "failed", status=1)
    assert {"  | step 99", "  | no luck"} <= set(lines)
    assert "  | step 1" not in lines
    assert "failed/job.log" in " ".join(lines)
    assert "step 1\n" in (user.folder / "failed/job.log").read_text()


@pytest.mark.usefixtures("outputs")
def test_a_terminal_gets_whole_words_and_whole_ids(user):
    job = user.json("job", "submit", "my-job", "--key", "demo", "--wait")["job_id"]
    certificate = user.json("key", "show", "demo")["certificate_sha256"]
    for line, whole in {
        "status": "ch-1",
        "job list": job,
        f"job show {job}": job,
        f"job result {job}": "(simulated)",
        "key show demo": certificate,
        "worker list": "gpu-1",
    }.items():
        lines = user.on_terminal(*line.split())
        assert any(whole in row for row in lines), line
        assert [row for row in lines if len(row.rstrip()) > 80 and whole not in row] == [], line
