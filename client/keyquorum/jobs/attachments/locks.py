"""Reads the lock files of pip (``pylock.toml``, PEP 751), Poetry and PDM, as requirements with hashes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from keyquorum_core.errors import MalformedError, Reason
from keyquorum_protos.wire.files import parse_toml

__all__ = ["locked_requirements"]

_MAIN_GROUPS = frozenset({"main", "default"})
_NO_WHEELS = frozenset({"directory", "vcs", "archive", "git", "path", "url"})


def locked_requirements(data: bytes, what: str) -> list[str]:
    """Lines of a requirements file, without development and optional packages. Raises :class:`MalformedError`."""
    lock: dict[str, Any] = parse_toml(data, what).rest()
    try:
        packages = lock["packages"] if "lock-version" in lock else lock["package"]
        return [line for package in packages for line in _lines(package, what)]
    except (AttributeError, KeyError, TypeError):
        raise MalformedError(Reason.MALFORMED, f"{what} is not a lock file of pip, Poetry or PDM") from None


def _lines(package: dict[str, Any], what: str) -> Iterator[str]:
    itself = package.get("directory", {}).get("path") == "."
    if itself or package.get("optional") or _MAIN_GROUPS.isdisjoint(package.get("groups", _MAIN_GROUPS)):
        return
    source = package.get("source", {})
    hashes = [f"sha256:{wheel['hashes']['sha256']}" for wheel in package.get("wheels", ())]
    hashes += [file["hash"] for file in package.get("files", ())]
    if not hashes or not _NO_WHEELS.isdisjoint(package) or source.get("type", "legacy") != "legacy":
        raise MalformedError(
            Reason.UNSUPPORTED,
            f"{what} has a package that is no wheel of an index",
            actual=ascii(package["name"])[:80],
            next_step='Build all packages with `pip wheel -w wheels .`, and set packages = "wheels" in job.toml.',
        )
    if source:
        yield f"--extra-index-url {source['url']}"
    marker = package.get("marker") or package.get("markers")
    marker = marker.get("main") if isinstance(marker, dict) else marker
    condition = f" ; {marker}" if marker else ""
    yield f"{package['name']}=={package['version']}{condition} " + " ".join(f"--hash={each}" for each in hashes)
