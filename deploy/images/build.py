"""Makes the base and the roles' images. It needs no daemon and no registry, and keeps its own storage."""

from __future__ import annotations

import os
import shutil
import subprocess
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from deploy.images.archive import write_archive
from deploy.images.role_files import ROOT, install
from deploy.images.roles import PREFIX, ROLES, STATE, USER

_EPOCH = "1000000000"  # the time of every file; with it set, Python validates bytecode by hash
_PACKAGES = "python3,ca-certificates,libstdc++6,netbase,tzdata,wireguard-go"
_DEBIAN = "http://deb.debian.org/debian"
_LEFT_OUT = ("doc", "info", "locale", "man")
_CLEAN_BASE = (
    'rm -f "$1/etc/hostname" "$1/etc/resolv.conf" "$1/etc/apt/sources.list" && '
    'find "$1" -xdev -type f -perm /6000 -exec chmod ug-s {} +'
)
# Their owner depends on whether apt's user may enter TMPDIR. apt makes them again when it needs them.
_APT_FOLDERS = ("/var/cache/apt/archives/partial", "/var/lib/apt/lists/partial")
_VERSION = """
import sys
if sys.version_info < (3, 13):
    sys.exit("The base image must have Python 3.13 or newer.")
print(*sys.version_info[:2], sep=".")
"""
# A read-only container cannot store bytecode, and would compile every module at each start.
_FINISH = f"""
export PYTHONDONTWRITEBYTECODE=1 PYTHONHASHSEED=0
python3 -m venv --without-pip {PREFIX}
python3 -m compileall -q --invalidation-mode unchecked-hash -x /tests/ {PREFIX}/lib
echo keyquorum:x:{USER}:{USER}::{STATE}:/usr/sbin/nologin >> /etc/passwd
echo keyquorum:x:{USER}: >> /etc/group
install -d -m 700 -o {USER} -g {USER} {STATE}
"""


class Builder:
    """Builds in the empty folder ``work``. Methods raise :class:`subprocess.CalledProcessError`."""

    def __init__(self, work: Path) -> None:
        self._work = work

    def debian(self, suite: str, mirrors: Sequence[str]) -> str:
        """Make a base with Python, a shell and no setuid program. Returns its id."""
        files = self._work / "base.tar"
        mirrors = mirrors or (_DEBIAN, f"deb {_DEBIAN}-security {suite}-security main")
        command = ["mmdebstrap", "--quiet", "--variant=essential", f"--include={_PACKAGES}"]
        command += ["--dpkgopt=force-unsafe-io"]
        command += [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in _LEFT_OUT]
        command += ["--dpkgopt=path-include=/usr/share/doc/*/copyright", f"--customize-hook={_CLEAN_BASE}"]
        environment = os.environ | {"SOURCE_DATE_EPOCH": _EPOCH, "PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "1"}
        subprocess.run([*command, suite, files, *mirrors], check=True, env=environment, stdin=subprocess.DEVNULL)
        with self._container("scratch") as container:
            self._buildah("add", "--quiet", container, str(files), "/")
            self._run(container, "rmdir", *_APT_FOLDERS)
            # The base stays in the storage. For a base in a folder, buildah refuses a path that is no valid image name.
            return self._commit(container)

    def image(self, name: str, base: str, extras: Sequence[str], out: Path) -> str:
        """Write the image of the role ``name`` to ``out``. Returns its digest. ``extras`` are more lock files."""
        role, files, layout = ROLES[name], self._work / "files", self._work / name
        with self._container(base) as container:
            python = self._run(container, "python3", "-B", "-c", _VERSION)
            install(role.folder, sorted({*role.extras, *extras}), files, PREFIX, python)
            self._buildah("copy", "--quiet", container, f"{files}{PREFIX}", PREFIX)
            shutil.rmtree(files)
            self._run(container, "sh", "-ec", _FINISH)
            self._commit(container, f"oci:{layout}:localhost/{name}")
        version = tomllib.loads((ROOT / role.folder / "pyproject.toml").read_text())["project"]["version"]
        return write_archive(layout, role, f"keyquorum-{name}", version, out)

    def close(self) -> None:
        """Empty the storage. Without root, only buildah may delete its files."""
        self._buildah("rmi", "--all", "--force")

    @contextmanager
    def _container(self, base: str) -> Iterator[str]:
        name = self._buildah("from", "--quiet", base)
        try:
            yield name
        finally:
            self._buildah("rm", name)

    def _run(self, container: str, *command: str) -> str:
        return self._buildah("run", "--isolation=chroot", "--user=0:0", container, "--", *command)

    def _commit(self, container: str, *target: str) -> str:
        options = "--quiet", "--format=oci", "--disable-compression=false", "--omit-history", f"--timestamp={_EPOCH}"
        return self._buildah("commit", *options, container, *target)

    def _buildah(self, *arguments: str) -> str:
        storage = f"--root={self._work / 'storage'}", f"--runroot={self._work / 'run'}", "--storage-driver=vfs"
        command = ["buildah", *storage, *arguments]
        return subprocess.check_output(command, text=True, stdin=subprocess.DEVNULL).strip()
