"""Notes on which hosts pip has found each wheel, so that no other host learns the name of a private one."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

PYPI: Final = "pypi.org"
_NOTE: Final = "hosts.txt"
_FOUND: Final = re.compile(r"Found link \S*/([^/\s]+\.whl)\S* \(from (\S+)\)")


def host_of(url: str) -> str:
    """The host and the port, without a login."""
    host = urlsplit(url).netloc.rpartition("@")[2].lower()
    return PYPI if host == "files.pythonhosted.org" else host


def log_option() -> str:
    """Makes pip print its log, which alone names the indexes. No file gets it, because a link can contain a token."""
    is_free = os.path.exists("/dev/stdout") and not os.environ.get("PIP_LOG")
    return "--log=/dev/stdout" if is_free else "-vv"  # the second is much slower


def note_hosts(wheels: Path, report: str) -> None:
    """``report`` is the output of ``pip download`` with :func:`log_option`."""
    saved = set(os.listdir(wheels))
    found = {(unquote(name), host_of(page)) for name, page in _FOUND.findall(report) if unquote(name) in saved}
    with (wheels / _NOTE).open("a", encoding="utf-8") as note:
        note.writelines(f"{name} {host}\n" for name, host in sorted(found))


def noted_hosts(wheels: Path) -> dict[str, set[str]]:
    """The hosts by the file's name. Only a folder of the cache has this note, unless release 0.5 has filled it."""
    note, hosts = wheels / _NOTE, dict[str, set[str]]()
    for line in note.read_text("utf-8").splitlines() if note.exists() else ():
        name, _, host = line.partition(" ")
        hosts.setdefault(name, set()).add(host)
    return hosts
