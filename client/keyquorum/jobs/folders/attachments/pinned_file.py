"""The temporary requirements file through which pip and uv get a job's pinned packages."""

from __future__ import annotations

import re
from pathlib import Path

from keyquorum_runtime.system.children import child_environment

_LOGIN = re.compile(r"(?<=://)(?<!file://)\S+(?=@)")
"""A pasted password can contain a slash. Matching more than the login is harmless, because the same text comes back."""
_VARIABLE = re.compile(r"\$\{([A-Z0-9_]+)\}")


class PinnedFile:
    """The file never contains the user name or password of a URL.

    It names an environment variable in their place, which pip and uv expand if they run with ``environment``.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.environment = child_environment()
        self._variables: dict[str, str] = {}

    def write(self, requirements: str) -> None:
        self.path.write_text(_LOGIN.sub(self._reference_to, requirements), "utf-8")

    def _reference_to(self, login: re.Match[str]) -> str:
        name = self._variables.setdefault(login[0], f"KEYQUORUM_INDEX_LOGIN_{len(self._variables)}")
        # The login can name variables itself, and pip would not expand those a second time.
        self.environment[name] = _VARIABLE.sub(lambda match: self.environment.get(match[1], match[0]), login[0])
        return f"${{{name}}}"
