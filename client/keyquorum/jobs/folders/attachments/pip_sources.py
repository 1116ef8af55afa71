"""Makes uv look for packages where the owner's pip does, because uv does not read pip's configuration."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.errors import MalformedError, Reason

_SECTIONS = ("global", "download", ":env:")  # the last one wins
_VARIABLES = {
    "UV_DEFAULT_INDEX": "index-url",
    "UV_INDEX": "extra-index-url",
    "UV_FIND_LINKS": "find-links",
    "UV_INSECURE_HOST": "trusted-host",
    "SSL_CERT_FILE": "cert",
    "SSL_CLIENT_CERT": "client-cert",
    "HTTP_PROXY": "proxy",
    "HTTPS_PROXY": "proxy",
}
_SOURCES = ("index-url", "extra-index-url", "find-links")
_STRING_LITERAL = re.compile(r"""(['"])(?:(?!\1)[^\\]|\\[\\'nrtxuU])*\1""")


@dataclass(frozen=True, slots=True, repr=False)
class PipSources:
    """pip's settings by name. A URL can contain a password, so none goes into a command line or a file."""

    settings: dict[str, str]

    @classmethod
    def parse(cls, listing: str) -> PipSources:
        """Read the output of ``pip config list``. Raises :class:`MalformedError`."""
        lines = (re.findall(rf"(?m)^{section}\.([\w-]+)=(['\"].*)$", listing) for section in _SECTIONS)
        return cls({name: _unquote(name, value) for section in lines for name, value in section})

    def uv_options(self) -> list[str]:
        has_no_index = self.settings.get("no-index", "").lower() in ("1", "true", "yes", "on")
        return ["--no-index"] if has_no_index else []

    def uv_environment(self, own: Mapping[str, str], folder: Path) -> dict[str, str]:
        """The owner's variables, with pip's settings in place of missing and empty ones. uv runs in ``folder``."""
        variables = {
            variable: value
            for variable, name in _VARIABLES.items()
            if not own.get(variable) and (value := self._value_for_uv(name, folder))
        }
        # pip takes the best version from all of its indexes.
        strategy = {"UV_INDEX_STRATEGY": "unsafe-best-match"} if variables else {}
        return {**strategy, **own, **variables}

    def _value_for_uv(self, name: str, folder: Path) -> str:
        words = [os.path.expanduser(word) for word in self.settings.get(name, "").split()]
        if name != "find-links":
            return " ".join(words)
        # pip skips a folder that does not exist, but uv would fail.
        return ",".join(link for link in words if "://" in link or os.path.exists(folder / link))

    def without_own(self, compiled: str) -> str:
        """Remove the lines in which uv repeats one of pip's settings, which pip knows anyway."""
        own = {f"--{name} {url.rstrip('/')}" for name in _SOURCES for url in self.settings.get(name, "").split()}
        return "".join(line for line in compiled.splitlines(keepends=True) if line.strip().rstrip("/") not in own)


def _unquote(name: str, quoted: str) -> str:
    """pip prints each value as a string literal. The error leaves the value out, because it can contain a password."""
    if _STRING_LITERAL.fullmatch(quoted):
        with suppress(SyntaxError, ValueError):
            value = str(ast.literal_eval(quoted))
            if b"\0" not in os.fsencode(value):  # otherwise no path or environment variable could hold it
                return value
    raise MalformedError(Reason.MALFORMED, "`pip config list` has printed a setting that cannot be read", actual=name)
