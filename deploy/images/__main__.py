"""Build one OCI image for each role, and print its file, size and digest."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from deploy.images.build import Builder
from deploy.images.role_files import ROOT
from deploy.images.roles import ROLES


def _extras(role: str) -> dict[str, str]:
    """The lock files of the role's extras, by name."""
    folders = [ROLES[role].folder, *([] if role == "admission" else ["runtime"])]
    found = {file.stem: f"{folder}/{file.stem}" for folder in folders for file in (ROOT / folder).glob("*.lock")}
    del found["requirements"]
    return found


def _last(option: str, values: list[object]) -> object:
    if len(values) > 1:
        warning = f"{option} takes one value, but was given {len(values)} times. Only the last counts."
        print(f"warning: {warning}", file=sys.stderr)
    return values[-1]


def _arguments() -> argparse.Namespace:
    extras = sorted({name for role in ROLES for name in _extras(role)})
    parser = argparse.ArgumentParser(prog="python -m deploy.images", description=__doc__)
    parser.add_argument("--role", action="append", choices=list(ROLES), help="default: all")
    parser.add_argument(
        "--base", action="append", help="an image with Python 3.13 or newer, glibc and sh; default: make one"
    )
    parser.add_argument("--suite", action="append", help="the Debian release for the base")
    parser.add_argument("--mirror", action="append", default=[], help="a Debian mirror or snapshot for the base")
    parser.add_argument("--extra", action="append", default=[], choices=extras, help="for the roles that have it")
    parser.add_argument("--out", action="append", type=Path)
    given = parser.parse_args()
    given.base = _last("--base", given.base or [None])
    given.suite = _last("--suite", given.suite or ["trixie"])
    given.out = _last("--out", given.out or [Path("dist/images")])
    missing = [name for name in ("buildah", *([] if given.base else ["mmdebstrap"])) if not shutil.which(name)]
    if missing:
        parser.error(f"programs are missing. Install them: apt-get install {' '.join(missing)}")
    return given


def main() -> None:
    given = _arguments()
    os.umask(0o022)
    try:
        given.out.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="keyquorum-") as work, closing(Builder(Path(work))) as builder:
            base = given.base or builder.debian(given.suite, given.mirror)
            for role in dict.fromkeys(given.role or ROLES):
                out = given.out / f"keyquorum-{role}.tar"
                extras = [lock for name, lock in _extras(role).items() if name in given.extra]
                digest = builder.image(role, base, extras, out)
                print(f"{out}  {out.stat().st_size >> 20} MiB  {digest}", flush=True)
    except subprocess.CalledProcessError as error:
        sys.exit(
            f"{Path(error.cmd[0]).name} failed. Its message is above;"
            " docs/guides/setup/deployment.md says what a build needs."
        )
    except OSError as error:
        sys.exit(
            f"The images cannot be written: {error}. Check the free space and the permissions of --out and TMPDIR."
        )


if __name__ == "__main__":
    main()
