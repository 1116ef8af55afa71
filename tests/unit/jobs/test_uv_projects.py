"""A job gets what ``uv run`` installs. These tests run the real uv and pip, without a network."""

import base64
import os
import subprocess
import sys
import threading
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.folders.python_packages import require_known_to
from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements, WorkerMachine, why_not
from keyquorum_core.errors import RefusedError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.private import split_private
from keyquorum_gpu_worker.jobs.environment.project import project_variables
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS
from tests.support.scenes.gate import gates
from tests.support.software import pyproject, wheel, write

pytestmark = pytest.mark.slow

WORKSPACE = '[tool.uv.workspace]\nmembers = ["libs/*"]\n[tool.uv.sources]\ncurves = { workspace = true }\n'
MAIN = "import curves\ndef main():\n    print(curves.RATE)\n"


@pytest.fixture(autouse=True)
def index(tmp_path, monkeypatch):
    place = tmp_path / "index"
    for name in ("grid", "plots", "linter", "tuner"):
        wheel(place, name, {})
    variables = {"XDG_CACHE_HOME": tmp_path / "cache", "UV_OFFLINE": 1, "UV_PYTHON": sys.executable}
    for name, value in {**variables, "PIP_NO_INDEX": 1, "PIP_FIND_LINKS": place}.items():
        monkeypatch.setenv(name, str(value))
    write(tmp_path, {"uv.toml": f'no-index = true\nfind-links = ["{place}"]'})
    return place


@pytest.fixture
def workspace(tmp_path):
    files = {
        "pyproject.toml": pyproject("desk", 'dependencies = ["curves"]\nscripts.desk = "desk:main"\n' + WORKSPACE),
        "src/desk/__init__.py": MAIN,
        "libs/curves/pyproject.toml": pyproject("curves"),
        "libs/curves/src/curves/__init__.py": "RATE = 5\n",
        "libs/app/pyproject.toml": pyproject("app", 'dependencies = ["curves"]\nscripts.app = "app:main"\n'),
        "libs/app/src/app/__init__.py": MAIN,
    }
    return write(tmp_path / "repository", files)


def lock(folder):
    subprocess.run([sys.executable, "-m", "uv", "lock", "-q"], cwd=folder, check=True)
    return folder


def wheels(folder, **given):
    files = read_folder(folder, contents=given).files
    return [file.name.split("/")[2] for file in files if file.name.startswith(SOFTWARE)]


def contents(job):
    found = {}
    for file in job.files:
        with file.open() as opened:
            found[file.name] = opened.read()
    return found


def output_of(job, work, *command):
    """Runs the command among the job's files with a worker's variables, in another folder."""
    write(work, contents(job))
    for file in job.files:
        (work / file.name).chmod(0o700 if file.executable else 0o600)
    variables = project_variables(str(work), {"PATH": os.path.dirname(sys.executable)})
    return subprocess.run(command, env=variables, cwd="/", check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.mark.parametrize("is_locked", [True, False])
@pytest.mark.parametrize(("place", "command"), [(".", "desk"), ("libs/app", "app")])
def test_a_command_runs_with_its_workspace(workspace, tmp_path, is_locked, place, command):
    job = read_folder((lock(workspace) if is_locked else workspace) / place)
    assert output_of(job, tmp_path / "work", command) == "5\n"
    assert (workspace / "uv.lock").exists() == is_locked


def test_the_code_finds_its_repository_and_its_version(workspace, tmp_path):
    job = read_folder(workspace, contents={"packages": workspace / "pyproject.toml"})
    code = "import desk, importlib.metadata as m; print(desk.__file__, m.version('desk'))"
    assert output_of(job, tmp_path / "work", "python", "-c", code) == f"{tmp_path}/work/src/desk/__init__.py 1\n"


def test_own_code_is_private_repeatable_and_without_the_files_that_stay_at_home(workspace, tmp_path, monkeypatch):
    kept = {f"libs/{name}/src/{name}/{file}": "hunter2" for name in ("app", "curves") for file in (".env", "a.csv")}
    write(workspace, {**kept, "libs/app/job.toml": 'exclude = ["*.csv"]'})
    job = read_folder(lock(workspace) / "libs/app")
    assert b"RATE = 5\n" in contents(job).values()
    assert not [name for name, data in contents(job).items() if b"hunter2" in data or b"a.csv" in data]
    public, _, _ = split_private(("app",), job.subjects(), job.settings.options, "", frozenset())
    assert [subject.name for subject in public] == [".keyquorum-manifest"]
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "another cache"))
    before, moved = job.subjects(), workspace.rename(tmp_path / "another place")
    assert read_folder(moved / "libs/app").subjects() == before
    write(moved, {"libs/curves/src/curves/__init__.py": "RATE = 6\n"})
    assert output_of(read_folder(moved / "libs/app"), tmp_path / "work", "app") == "6\n"


@pytest.mark.parametrize("is_locked", [True, False])
def test_extras_and_groups_are_chosen_and_versions_stay(tmp_path, index, is_locked):
    more = (
        """dependencies = ["grid", "tuner; sys_platform == 'win32'"]\noptional-dependencies.plot = ["plots"]\n"""
        '[dependency-groups]\ndev = ["linter"]\ntune = ["tuner"]\n'
    )
    folder = write(tmp_path / "job", {"pyproject.toml": f'[project]\nname = "job"\nversion = "1"\n{more}'})
    assert wheels(lock(folder) if is_locked else folder) == ["grid-1.0", "linter-1.0"]
    assert wheels(folder, extras="plot", groups="tune", default_groups=False) == ["grid-1.0", "plots-1.0", "tuner-1.0"]
    wheel(index, "grid", {}, version="2.0")
    assert wheels(folder) == ["grid-1.0", "linter-1.0"]


def test_a_stale_lock_and_another_python_are_refused(workspace):
    with pytest.raises(RefusedError, match=r"(?s)does not run on Python 3\.9.*Set `python`"):
        read_folder(lock(workspace), contents={"python": "3.9"})
    write(workspace, {"libs/curves/pyproject.toml": pyproject("curves", 'dependencies = ["grid"]\n')})
    with pytest.raises(RefusedError, match=r"(?s)uv\.lock does not match.*Run `uv lock`"):
        read_folder(workspace)


def test_a_package_without_a_wheel_is_named_and_the_advice_works(tmp_path, index):
    wheel(index, "fast", {}).rename(index / "fast-1.0-cp314-cp314-win_amd64.whl")
    folder = write(tmp_path / "job", {"pyproject.toml": '[project]\nname="job"\nversion="1"\ndependencies=["fast"]'})
    with pytest.raises(RefusedError, match=r"(?s)fast has no wheel for Python.*pip wheel --no-deps -w vendor fast"):
        read_folder(folder)
    with pytest.raises(RefusedError, match=r"(?s)fast has no wheel for Python.*-w vendor fast==1\.0"):
        read_folder(lock(folder))
    built = wheel(folder / "vendor", "fast", {})
    subprocess.run([sys.executable, "-m", "uv", "add", "-q", "--no-sync", built], cwd=folder, check=True)
    assert wheels(folder) == ["fast-1.0"]


def test_a_file_that_the_build_generates_appears_next_to_the_sources(tmp_path):
    backend = """import shutil
def build_wheel(out, *_, **__):
    return shutil.copy("desk-1.0-py3-none-any.whl", out).rpartition("/")[2]
"""
    system = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    source = {"desk/__init__.py": "from desk.made import RATE\n"}
    folder = write(tmp_path / "job", {**source, "backend.py": backend})
    write(folder, {"pyproject.toml": f'{system}[project]\nname = "desk"\nversion = "1.0"'})
    wheel(folder, "desk", {**source, "desk/made.py": "RATE = 7"})
    assert output_of(read_folder(folder), tmp_path / "work", "python", "-c", "import desk; print(desk.RATE)") == "7\n"
    assert (tmp_path / "work/desk/made.py").exists()


def test_the_settings_of_tools_are_no_project(tmp_path):
    folder = write(tmp_path / "job", {"pyproject.toml": "[tool.ruff]\nline-length = 99\n"})
    assert [file.name for file in read_folder(folder, is_foreign=True).files] == ["pyproject.toml"]


def test_a_named_index_gets_the_login_that_uv_has(tmp_path, monkeypatch):
    wheel(tmp_path / "private/in-house", "in_house", {})

    class Index(SimpleHTTPRequestHandler):
        def send_head(self):
            if self.headers["Authorization"] == "Basic " + base64.b64encode(b"alice:se/cret").decode():
                return super().send_head()
            return self.send_error(401)

    (tmp_path / "uv.toml").unlink()
    monkeypatch.delenv("UV_OFFLINE")
    monkeypatch.delenv("PIP_NO_INDEX")
    monkeypatch.setenv("UV_INDEX_OUR_OWN_USERNAME", "alice")
    monkeypatch.setenv("UV_INDEX_OUR_OWN_PASSWORD", "se/cret")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Index, directory=tmp_path / "private")) as server:
        threading.Thread(target=server.serve_forever).start()
        named = f'[[tool.uv.index]]\nname = "our-own"\nurl = "http://127.0.0.1:{server.server_port}/"\ndefault = true'
        project = f'[project]\nname = "job"\nversion = "1"\ndependencies = ["in-house"]\n{named}'
        try:
            assert wheels(lock(write(tmp_path / "job", {"pyproject.toml": project}))) == ["in_house-1.0"]
        finally:
            server.shutdown()


@pytest.mark.parametrize("own_packages", [True, False])
def test_a_worker_of_release_5_gets_no_job_with_own_packages(workspace, own_packages):
    options = read_folder(workspace, contents={"own_packages": own_packages}).settings.options
    needs = JobRequirements(0, 1, 1, frozenset(), (), options.needs, frozenset())
    assert why_not(needs, WorkerMachine(features=ALWAYS)) is None
    assert bool(why_not(needs, WorkerMachine(features=ALWAYS - {"project"}))) == own_packages


def test_own_packages_are_refused_at_home_while_nodes_of_release_5_may_run(workspace, tmp_path):
    with gates(tmp_path) as (committee, _):
        roster = replace(committee.roster, oldest_release="0.4")
    require_known_to(roster, read_folder(workspace, contents={"own_packages": False}).settings)
    with pytest.raises(RefusedError, match="own_packages = false"):
        require_known_to(roster, read_folder(workspace).settings)
