"""Ordinary scripts print the same with an executor as with a forked ``ProcessPoolExecutor``."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from keyquorum_local.cluster import Cluster
from tests.support import comparison, forked
from tests.support.cluster import Running, lay_out

SCRIPTS = Path(comparison.__file__).parent
LIBRARIES = {
    "torch_training": ["torch==2.16.0"],
    "data_frames": ["pandas"],
    "circuits": ["pennylane"],
    "notebook": [],
    "frameworks": ["dask"],
}
"""The packages of each script's jobs."""
AT_HOME = {"notebook": ["ipykernel"], "frameworks": ["joblib", "optuna"]}


def output_of(script, folder, environment):
    folder.mkdir()
    command = [sys.executable, "-B", SCRIPTS / f"{script}.py"]
    done = subprocess.run(command, cwd=folder, env=os.environ | environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def compare(script, running, folder, environment, **options):
    options |= {"key": running.key, "classification": "research", "regions": "eu"}
    remote = {
        "KEYQUORUM_PROFILE": str(running.layout.profile),
        "KEYQUORUM_PASSPHRASE": running.layout.owner_passphrase.read_text(),
        "EXECUTOR_OPTIONS": json.dumps(options),
    }
    expected = output_of(script, folder / "forked", environment)
    assert output_of(script, folder / "remote", environment | remote) == expected != ""


@pytest.mark.slow
@pytest.mark.parametrize("script", ["shared_objects", "own_processes", "edited_module", "settings"])
def test_a_script_prints_the_same(running, tmp_path, script):
    compare(script, running, tmp_path, {})


@pytest.fixture(scope="module")
def two_workers(tmp_path_factory):
    layout = lay_out(tmp_path_factory.mktemp("cluster") / "local", workers=2)
    with Cluster(layout, spawn=forked.Popen) as cluster:
        running = Running(layout, cluster)
        with running.connect() as client:
            client.key_create(running.key)
        yield running


@pytest.mark.release_check
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("script", LIBRARIES)
def test_a_script_with_real_libraries_prints_the_same(two_workers, tmp_path, script):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", tmp_path / "packages"]
    subprocess.run([*install, *LIBRARIES[script], *AT_HOME.get(script, ())], check=True)
    environment = {"PYTHONPATH": str(tmp_path / "packages")}
    compare(script, two_workers, tmp_path, environment, packages=LIBRARIES[script], memory_mib=2048)
