"""Reads what a Git repository ignores and tracks. It starts no program, because a repository's settings can name some.

A rule that cannot be read is an error, since the files that it keeps at home would otherwise be sent.
"""

from __future__ import annotations

import io
import os
import stat
import struct
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

from keyquorum.jobs.folders.selection.patterns import PatternList
from keyquorum_core.errors import Reason, RefusedError

if TYPE_CHECKING:
    from dulwich.config import Config, ConfigFile

GIT_FOLDER: Final = ".git"
IGNORE_FILE: Final = ".gitignore"
_MAX_TEXT: Final = 1 << 20
_MAX_INDEX: Final = 1 << 30


class GitRepository:
    """The repository whose working tree is ``top``. Raises :class:`RefusedError` (``BUNDLE``) if it cannot be read."""

    def __init__(self, top: Path, *, is_foreign: bool = False) -> None:
        """With ``is_foreign``, another party has made the repository, so it may not name any file outside itself."""
        self.top = top
        self._is_foreign = is_foreign
        self._own = top / GIT_FOLDER
        if is_foreign:
            _require_self_contained(self._own)
        if self._own.is_file():  # a linked worktree or a submodule
            self._own = top / _line_of(self._own).removeprefix("gitdir: ")
        self._common = self._own / _line_of(self._own / "commondir")
        if not (self._own / "HEAD").exists():
            raise _unreadable(top / GIT_FOLDER, "it leads to no repository")
        self._config = self._read_config()
        self.ignores_case = self._flag(b"core", b"ignorecase")

    def general_rules(self) -> tuple[PatternList, ...]:
        """The user's list and the repository's own, which apply besides the files ``.gitignore``."""
        default = os.path.join(_config_home(), "git", "ignore")
        users = self.top / os.path.expanduser(self._setting(b"core", b"excludesfile", default) or os.devnull)
        return tuple(
            PatternList.of_file(content, str(path), _below(self.top), ignore_case=self.ignores_case)
            for path in (users, self._common / "info" / "exclude")
            if (content := _read(path))
        )

    def tracks(self, path: str) -> bool:
        """Whether the index has the file with this absolute path, or a file below it."""
        return self._comparable(path[len(_below(self.top)) :]) in self._tracked

    def _comparable(self, name: str) -> str:
        name = unicodedata.normalize("NFC", name)  # macOS can list another form than the index has
        return name.lower() if self.ignores_case else name

    @cached_property
    def _tracked(self) -> set[str]:
        tracked: set[str] = set()
        for entry in self._index():
            name = self._comparable(os.fsdecode(entry))
            while name and name not in tracked:
                tracked.add(name)
                name = name.rpartition("/")[0]
        return tracked

    def _index(self) -> list[bytes]:
        from dulwich.index import UnsupportedIndexFormat, read_index
        from dulwich.object_format import get_object_format

        path = self._own / "index"
        if not (content := _read(path, _MAX_INDEX)):
            return []
        file = io.BytesIO(content)
        try:
            hashes = get_object_format(self._setting(b"extensions", b"objectformat", "sha1"))
            names = [entry.name for entry in read_index(file, hashes)]
            is_split = b"link" in _extensions(content[file.tell() : -hashes.oid_length])
        except (AssertionError, ValueError, struct.error, UnsupportedIndexFormat):
            raise _unreadable(path, "it is damaged, or has an unknown format") from None
        if is_split:
            raise _unreadable(path, "it is a split index", "Run `git update-index --no-split-index`.")
        return names

    def _read_config(self) -> Config:
        from dulwich.config import StackedConfig

        own = [self._common / "config", self._own / "config.worktree"]
        users = [Path(_config_home(), "git", "config"), Path(os.path.expanduser("~/.gitconfig"))]
        if "GIT_CONFIG_GLOBAL" in os.environ:
            users = [Path(os.environ["GIT_CONFIG_GLOBAL"])]
        if os.environ.get("GIT_CONFIG_NOSYSTEM", "").lower() in ("", "0", "false", "no", "off"):
            users.insert(0, Path(os.environ.get("GIT_CONFIG_SYSTEM", "/etc/gitconfig")))
        files = [self._config_file(path, is_foreign=False) for path in users]
        files += [self._config_file(path, is_foreign=self._is_foreign) for path in own]
        return StackedConfig(files[::-1])

    def _config_file(self, path: Path, *, is_foreign: bool) -> ConfigFile:
        from dulwich.config import ConfigFile

        conditions = {
            "gitdir:": lambda pattern: self._is_in(pattern, path.parent, ignore_case=False),
            "gitdir/i:": lambda pattern: self._is_in(pattern, path.parent, ignore_case=True),
            "onbranch:": self._is_on_branch,
        }
        try:
            config = ConfigFile.from_file(
                io.BytesIO(_read(path)),
                config_dir=str(path.parent),
                file_opener=lambda included: io.BytesIO(b"" if is_foreign else _read(Path(os.fsdecode(included)))),
                condition_matchers=conditions,
            )
        except ValueError:
            raise _unreadable(path, "its syntax is wrong") from None
        with suppress(KeyError):
            if is_foreign and config.get((b"core",), b"excludesfile"):
                raise _unreadable(path, "another party's repository may not set core.excludesFile")
        return config

    def _is_in(self, pattern: str, folder: Path, *, ignore_case: bool) -> bool:
        """The condition ``gitdir`` of git-config(1)."""
        pattern = f"{folder}{pattern[1:]}" if pattern.startswith("./") else os.path.expanduser(pattern)
        pattern = pattern if pattern.startswith("/") else f"**/{pattern}"
        return _matches(pattern, os.path.realpath(self._own).lstrip("/"), ignore_case=ignore_case)

    def _is_on_branch(self, pattern: str) -> bool:
        return _matches(f"/{pattern}", _line_of(self._own / "HEAD").removeprefix("ref: refs/heads/"), ignore_case=False)

    def _setting(self, section: bytes, name: bytes, default: str) -> str:
        try:
            return os.fsdecode(self._config.get((section,), name))
        except KeyError:
            return default

    def _flag(self, section: bytes, name: bytes) -> bool:
        return self._setting(section, name, "false").lower() in ("true", "yes", "on", "1")


@dataclass(frozen=True, slots=True)
class IgnoreRules:
    """Git's rules for the entries of one folder. Outside a repository, only the files ``.gitignore`` count."""

    repository: GitRepository | None = None
    lists: tuple[PatternList, ...] = ()
    """A later list overrides an earlier one."""

    @staticmethod
    def above(folder: Path) -> tuple[IgnoreRules, str]:
        """The rules that the folders above this real path give it, and why they ignore it, if they do."""
        top = next((parent for parent in folder.parents if is_repository(parent)), None)
        if top is None or is_repository(folder):
            return IgnoreRules(), ""
        rules = IgnoreRules()
        reason = ""
        path = top
        for part in folder.relative_to(top).parts:
            rules = rules.inside(path)
            path /= part
            reason = reason or rules.reason(str(path), is_folder=path.is_dir())
        return rules, reason

    def inside(self, folder: Path, *, is_foreign: bool = False) -> IgnoreRules:
        """The rules for the entries of a folder, given that these rules are those for the folder itself."""
        rules = self
        if is_repository(folder):
            repository = GitRepository(folder, is_foreign=is_foreign)
            rules = IgnoreRules(repository, repository.general_rules())
        path = folder / IGNORE_FILE
        if path.is_symlink():
            if is_foreign:
                raise _unreadable(path, "it is a link")
            path = path.resolve()  # Git skips a link with a warning, but its owner means these files to stay at home
        if not (content := _read(path)):
            return rules
        ignore_case = rules.repository is not None and rules.repository.ignores_case
        added = PatternList.of_file(content, str(folder / IGNORE_FILE), _below(folder), ignore_case=ignore_case)
        return replace(rules, lists=(*rules.lists, added))

    def without_those_for(self, folder: Path) -> IgnoreRules:
        """Drops the patterns that ignore this folder or one above it, such as ``build/`` and ``*``."""

        def reduced(listed: PatternList) -> PatternList:
            paths = [str(path) for path in (folder, *folder.parents) if _below(path.parent).startswith(listed.base)]
            names = [os.fsencode(path[len(listed.base) :]) for path in paths]
            others = (pattern for pattern in listed.patterns if not any(pattern.matches(name, True) for name in names))
            return PatternList(others, listed.source, listed.base)

        return replace(self, lists=tuple(map(reduced, self.lists)))

    def reason(self, path: str, *, is_folder: bool) -> str:
        """The rule that ignores the entry with this absolute path, in words. Empty if none does."""
        for listed in reversed(self.lists):
            if (pattern := listed.deciding(path, is_folder=is_folder)) is not None:
                return f"ignored by `{pattern}` in {listed.source}" if pattern.is_exclude else ""
        return ""

    def tracks(self, path: str) -> bool:
        return self.repository is not None and self.repository.tracks(path)


def is_repository(folder: Path) -> bool:
    """Whether this is the top of a working tree. As in Git, a folder ``.git`` without a repository does not count."""
    git = os.path.join(folder, GIT_FOLDER)
    return os.path.isfile(git) or os.path.lexists(os.path.join(git, "HEAD"))


def _below(folder: Path) -> str:
    """The beginning of the paths in this folder."""
    return os.path.join(folder, "")


def _config_home() -> str:
    return os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")


def _matches(pattern: str, path: str, *, ignore_case: bool) -> bool:
    whole = os.fsencode(f"{pattern}**" if pattern.endswith("/") else pattern)
    return PatternList.of_file(whole, "", "", ignore_case=ignore_case).deciding(path, is_folder=True) is not None


def _extensions(data: bytes) -> Iterator[bytes]:
    """The signatures of an index's extensions (gitformat-index(5))."""
    position = 0
    while position < len(data):
        signature, size = struct.unpack_from(">4sI", data, position)
        yield signature
        position += 8 + size


def _require_self_contained(git: Path) -> None:
    read = [git / name for name in ("HEAD", "config", "config.worktree", "index", "info", "info/exclude")]
    if git.is_file() or os.path.lexists(git / "commondir") or any(path.is_symlink() for path in (git, *read)):
        raise _unreadable(git, "another party's repository may not lead out of its folder", "Use a plain clone.")


def _line_of(path: Path) -> str:
    return os.fsdecode(_read(path)).strip().replace("\0", "")


def _read(path: Path, limit: int = _MAX_TEXT) -> bytes:
    """Empty if the file is missing. It never waits for the writer of a FIFO."""
    if str(path) == os.devnull:
        return b""
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | getattr(os, "O_NONBLOCK", 0))) as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode) or status.st_size > limit:
                raise _unreadable(path, f"it is not a regular file of at most {limit:,} bytes")
            return file.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return b""
    except OSError as error:
        raise _unreadable(path, error.strerror or "it cannot be read") from None


def _unreadable(path: Path, why: str, next_step: str = "Repair or remove it.") -> RefusedError:
    return RefusedError(
        Reason.BUNDLE,
        "Git's rules for the folder cannot be read, so it is not known which files may be sent",
        actual=f"{ascii(str(path))[:300]}: {why}",
        next_step=next_step,
    )
