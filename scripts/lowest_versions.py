"""Prints the lowest version of each package that the members declare, with their extras. ``make lock`` locks them."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).resolve().parent.parent
_NEED_SYSTEM_LIBRARIES = {"cuda", "liboqs", "tpm"}


def lowest() -> set[Requirement]:
    """Each requirement, pinned to its lower bound. If members disagree about a bound, the pins conflict."""
    texts: list[str] = []
    for file in (*ROOT.glob("*/pyproject.toml"), *ROOT.glob("deploy/*/pyproject.toml")):
        project = tomllib.loads(file.read_text())["project"]
        texts += project["dependencies"]
        for extra, requirements in project.get("optional-dependencies", {}).items():
            if extra not in _NEED_SYSTEM_LIBRARIES:
                texts += requirements
    return {_pinned(text) for text in texts if not text.startswith("keyquorum")}


def _pinned(text: str) -> Requirement:
    requirement = Requirement(text)
    [version] = (bound.version for bound in requirement.specifier if bound.operator in (">=", "=="))
    requirement.specifier = SpecifierSet(f"=={version}")
    return requirement


if __name__ == "__main__":
    print(*sorted(map(str, lowest())), sep="\n")
