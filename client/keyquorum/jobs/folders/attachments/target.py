"""The kind of machine for which a job's packages are chosen."""

from __future__ import annotations

import platform
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

from packaging.tags import Tag, compatible_tags, cpython_tags

_GLIBC_MINOR = 34  # Debian 12, Ubuntu 22.04 and RHEL 9 have at least glibc 2.34


@dataclass(frozen=True, slots=True)
class Target:
    """The worker's Python and processor. The defaults are this machine's; x86_64 if it does not run Linux."""

    python: str = f"{sys.version_info.major}.{sys.version_info.minor}"
    architecture: str = platform.machine() if sys.platform == "linux" else "x86_64"

    def __str__(self) -> str:
        return f"Python {self.python} on Linux with {self.architecture}"

    @property
    def platforms(self) -> list[str]:
        """The platform tags of the wheels that run there, the best first."""
        glibcs = [*(f"_2_{minor}" for minor in range(_GLIBC_MINOR, 4, -1)), "2014", "2010", "1"]
        return [f"{system}_{self.architecture}" for system in (*(f"manylinux{glibc}" for glibc in glibcs), "linux")]

    @property
    def uv_options(self) -> list[str]:
        """Makes ``uv pip compile`` choose wheels for this target."""
        system = f"--python-platform={self.architecture}-manylinux_2_{_GLIBC_MINOR}"
        return [f"--python={sys.executable}", f"--python-version={self.python}", "--only-binary=:all:", system]

    @property
    def markers(self) -> dict[str, str]:
        """The value of every marker, so that a requirement's condition has the same result on any machine."""
        return {
            "extra": "",
            "implementation_name": "cpython",
            "implementation_version": f"{self.python}.0",
            "os_name": "posix",
            "platform_machine": self.architecture,
            "platform_python_implementation": "CPython",
            "platform_release": "",
            "platform_system": "Linux",
            "platform_version": "",
            "python_full_version": f"{self.python}.0",
            "python_version": self.python,
            "sys_platform": "linux",
        }

    def rank(self, tags: Iterable[Tag]) -> int | None:
        """How well a wheel with these tags fits. The lowest number is the best, and None means that it does not run."""
        ranks = _ranks(self)
        return min((ranks[tag] for tag in tags if tag in ranks), default=None)


@cache
def _ranks(target: Target) -> dict[Tag, int]:
    major, minor = map(int, target.python.split("."))
    version, interpreter, platforms = (major, minor), f"cp{major}{minor}", target.platforms
    tags = [*cpython_tags(version, [interpreter], platforms), *compatible_tags(version, interpreter, platforms)]
    return {tag: rank for rank, tag in enumerate(tags)}
