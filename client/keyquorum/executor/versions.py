"""Finds the libraries that have one version at home and another in a job. keyquorum need not be installed there."""

from __future__ import annotations

import functools
import json
import re
import sys

_MOST_LISTED = 512
_MOST_NAMED = 8
_VERSION = re.compile(r"[\w.+!-]{1,64}", re.ASCII)


def imported_versions() -> bytes:
    """The versions of the packages that this process has imported, as JSON."""
    names = [name for name in list(sys.modules) if name.isidentifier() and name not in sys.stdlib_module_names]
    packages = [name for name in names if "__path__" in _variables_of(name) and name != __package__]
    return json.dumps({name: version for name in packages if (version := _version_of(name))}).encode()


def note_differences(error: BaseException, listed: bytes) -> None:
    """Add a note with both versions of each library that differs. ``listed`` comes from the job, and is not trusted."""
    try:
        theirs = json.loads(listed)
    except (ValueError, RecursionError):
        return
    differences = {}
    for name, version in list(theirs.items())[:_MOST_LISTED] if isinstance(theirs, dict) else ():
        is_valid = name.isidentifier() and isinstance(version, str) and _VERSION.fullmatch(version)
        ours = _version_of(name) if is_valid else None
        if ours and ours != version:
            differences[name] = f"{name} is {ours} here and {version} in the job"
    text = "\n".join(note for note in getattr(error, "__notes__", ()) if type(note) is str)
    named = sorted(differences, key=lambda name: (name not in text, name))[:_MOST_NAMED]
    if named:
        versions = "; ".join(differences[name] for name in named)
        note = f"Library versions differ: {versions}. If that is the cause, pin your versions in `packages`."
        BaseException.add_note(error, note)


def _variables_of(name: str) -> dict[str, object]:
    return getattr(sys.modules.get(name), "__dict__", {})


def _version_of(name: str) -> str | None:
    version = _variables_of(name).get("__version__")
    return str(version) if isinstance(version, str) else _installed_version(name)


@functools.lru_cache(maxsize=2 * _MOST_LISTED)
def _installed_version(name: str) -> str | None:
    from importlib import metadata  # most jobs never need this slow import

    try:
        return metadata.version(name)
    except (metadata.PackageNotFoundError, ValueError):
        return None
