"""``python scripts/install_locked.py ARGUMENT…`` does what ``pip install --no-deps ARGUMENT…`` does, in less time.

pip installs the locked uv, and uv installs the rest with pip's configuration. If that configuration has a setting that
uv lacks, or if uv fails, pip does the work. This script needs only the standard library and pip.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

LOCK = Path(__file__).resolve().parent.parent / "requirements.lock"
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")

_VARIABLES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "constraint": "UV_CONSTRAINT",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
    "retries": "UV_HTTP_RETRIES",
}
"""pip's settings as variables for uv. A URL can contain a password, so none goes into a command line."""
_WITHOUT_EFFECT = {
    *("break-system-packages", "disable-pip-version-check", "no-color", "no-input", "progress-bar", "quiet"),
    *("require-virtualenv", "root-user-action"),
}


def pip_settings(listing: str) -> dict[str, str]:
    """The settings that ``pip install`` obeys, from the output of ``pip config list``."""
    return {
        name: ast.literal_eval(value)
        for section in ("global", "install", ":env:")  # the last one wins
        for name, value in re.findall(rf"^{section}\.([\w-]+)=(.*)$", listing, re.MULTILINE)
        if value != "''"
    }


def uv_variables(settings: Mapping[str, str]) -> dict[str, str] | None:
    """The variables with which uv obeys these settings of pip, or None if there are none for one of them."""
    variables = {"UV_INDEX_STRATEGY": "unsafe-best-match"}  # as for pip, any index may have the locked file
    for name, value in settings.items():
        if name in _VARIABLES:
            variables[_VARIABLES[name]] = ("," if name == "find-links" else " ").join(value.split())
        elif name == "no-cache-dir":
            variables["UV_NO_CACHE"] = "1"
        elif name not in _WITHOUT_EFFECT:
            return None
    return variables


def install(arguments: Sequence[str], python: str = sys.executable) -> bool:
    """Installs into the environment of ``python``, without bytecode. Returns whether that succeeded."""
    listing = subprocess.check_output([*PIP, "config", "list"], text=True, env={**os.environ, "PIP_QUIET": "0"})
    variables = uv_variables(pip_settings(listing))
    if variables is not None and (find_spec("uv") or _install_uv()):
        uv = [sys.executable, "-m", "uv", "--quiet", "--no-config", "--no-python-downloads", "pip", "install"]
        uv += ["--python", python, "--link-mode", "copy", "--no-sources", "--no-deps"]
        # uv would require hashes of constraints too. Each entry of our locks has hashes, and nothing else is installed.
        hashes = "--verify-hashes" if "UV_CONSTRAINT" in variables else "--require-hashes"
        uv += [hashes if argument == "--require-hashes" else argument for argument in arguments]
        if subprocess.call(uv, env=os.environ | variables) == 0:
            return True
        print("uv failed, so pip installs the packages", file=sys.stderr)
    return _with_pip(arguments, python)


def _with_pip(arguments: Sequence[str], python: str = sys.executable) -> bool:
    target = [] if python == sys.executable else ["--python", python]
    return subprocess.call([*PIP, *target, "install", "--quiet", "--no-compile", "--no-deps", *arguments]) == 0


def _install_uv() -> bool:
    [entry] = re.findall(r"^uv==.*\n(?: .*\n)+", LOCK.read_text(), re.MULTILINE)
    with tempfile.TemporaryDirectory() as folder:
        lock = Path(folder, "uv.lock")
        lock.write_text(entry)
        return _with_pip(["--require-hashes", "--only-binary", "uv", "-r", str(lock)])


if __name__ == "__main__":
    sys.exit(0 if install(sys.argv[1:]) else 1)
