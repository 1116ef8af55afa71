"""Makes a virtual environment with a job's wheels in the working directory. Argument: the folder with the wheels.

This program runs in the sandbox and imports only the standard library. The worker's own packages stay visible behind
the job's, so that a job need not bring large libraries that the worker has.
"""

from __future__ import annotations

import os
import site
import subprocess
import sys
import venv
from pathlib import Path


def main(source: Path) -> int:
    root = Path.cwd()
    venv.create(root, symlinks=True)
    (packages,) = root.glob("lib/*/site-packages")
    wheels = []
    for wheel in source.glob("*/*.whl"):
        wheels.append(Path(os.environ["TMPDIR"], f"{wheel.parent.name}-{wheel.name}"))
        wheels[-1].symlink_to(wheel)
    pip = [sys.executable, "-I", "-m", "pip", "--isolated", f"--python={root}/bin/python", "--quiet"]
    options = ["--no-index", "--no-deps", "--no-cache-dir", "--disable-pip-version-check", "--no-warn-script-location"]
    status = subprocess.call([*pip, "install", *options, *wheels])
    (packages / "~worker.pth").write_text("\n".join(site.getsitepackages()))
    return status


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
