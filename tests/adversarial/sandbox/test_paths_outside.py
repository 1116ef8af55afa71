"""Promise: an owner's paths, links and output neither show nor change files outside the jail."""

import os
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from keyquorum_core.errors import RefusedError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox.runner import run_job
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base, measure
from keyquorum_gpu_worker.sandbox.served_files import stand_ins
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user, specify
from tests.support.jobs.bench import SERVICE, with_namespaces

BASE = choose_base(None)


@pytest.fixture
def own():
    with ScratchFolder(BASE, choose_user(BASE)) as folder:
        yield folder


@pytest.mark.slow
@with_namespaces
@pytest.mark.parametrize("in_path", [False, True])
def test_an_entrypoint_does_not_show_whether_a_file_of_the_worker_exists(own, tmp_path, in_path):
    def answer():
        name = "marker" if in_path else f"{tmp_path}/marker"
        setup = Setup(variables={"PATH": str(tmp_path)})
        with pytest.raises(RefusedError) as caught:
            run_job((name,), own, Resources(), user=choose_user(BASE), cancelled=threading.Event(), setup=setup)
        return str(caught.value)

    before = answer()
    (tmp_path / "marker").touch(0o700)
    assert answer() == before


def test_links_in_packages_do_not_show_whether_a_file_of_the_worker_exists(own, tmp_path):
    programs = tmp_path / "packages/bin"
    programs.mkdir(parents=True)
    for name in ("python", "python3"):
        (programs / name).symlink_to(tmp_path / "marker")
    setup = Setup(python=programs / "python", readable=(programs.parent,))
    before = specify(("sh",), own, Resources(), None, setup)
    (tmp_path / "marker").touch()
    assert specify(("sh",), own, Resources(), None, setup) == before


@pytest.mark.parametrize("after_listings", [1, 2])
def test_a_folder_that_becomes_a_link_is_not_measured(own, tmp_path, monkeypatch, after_listings):
    (own.work / "outer/inner").mkdir(parents=True)
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner/marker").write_bytes(os.urandom(1 << 20))
    scandir, listed = os.scandir, []

    @contextmanager
    def list_and_swap(folder):
        with scandir(folder) as entries:
            yield entries
        listed.append(folder)
        if len(listed) == after_listings:
            (own.work / "outer").rename(own.work / "moved")
            (own.work / "outer").symlink_to(tmp_path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", list_and_swap)
        assert measure(own.work).size < 1 << 20


@pytest.mark.slow
@with_namespaces
def test_a_service_can_only_add_to_the_agents_log_file(tmp_path):
    log = tmp_path / "log"
    log.write_text("earlier\n")
    before = log.stat().st_mode
    script = "chmod 4755 /proc/self/fd/1; perl -e 'truncate STDOUT, 0'; echo one; echo two >&2"
    with log.open("a") as file:
        subprocess.run([sys.executable, "-c", SERVICE, script], stdout=file, stderr=file, check=True, timeout=20)
    assert (log.stat().st_mode, log.read_text()) == (before, "earlier\none\ntwo\n")


def test_a_mount_does_not_show_what_a_closed_folder_contains(own, tmp_path):
    tmp_path.chmod(0o700)
    mounts = [f"{tmp_path}/marker/data"]
    before = stand_ins(str(own.served), {}, mounts, other_user=True)
    (tmp_path / "marker").mkdir()
    assert stand_ins(str(own.served), {}, mounts, other_user=True) == before


def test_a_long_path_hides_no_files_from_the_limits(own):
    code = "import os\nfor _ in range(20): os.mkdir('x' * 255); os.chdir('x' * 255)\nopen('f', 'w').write('x' * 2**21)"
    subprocess.run([sys.executable, "-c", code], cwd=own.work, check=True)
    held = measure(own.work)
    assert held.closed or held.size >= 2**21
