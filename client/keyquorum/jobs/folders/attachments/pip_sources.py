"""Makes uv look for packages where the owner's pip does, because uv does not read pip's configuration."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass

_SECTIONS = ("global", "download", ":env:")  # the last one wins
_VARIABLES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
}
_SOURCES = ("index-url", "extra-index-url", "find-links")


@dataclass(frozen=True, slots=True, repr=False)
class PipSources:
    """pip's settings by name. A URL can contain a password, so none goes into a command line or a file."""

    settings: dict[str, str]

    @classmethod
    def parse(cls, listing: str) -> PipSources:
        """Read the output of ``pip config list``."""
        lines = (re.findall(rf"(?m)^{section}\.([\w-]+)=(['\"].*)$", listing) for section in _SECTIONS)
        return cls({name: ast.literal_eval(value) for section in lines for name, value in section})

    def uv_options(self) -> list[str]:
        has_no_index = self.settings.get("no-index", "").lower() in ("1", "true", "yes", "on")
        return ["--no-index"] if has_no_index else []

    def uv_variables(self, *, names_index: bool) -> dict[str, str]:
        """As with pip, an index that the requirements name replaces the configured one."""
        return {
            _VARIABLES[name]: ",".join(value.split()) if name == "find-links" else " ".join(value.split())
            for name, value in self.settings.items()
            if name in _VARIABLES and value and not (names_index and name == "index-url")
        }

    def without_own(self, compiled: str) -> str:
        """Remove the lines in which uv repeats pip's own sources. pip knows them, together with their passwords."""
        own = {_place(url) for name in _SOURCES for url in self.settings.get(name, "").split()}
        lines = compiled.splitlines(keepends=True)
        return "".join(line for line in lines if not (line.startswith("--") and _place(line.split()[-1]) in own))


def _place(url: str) -> str:
    return re.sub(r"^\w+://([^/]*@)?", "", url).rstrip("/")
