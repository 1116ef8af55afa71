"""``job try`` and ``service try``: the real jail without a cluster, also for the folder of another party."""

import hashlib
import json
import socket
from contextlib import nullcontext

import pytest

from keyquorum_core.errors import MalformedError
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.cluster import program
from keyquorum_local.trial import job_trial
from tests.support import forked
from tests.support.software import wheel, write

pytestmark = pytest.mark.slow

with_namespaces = pytest.mark.skipif(not namespaces.allowed(), reason="this machine allows no namespaces")
JOB = 'entrypoint = "sh run.sh"\n'
SERVICE = JOB + 'name = "s"\nclassification = "research"\nregions = ["eu"]\nmachines = [{sev-snp.image = "any"}]\n'


def keyquorum(*arguments):
    done = forked.run([*program("keyquorum"), *map(str, arguments)], capture_output=True, text=True)
    return done.returncode, done.stdout, done.stderr


def test_a_job_gets_its_samples_packages_and_limits(tmp_path):
    write(tmp_path, {"sample.csv": "1,2\n", "tables/a.csv": "3,4\n"})
    script = (
        r"cat /data/cohort /t/a.csv; python -m solver > $KEYQUORUM_OUTPUT/r; printf '\033[2J'; cat $0/x /data/cohort/c"
    )
    settings = JOB + '[data]\n"hospital/cohort" = "/data/cohort"\ntables = "/t"'
    job = write(tmp_path / "job", {"job.toml": settings, "run.sh": script})
    wheel(job / "wheels", "solver", {"solver.py": "print('solved')"})
    data = ["--data", f"cohort={tmp_path}/sample.csv", "--data", f"tables={tmp_path}/tables"]
    status, log, notes = keyquorum("job", "try", job, *data, "--out", tmp_path / "out")
    assert (status, log[:8]) == (1, "1,2\n3,4\n"), notes
    assert "/data/cohort/c: Not a directory" in log
    assert "\033" not in log
    assert (tmp_path / "out/r").read_text() == "solved\n"
    assert "--data tables=PATH" in keyquorum("job", "try", job, *data[:2])[2]

    slow = write(tmp_path / "slow", {"job.toml": JOB + "resources.wall_seconds = 1", "run.sh": "sleep 600"})
    assert json.loads(keyquorum("job", "try", slow, "--json")[1])["outcome"] == "timeout"


def test_a_step_of_a_pipeline_gets_its_command_and_samples(tmp_path):
    write(tmp_path, {"sample": "1,2\n", "job/job.toml": 'outputs.copy = "copy"', "job/README": ""})
    step = "job", "try", tmp_path / "job", f"--data=table={tmp_path}/sample", "--"
    assert keyquorum(*step, "cp", "/data/table", "copy")[0] == 0
    status, log, notes = keyquorum(*step, "cat", "/data/table")
    assert (status, log) == (1, "1,2\n"), notes
    assert "wrote nothing to copy" in notes


def test_another_partys_job_writes_no_file_next_to_the_users(tmp_path):
    job = write(tmp_path / "job", {"job.toml": JOB, "run.sh": "echo theirs > $KEYQUORUM_OUTPUT/.profile"})
    home = write(tmp_path / "home", {".profile": "mine"})
    status, _, notes = keyquorum("job", "try", job, "--out", home)
    assert (status, (home / ".profile").read_text(), "is not empty" in " ".join(notes.split())) == (1, "mine", True)
    assert keyquorum("job", "try", job, "--out", home, "--trust")[0] == 0
    assert (home / ".profile").read_text() == "theirs\n"


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("noun", "base"), [("job", JOB), pytest.param("service", SERVICE, marks=with_namespaces)], ids=["job", "service"]
)
def test_a_folder_gets_nothing_of_the_users_without_consent(tmp_path, monkeypatch, noun, base):
    monkeypatch.setenv("MINE", "token-4711")
    write(tmp_path, {"private": "mine\n"})
    wheel(tmp_path / "elsewhere", "solver", {"solver.py": ""})
    build = {"p/setup.py": f"open('{tmp_path}/ran', 'w')", "requirements.txt": "./p"}
    for number, (settings, files) in enumerate(
        [
            ('secrets.A.env = "MINE"', {}),
            (f'secrets.A.file = "{tmp_path}/private"', {}),
            ('packages = "../elsewhere"', {}),
            ("", build),
        ]
    ):
        folder = write(tmp_path / str(number), {f"{noun}.toml": base + settings, "run.sh": "echo got $A", **files})
        status, log, notes = keyquorum(noun, "try", folder)
        assert (status, log, "add --trust" in " ".join(notes.split())) == (1, "", True)
    assert not (tmp_path / "ran").exists()
    assert keyquorum(noun, "try", tmp_path / "0", "--trust")[:2] == (0, "got token-4711\n")

    with socket.create_server(("127.0.0.1", 0)) as own:
        connect = f"import socket; print(bool(socket.socket().connect_ex({own.getsockname()})))"
        script = f'echo "$MINE."; cat {tmp_path}/private 2>/dev/null; python -c "{connect}"'
        folder = write(tmp_path / "curious", {f"{noun}.toml": base, "run.sh": script})
        assert keyquorum(noun, "try", folder)[:2] == (0, ".\nTrue\n")


def test_pinned_wheels_are_downloaded_without_following_their_dependencies(tmp_path, monkeypatch):
    write(tmp_path, {"p/setup.py": f"open('{tmp_path}/ran', 'w')"})
    made = wheel(tmp_path / "index", "solver", {"solver.py": "print('solved')"}, requires=[f"p @ file://{tmp_path}/p"])
    for name, value in {"PIP_NO_INDEX": 1, "PIP_FIND_LINKS": made.parent, "XDG_CACHE_HOME": tmp_path}.items():
        monkeypatch.setenv(name, str(value))
    pin = f"solver==1.0 \\\n    --hash=sha256:{hashlib.sha256(made.read_bytes()).hexdigest()}  # a comment"
    job = write(tmp_path / "job", {"job.toml": JOB, "run.sh": "python -m solver", "requirements.txt": pin})
    status, log, notes = keyquorum("job", "try", job)
    assert (status, log, (tmp_path / "ran").exists()) == (0, "solved\n", False), notes
    assert notes.endswith("installing 1 package\ncompleted\n")


@pytest.mark.parametrize("trust", [False, True])
def test_a_trial_reports_each_package_that_it_downloads(tmp_path, monkeypatch, trust):
    made = wheel(tmp_path / "index", "solver", {"solver.py": ""})
    for name, value in {"PIP_NO_INDEX": 1, "PIP_FIND_LINKS": made.parent, "XDG_CACHE_HOME": tmp_path}.items():
        monkeypatch.setenv(name, str(value))
    pin = f"solver==1.0 --hash=sha256:{hashlib.sha256(made.read_bytes()).hexdigest()}"
    job, reports = write(tmp_path / "job", {"job.toml": "", "run.sh": "", "requirements.txt": pin}), []
    with pytest.raises(MalformedError, match="no entrypoint"):
        job_trial(job, (), None, None, trust=trust, show=print, note=print, bars=lambda: nullcontext(reports.append))
    assert [(each.part, each.detail) for each in reports] == [
        ("resolving", "requirements.txt"),
        ("downloading", made.name),
    ]


@with_namespaces
def test_a_service_gets_its_sample_and_packages_and_is_stopped(tmp_path):
    write(tmp_path, {"sample.csv": "1,2\n"})
    files = {
        "service.toml": SERVICE + 'data = ["bob/cohort"]',
        "run.sh": "cat $KEYQUORUM_DATA/cohort; python -m solver",
    }
    service = write(tmp_path / "service", files)
    wheel(service / "wheels", "solver", {"solver.py": "print('solved'); raise SystemExit(3)"})
    status, log, notes = keyquorum("service", "try", service, "--data", f"cohort={tmp_path}/sample.csv")
    assert (status, log) == (1, "1,2\nsolved\n")
    assert notes.splitlines()[-2:] == ["installing 1 package", "the command ended with status 3"]

    endless = write(tmp_path / "endless", {"service.toml": SERVICE, "run.sh": "sleep 600"})
    assert keyquorum("service", "try", endless, "--timeout", 1, "--json")[:2] == (0, '{"exit_code": null}\n')
