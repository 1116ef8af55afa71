"""Running the code of an earlier release: its source from git, in the present virtual environment."""

from __future__ import annotations

import io
import os
import re
import subprocess
import tarfile
from pathlib import Path

__all__ = ["FIFTH", "FIRST", "FOURTH", "SECOND", "THIRD", "extract", "python_path", "unpack"]

FIRST = "6fa53a4"
"""The commit of the first release."""
SECOND = "9fa55e6"
"""The commit of release 0.2."""
THIRD = "eb8594e"
"""The commit of release 0.3."""
FOURTH = "c2e0a057"
"""The commit of release 0.4."""
FIFTH = "61fd0ffc"
"""The commit of release 0.5."""
_ROOT = Path(__file__).resolve().parents[2]
_MEMBERS = (
    "core",
    "protos",
    "runtime",
    "custodian",
    "coordinator",
    "client",
    "gpu_worker",
    "deploy/local",
    "deploy/kubernetes",
    "",
)


def unpack(archive: tarfile.TarFile, folder: Path) -> None:
    archive.extractall(folder, filter="data")


def extract(commit: str, folder: Path) -> Path:
    """Put the release's files into ``folder``. Raises :class:`LookupError` where this clone lacks the commit."""
    command = ["git", "archive", commit]
    done = subprocess.run(command, cwd=_ROOT, capture_output=True, check=False)
    if done.returncode:
        raise LookupError(f"{' '.join(command)}: {done.stderr.decode(errors='replace').strip()}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        unpack(archive, folder)
    _isolate_with_own_source(folder)
    return folder


def _isolate_with_own_source(folder: Path) -> None:
    """The worker starts its jail with ``python -I``, which ignores ``PYTHONPATH`` and would find today's source."""
    first = f"import runpy, sys; sys.path[:0] = {python_path(folder).split(os.pathsep)!r}\n"
    for file in (folder / "gpu_worker").rglob("*.py"):
        inline = 'sys.executable, "-I", "-c", '
        text = file.read_text().replace(inline, f"{inline}{first!r} + ")
        for module in re.findall(r'"-I", "-m", "(keyquorum[\w.]+)"', text):
            code = f"{first}runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
            text = text.replace(f'"-m", "{module}"', f'"-c", {code!r}')
        file.write_text(text)


def python_path(folder: Path) -> str:
    """``PYTHONPATH`` for programs of the release in ``folder``: its packages come before the installed ones."""
    return os.pathsep.join(str(folder / member) for member in _MEMBERS)
