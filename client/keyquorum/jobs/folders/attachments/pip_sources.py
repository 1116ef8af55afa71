"""Makes uv look for packages where the owner's pip does, because uv does not read pip's configuration."""

from __future__ import annotations

import ast
import os
import re
from contextlib import suppress
from dataclasses import dataclass

from keyquorum_core.errors import MalformedError, Reason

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

    def uv_variables(self) -> dict[str, str]:
        values = {name: value.split() for name, value in self.settings.items() if name in _VARIABLES}
        # pip skips a folder that does not exist, but uv would fail.
        values["find-links"] = [link for link in values.get("find-links", ()) if "://" in link or os.path.exists(link)]
        variables = {
            _VARIABLES[name]: ("," if name == "find-links" else " ").join(words)
            for name, words in values.items()
            if words
        }
        # pip takes the best version from all of its indexes.
        return variables | {"UV_INDEX_STRATEGY": "unsafe-best-match"} if variables else {}

    def without_own(self, compiled: str) -> str:
        """Remove the lines in which uv repeats one of pip's settings, which pip knows anyway."""
        own = {f"--{name} {url.rstrip('/')}" for name in _SOURCES for url in self.settings.get(name, "").split()}
        return "".join(line for line in compiled.splitlines(keepends=True) if line.strip().rstrip("/") not in own)


def _unquote(name: str, quoted: str) -> str:
    """pip prints each value as a string literal. The error leaves the value out, because it can contain a password."""
    if _STRING_LITERAL.fullmatch(quoted):
        with suppress(SyntaxError, ValueError):
            return str(ast.literal_eval(quoted))
    raise MalformedError(Reason.MALFORMED, "`pip config list` has printed a setting that cannot be read", actual=name)
