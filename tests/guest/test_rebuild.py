"""A second build gives the same bytes, although everything around it differs."""

import os
import shutil
import subprocess
import sys

import pytest

from deploy.guest.build import FILES
from deploy.images.role_files import ROOT

pytestmark = [pytest.mark.release_check, pytest.mark.timeout(3600)]
OTHER_MACHINE = ["unshare", "--map-root-user", "--uts", "sh", "-c", 'hostname other && exec "$@"', "-"]


@pytest.mark.parametrize("variant", ["built", "built_nvidia"], ids=["plain", "nvidia"])
def test_another_machine_builds_the_same_bytes(variant, archive, request, tmp_path):
    """It has another name, path, time zone, locale, umask and number of CPUs, newer files, and no compiled driver."""
    first = request.getfixturevalue(variant)
    clone = tmp_path / "another clone"
    shutil.copytree(
        ROOT, clone, ignore=shutil.ignore_patterns(".git", ".venv", ".*_cache", "build"), copy_function=shutil.copy
    )
    shutil.copytree(archive.cache, clone / "build/guest-cache", ignore=shutil.ignore_patterns("nvidia-*"))
    command = [*OTHER_MACHINE, "taskset", "-c", str(min(os.sched_getaffinity(0))), sys.executable, "-m", "deploy.guest"]
    command += ["build", "--out=second"]
    if variant == "built_nvidia":
        command += ["--nvidia", f"--driver={os.path.abspath(os.environ['NVIDIA_DRIVER'])}"]
        command += [f"--driver-sha256={os.environ.get('NVIDIA_SHA256', '')}"]
    subprocess.run(
        command, cwd=clone, env=os.environ | {"TZ": "Asia/Tokyo", "LC_ALL": "POSIX"}, umask=0o077, check=True
    )
    assert (clone / "second/SHA256SUMS").read_text() == (first / "SHA256SUMS").read_text()
    shutil.rmtree(clone)


def test_the_plain_image_is_under_250_mib(built):
    assert sum(each.stat().st_size for each in map(built.joinpath, FILES)) < 250 << 20
