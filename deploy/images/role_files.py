"""Installs a role and its pinned packages into a folder. The files' contents do not depend on the time or the place."""

from __future__ import annotations

import platform
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_NAME_THIS_MACHINE = ("RECORD", "direct_url.json", "uv_cache.json", "uv_build.json")
_LAUNCHER = re.compile(rb"\A#!(/bin/sh\n'''exec'.*\n' '''|.*python.*)\n")  # the first form is for long paths


def install(folder: str, extras: Sequence[str], root: Path, prefix: str, python: str) -> None:
    """Install the role in ``folder`` below ``root``, for a virtual environment at the absolute path ``prefix``.

    ``extras`` are more lock files, such as ``custodian/pkcs11``. ``python`` is a version such as ``3.13``. Nothing is
    compiled to bytecode. Raises :class:`subprocess.CalledProcessError`.
    """
    environment = root / prefix.lstrip("/")
    packages = environment / "lib" / f"python{python}" / "site-packages"
    uv = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps", "--link-mode=copy"]
    uv += [f"--python={sys.executable}", f"--python-version={python}", f"--target={packages}"]
    uv += [f"--python-platform={platform.machine()}-manylinux_2_34"]  # not the glibc of this machine
    locks = [f"--requirement={ROOT / name}.lock" for name in (f"{folder}/requirements", *extras)]
    subprocess.run([*uv, "--require-hashes", *locks], check=True, umask=0o022)

    wheels = environment / "wheels"
    sources = tomllib.loads((ROOT / folder / "pyproject.toml").read_text())["tool"]["uv"]["sources"]
    for member in (".", *(each["path"] for each in sources.values())):
        build = [sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={wheels}"]
        subprocess.run(build, check=True, cwd=ROOT / folder / member, stdout=subprocess.DEVNULL)
    subprocess.run([*uv, "--no-cache", "--no-index", *wheels.iterdir()], check=True, umask=0o022)
    shutil.rmtree(wheels)

    for name in _NAME_THIS_MACHINE:
        for file in packages.glob(f"*.dist-info/{name}"):
            file.unlink()
    (packages / ".lock").unlink(missing_ok=True)
    for script in (packages / "bin").rename(environment / "bin").iterdir():
        script.write_bytes(_LAUNCHER.sub(f"#!{prefix}/bin/python\n".encode(), script.read_bytes()))
    for path in environment.rglob("*"):  # files from uv's cache have the modes of an earlier umask
        path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
