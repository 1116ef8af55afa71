"""The data's owner inspects a folder that the grantee prepared to attack it. Only bytes are read."""

import ast
import asyncio
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from keyquorum.cluster.session import Session
from keyquorum.jobs.folders.attachments import installers
from keyquorum.jobs.folders.foreign import require_files
from keyquorum.sharing.grants.methods import GrantMethods
from keyquorum_core.errors import KeyquorumError
from keyquorum_gpu_worker.evidence import external

ROOT = Path(__file__).parents[3]
JOB = 'entrypoint = ["python", "main.py"]\n{}\n[data]\n"hospital/cohort" = "/data/cohort"\n'
HASH = f"--hash=sha256:{'ab' * 32}"
BACKEND = {
    ".vendor/statistics/pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "b"\nbackend-path = ["."]\n',
    ".vendor/statistics/b.py": "raise SystemExit('this ran')\n",
}
FIFO = object()


def digest_of(folder):
    """``grant_digest`` of a client without keys or a connection."""
    roster = SimpleNamespace(oldest_release="0.3")
    profile = SimpleNamespace(owner=SimpleNamespace(name="hospital"), roster=roster, follow_file=lambda: None)
    client = GrantMethods(Session(profile))
    return asyncio.run(client.grant_digest(folder, data="hospital/cohort"))


def write(folder, files):
    for name, content in {"main.py": "print(1)\n", "job.toml": JOB.format(""), **files}.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if content is FIFO:
            os.mkfifo(path)
        elif isinstance(content, Path):
            path.symlink_to(folder.parent / content)
        else:
            path.write_text(content)
    return folder


def setting(line):
    return {"job.toml": JOB.format(line)}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Next to it are the owner's own files. Starting a process fails the test."""
    (tmp_path / "own").mkdir()
    for name in ("passphrase", "a-1-py3-none-any.whl"):
        (tmp_path / "own" / name).write_text("the-owners-secret")
    monkeypatch.setenv("KEYQUORUM_PASSPHRASE", "the-owners-secret")
    monkeypatch.setenv("HOME", str(tmp_path / "own"))
    monkeypatch.setattr(subprocess, "Popen", lambda *args, **_: pytest.fail(f"a process was started: {args}"))
    return tmp_path / "analysis"


HOSTILE = {
    "a build backend": ({"requirements.txt": "--no-index\n./.vendor/statistics\n", **BACKEND}, "paths, URLs"),
    "an editable project": ({"requirements.txt": "-e .vendor/statistics\n", **BACKEND}, "paths, URLs"),
    "a hashed URL": ({"requirements.txt": f"a @ file:///a.tar.gz {HASH}\n"}, "paths, URLs"),
    "an included file": ({"requirements.txt": "-r ../own/passphrase\n"}, "paths, URLs"),
    "a variable": ({"requirements.txt": "a==${KEYQUORUM_PASSPHRASE}\n"}, "paths, URLs"),
    "a project for uv": ({"uv.lock": "", "pyproject.toml": "", **BACKEND}, "uv export"),
    "a project without a lock": ({"pyproject.toml": "[project]\n[build-system]\n", **BACKEND}, "uv export"),
    "terminal escapes in a requirement": ({"requirements.txt": "\x1b]52;c;eA==\x07\n"}, "paths, URLs"),
    "terminal escapes in a name": ({"\x1b[2Ja.py": ""}, "name"),
    "terminal escapes in a setting": (setting('"\\u001b[2J" = 1'), "job.toml"),
    "a secret from a variable": (setting('secrets.A = { env = "KEYQUORUM_PASSPHRASE" }'), "[secrets]"),
    "a secret from a file": (setting('secrets.A = { file = "~/passphrase" }'), "[secrets]"),
    "packages above the folder": (setting('packages = "../own/passphrase"'), "outside"),
    "packages at home": (setting('packages = "~"'), "outside"),
    "an image elsewhere": (setting('image = "/"'), "outside"),
    "a linked file": ({"a.py": Path("own/passphrase")}, "symbolic link"),
    "a linked job.toml": ({"job.toml": Path("own/passphrase")}, "link"),
    "linked requirements": ({"requirements.txt": Path("own/passphrase")}, "link"),
    "a linked folder of wheels": ({"wheels": Path("own")}, "link"),
    "a linked hidden wheel": (
        {**setting('packages = ".w"'), ".w/a-1-py3-none-any.whl": Path("own/passphrase")},
        "link",
    ),
    "a link on the way": ({**setting('packages = ".w/passphrase"'), ".w": Path("own")}, "link"),
    "a link in an image": ({**setting('image = "i"'), "i/index.json": Path("own/passphrase")}, "link"),
    "a linked .gitignore": ({".gitignore": Path("own/passphrase")}, "link"),
    "a repository elsewhere": ({".git": "gitdir: ../own"}, "lead out"),
    "a linked list of excludes": ({".git/HEAD": "", ".git/info/exclude": Path("own/passphrase")}, "lead out"),
    "excludes elsewhere": ({".git/HEAD": "", ".git/config": "[core]\nexcludesFile = ~/passphrase"}, "excludesFile"),
    "a FIFO as .gitignore": ({".gitignore": FIFO}, "regular file"),
    "a FIFO": ({"a.py": FIFO}, "special file"),
    "a FIFO as job.toml": ({"job.toml": FIFO}, "special file"),
    "a FIFO as image": ({**setting('image = "i.tar"'), "i.tar": FIFO}, "special file"),
}


@pytest.mark.parametrize("inspect", [digest_of, lambda path: require_files(path, None)], ids=["digest", "verify"])
@pytest.mark.parametrize("case", HOSTILE)
def test_a_hostile_folder_is_refused_and_nothing_of_the_owner_is_shown(folder, case, inspect):
    files, says = HOSTILE[case]
    with pytest.raises(KeyquorumError) as caught:
        inspect(write(folder, files))
    shown = caught.value.for_people()
    assert says in shown
    assert "the-owners-secret" not in shown
    assert "\x1b" not in shown


def test_hooks_and_configuration_files_are_only_bytes(folder):
    plain = digest_of(write(folder, {"requirements.txt": f"a==1 {HASH}\n", "setup.py": "raise SystemExit"}))
    for name in (".git/hooks/post-checkout", ".git/config", ".envrc", ".pip/pip.conf"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        os.mkfifo(folder / name)  # opening one would block
    assert digest_of(folder) == plain


def test_a_name_of_the_grantees_data_is_not_looked_up_among_the_owners(folder):
    with pytest.raises(KeyquorumError, match="digest of the grantee's own"):
        digest_of(write(folder, {"job.toml": JOB.format("") + 'weights = "/data/weights"\n'}))


@pytest.mark.parametrize("name", ["KEYQUORUM_PASSPHRASE", "KEYQUORUM_RECIPIENT_PASSPHRASE", "TOKEN_PIN"])
def test_programs_that_are_started_get_no_passphrase(tmp_path, monkeypatch, name):
    monkeypatch.setenv(name, "the-owners-secret")
    monkeypatch.setenv("PIP_NO_INPUT", "1")
    command = sys.executable, "-I", "-S", "-c", "import os; print(dict(os.environ))"
    for seen in (installers.run_installer(tmp_path / "requirements.txt", *command), external.run(command, "").decode()):
        assert "PIP_NO_INPUT" in seen
        assert "the-owners-secret" not in seen


@pytest.mark.slow
def test_no_part_that_holds_a_passphrase_starts_a_process_with_its_own_environment():
    starts = {f"subprocess.{each}" for each in ("run", "Popen", "call", "check_call", "check_output")}
    starts |= {"os.system", "os.popen", "asyncio.create_subprocess_exec", "asyncio.create_subprocess_shell"}
    calls = [
        (path, node)
        for role in ("client", "coordinator", "custodian", "runtime")
        for path in ROOT.glob(f"{role}/keyquorum*/**/*.py")
        if any(each in path.read_text() for each in starts)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in starts
    ]
    assert calls
    for path, call in calls:
        given = [ast.unparse(each.value) for each in call.keywords if each.arg == "env"]
        assert given, f"{path}:{call.lineno}"
        assert "os.environ" not in given[0], f"{path}:{call.lineno}"
