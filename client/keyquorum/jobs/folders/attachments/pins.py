"""Reads pinned, hashed requirements as text. Nothing is resolved, included or downloaded."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from packaging.markers import UndefinedComparison, UndefinedEnvironmentName
from packaging.requirements import InvalidRequirement, Requirement

from keyquorum.jobs.folders.attachments.packages import is_uv_project, locked_requirements
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum_core.datasets.code import package_name
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_runtime.disk.files import read_bytes

_HASH = re.compile(r"\s--hash[= ]\s*sha256:([0-9a-f]{64})(?=\s|$)")
_HARMLESS = re.compile(
    r"(-i|-f|--index-url|--extra-index-url|--find-links|--trusted-host|--only-binary|--no-binary)[= ]\s*\S+"
    r"|--no-index|--require-hashes|--prefer-binary|--pre"
)
"""Options that only say where to look. The hashes fix what is found."""
_LONGEST_MARKER = 1000
_PIN = (
    "Ask the folder's author to pin all packages with `uv pip compile --generate-hashes`, or to add them with "
    "`pip wheel -r requirements.txt -w wheels`."
)


def read_pins(source: Path, target: Target) -> dict[str, str]:
    """The option ``pins`` for a requirements file or a lock file. Raises as :func:`parse_pins`."""
    if is_uv_project(source):
        raise needs_uv(source)
    data = read_bytes(source, source.name)
    if source.suffix in (".lock", ".toml"):
        data = "\n".join(locked_requirements(data, source.name)).encode()
    return parse_pins(data, source.name, target)


def needs_uv(source: Path) -> RefusedError:
    """The error for the uv project of another party."""
    return RefusedError(
        Reason.BUNDLE,
        f"only uv can tell which packages of {source.name} a job gets, and it would run the project's build",
        next_step="Ask the folder's author to use `keyquorum grant request`, or to run `uv export --no-emit-local -o "
        'requirements.txt` and set packages = "requirements.txt".',
    )


def parse_pins(data: bytes, what: str, target: Target) -> dict[str, str]:
    """The allowed SHA-256 digests of each package that ``target`` needs.

    Raises :class:`RefusedError` (``BUNDLE``), which names the first requirement without one version and a hash.
    """
    pins: dict[str, str] = {}
    for line in _lines(data):
        if _HARMLESS.fullmatch(line):
            continue
        hashes, rest = _HASH.findall(line), _HASH.sub("", line).strip()
        requirement = _requirement(rest, what)
        if not _applies(requirement, target, what):
            continue
        if not _is_pinned(requirement):
            raise _unpinned(what, rest, "has no exact version")
        if not hashes:
            raise _unpinned(what, rest, "has no --hash=sha256:…")
        allowed = " ".join(sorted(set(hashes)))
        if pins.setdefault(package_name(requirement.name), allowed) != allowed:
            raise _unpinned(what, rest, "is listed twice with different hashes")
    return pins


def _lines(data: bytes) -> Iterator[str]:
    """As pip reads them: a comment line never continues, and other comments end after continued lines were joined."""
    joined: list[str] = []
    for line in [*data.decode("utf-8-sig", errors="replace").splitlines(), ""]:
        is_comment = line.lstrip().startswith("#")
        if line.endswith("\\") and not is_comment:
            joined.append(line.strip("\\"))
            continue
        whole = " ".join("".join([*joined, "" if is_comment else line]).split())
        joined = []
        if whole := whole.partition(" #")[0]:
            yield whole


def _requirement(text: str, what: str) -> Requirement:
    try:
        if len(text) <= _LONGEST_MARKER and (found := Requirement(text)).url is None:
            return found
    except (InvalidRequirement, RecursionError):
        pass
    raise _unpinned(what, text, "is not a package with a version; paths, URLs and other files are not followed")


def _is_pinned(requirement: Requirement) -> bool:
    return any(each.operator in ("==", "===") and "*" not in each.version for each in requirement.specifier)


def _applies(requirement: Requirement, target: Target, what: str) -> bool:
    if requirement.marker is None:
        return True
    try:
        return requirement.marker.evaluate(target.markers)
    except (UndefinedComparison, UndefinedEnvironmentName, ValueError, KeyError, RecursionError):
        raise _unpinned(what, str(requirement), "has a condition that cannot be evaluated") from None


def _unpinned(what: str, requirement: str, why: str) -> RefusedError:
    shown = ascii(re.sub(r"(?<=://)[^/\s]*@", "", requirement)[:120])
    return RefusedError(Reason.BUNDLE, f"{what}: the requirement {shown} {why}", next_step=_PIN)
