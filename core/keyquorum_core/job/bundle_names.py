"""The rules for file names in a bundle.

A bundle is unpacked on other people's systems. So a name must stay inside the folder, must be readable as it is, and
must be unique also on file systems that ignore case or normalise Unicode.
"""

from __future__ import annotations

import unicodedata

from keyquorum_core.errors import Reason, RefusedError

MAX_NAME_BYTES = 255
MAX_DEPTH = 32
_NAME_FIELD = 100
_PREFIX_FIELD = 155
_BIDI_CONTROLS = frozenset("\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
_NOT_SHOWN = frozenset({"Cc", "Cs", "Zl", "Zp"})


def check_name(name: str) -> None:
    """Raises :class:`RefusedError` (``BUNDLE``) unless ``name`` is a relative path that is safe on every system."""
    if fault := _fault(name):
        raise RefusedError(
            Reason.BUNDLE,
            "a file's name is not allowed in a bundle",
            expected="a relative path of plain components",
            actual=f"{ascii(name)[:80]}: {fault}",
        )


def _fault(name: str) -> str:
    """The first rule that the name breaks, or an empty string."""
    components = name.split("/")
    if not name:
        return "an empty name"
    if name[0] == "/":
        return "an absolute path"
    if "\\" in name:
        return "a backslash"
    if name[1:2] == ":" and name[0].isascii() and name[0].isalpha():
        return "a drive letter"
    if ".." in components:
        return "a parent folder (..)"
    if "" in components or "." in components:
        return "an empty component or a single dot"
    if not name.isprintable() and any(unicodedata.category(c) in _NOT_SHOWN for c in name):
        return "a control character or half a character"
    if not name.isascii() and not _BIDI_CONTROLS.isdisjoint(name):
        return "a character that reverses the writing direction"
    if len(components) > MAX_DEPTH:
        return f"more than {MAX_DEPTH} components"
    if len(name.encode()) > MAX_NAME_BYTES:
        return f"more than {MAX_NAME_BYTES} bytes"
    return ""


def split_name(name: str) -> tuple[bytes, bytes]:
    """The prefix and name fields of a ustar header for a path. The prefix is empty if the path fits the name field, and
    otherwise as short as possible.

    Raises :class:`RefusedError` (``BUNDLE``) if the name is not allowed, or if no ``/`` splits it into at most 155 and
    100 bytes.
    """
    check_name(name)
    encoded = name.encode("utf-8")
    if len(encoded) <= _NAME_FIELD:
        return b"", encoded
    at = encoded.find(b"/", len(encoded) - _NAME_FIELD - 1)
    if not 0 < at <= _PREFIX_FIELD:
        raise RefusedError(
            Reason.BUNDLE,
            "a file's name is too long for a bundle",
            expected=f"a / with at most {_PREFIX_FIELD} bytes before and {_NAME_FIELD} bytes after it",
            actual=ascii(name)[:80],
            next_step="Shorten the name.",
        )
    return encoded[:at], encoded[at + 1 :]


class NameSet:
    """The names in one bundle. No two of them may be the same on any file system."""

    def __init__(self) -> None:
        self._files: dict[str, str] = {}
        self._folders: dict[str, str] = {}
        self._parents = {""}
        """The folders of the files so far. They and the folders above them have passed their checks."""

    def add(self, name: str) -> None:
        """Raises :class:`RefusedError` (``BUNDLE``) if the name is not allowed or conflicts with another."""
        check_name(name)
        folded = _fold(name)
        if folded in self._files:
            if name == self._files[folded]:
                raise RefusedError(Reason.BUNDLE, "the bundle has a file twice", actual=ascii(name)[:80])
            raise _conflict(name, self._files[folded], "two files that differ only in case or Unicode form")
        if folded in self._folders:
            raise _conflict(name, self._folders[folded], "a file and a folder with the same name")
        parent = name.rpartition("/")[0]
        if parent not in self._parents:
            self._add_folders(name)
            self._parents.add(parent)
        self._files[folded] = name

    def _add_folders(self, name: str) -> None:
        """Adds all folders in the path of a file, or none of them."""
        folders = {_fold(name[:at]): name[:at] for at, character in enumerate(name) if character == "/"}
        for key, folder in folders.items():
            if key in self._files:
                raise _conflict(folder, self._files[key], "a file and a folder with the same name")
            if self._folders.get(key, folder) != folder:
                raise _conflict(folder, self._folders[key], "two folders that differ only in case or Unicode form")
        self._folders |= folders


def _conflict(name: str, other: str, what: str) -> RefusedError:
    return RefusedError(Reason.BUNDLE, f"the bundle has {what}", actual=f"{ascii(other)[:80]} and {ascii(name)[:80]}")


def _fold(name: str) -> str:
    """One string for all names that some file system treats as the same (Unicode §3.13, D145)."""
    if name.isascii():
        return name.lower()
    folded = unicodedata.normalize("NFD", name).casefold()
    return unicodedata.normalize("NFC", unicodedata.normalize("NFD", folded))
