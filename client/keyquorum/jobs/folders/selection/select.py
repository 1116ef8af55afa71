"""The one rule for which files of a folder leave the machine (docs/reference/jobs.md, "Which files are sent").

The first line that applies to a file decides:

1. The profile's own keys, Git's own files, ``__pycache__`` and the caller's ``apart`` files stay at home.
2. What ``exclude`` matches stays at home.
3. A file of credentials, such as ``.env``, stays at home unless ``include`` names it.
4. What ``include`` matches, and what Git tracks, is sent.
5. What Git ignores, and what is hidden, stays at home.
6. Everything else is sent.

A private key that would be sent is refused, unless ``include`` names it.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.cluster.files.placing import open_unfollowed
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.selection.patterns import IncludeList, PatternList, literal_pattern
from keyquorum.jobs.folders.selection.private_keys import HEAD_BYTES, is_credentials_file, is_private_key
from keyquorum.jobs.folders.selection.repository import GIT_FOLDER, IGNORE_FILE, IgnoreRules
from keyquorum_core.errors import Reason, RefusedError, UnavailableError, printable

_LOG = logging.getLogger("keyquorum")
_NEVER_NEEDED: Final = {GIT_FOLDER: "Git's own", "__pycache__": "Python's cache"}
_GITS_FILES: Final = frozenset({IGNORE_FILE, ".gitattributes", ".gitmodules"})
_OWN_KEY: Final = "a key of your profile"
_MOST_NAMES: Final = 5


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A file that stays at home, or a whole folder. A folder's name ends with ``/``, and its files are not listed."""

    name: str
    reason: str
    is_routine: bool = False
    """Whether no program expects it in a job, as with ``.git``."""


@dataclass(frozen=True, slots=True)
class FileSelection:
    """The files to send, and those that stay at home."""

    sent: tuple[FolderFile, ...]
    left_out: tuple[LeftOut, ...]
    rules: SelectionRules = field(default_factory=lambda: SelectionRules(), compare=False, repr=False)

    @property
    def notable(self) -> tuple[str, ...]:
        """The names of what was left out although a program could need it."""
        return tuple(entry.name for entry in self.left_out if not entry.is_routine)

    def report(self, advice: str = "`--dry-run` says why, and `include` sends them") -> None:
        """Log how much was left out."""
        if names := self.notable:
            folders = sum(name.endswith("/") for name in names)
            counts = {"file": len(names) - folders, "folder": folders}
            amount = " and ".join(f"{count} {kind}{'s' * (count > 1)}" for kind, count in counts.items() if count)
            _LOG.warning("left out %s: %s. %s", amount, first_names(names), advice)


@dataclass(frozen=True, slots=True, kw_only=True)
class SelectionRules:
    """What decides besides Git."""

    include: Sequence[str] = ()
    exclude: Sequence[str] = ()
    own_keys: ProfileKeys = field(default_factory=ProfileKeys)
    apart: Mapping[str, str] = field(default_factory=dict)
    """The real paths of files that the caller sends in another way or not at all, each with the reason."""
    follows_links: bool = False
    """Without it, a link that would be sent is refused."""
    is_foreign: bool = False
    """Whether another party has made the folder, so that its Git files may not name files outside it."""


def select_files(path: Path, rules: SelectionRules, name: str = "") -> FileSelection:
    """Decide about each file of a folder, or about a single file. ``name`` is its place in the job's folder.

    Raises :class:`RefusedError` (``BUNDLE``) for a private key, a link, a special file and unreadable rules of Git,
    :class:`MalformedError` for a bad pattern, and :class:`UnavailableError` (``STORAGE``).
    """
    walk = _Walk(rules)
    try:
        walk.begin(Path(os.path.realpath(path)), name)
    except OSError as error:
        message = f"{error.filename or path} can't be read"
        raise UnavailableError(Reason.STORAGE, message, actual=error.strerror) from None
    if walk.private_keys:
        example = literal_pattern(walk.private_keys[0])
        raise RefusedError(
            Reason.BUNDLE,
            f"the files to send include private keys: {first_names(walk.private_keys)}",
            next_step=f"Move them away, or list them in `exclude`. To send one, name it: include = [{example!r}]",
        )
    return FileSelection(tuple(walk.sent), tuple(walk.left_out), rules)


def including_all(files: Mapping[str, bytes]) -> list[str]:
    """The ``include`` that sends all files of a folder with this content, other than the profile's keys."""

    def needs_its_name(name: str) -> bool:
        base = name.rpartition("/")[2]
        return base in _GITS_FILES or is_credentials_file(base) or is_private_key(name, files[name])

    return ["*", *map(literal_pattern, filter(needs_its_name, files))]


def first_names(names: Iterable[str]) -> str:
    """The first few names, for a message."""
    listed = list(names)
    more = len(listed) - _MOST_NAMES
    shown = ", ".join(printable(name).replace("\n", "?") for name in listed[:_MOST_NAMES])
    return shown + (f" and {more} more" if more > 0 else "")


@dataclass(frozen=True, slots=True)
class _Place:
    """A file or folder, with what it inherits from the folders above it."""

    path: str
    name: str
    git: IgnoreRules
    ignored: str = ""
    """Why it stays at home unless it is included or tracked."""
    is_included: bool = False
    above: tuple[str, ...] = ()
    """The real paths of the folders that lead to it."""


class _Walk:
    """Enters a folder that stays at home only if it has tracked files, or if ``include`` reaches into it."""

    def __init__(self, rules: SelectionRules) -> None:
        self._rules = rules
        self._include = IncludeList(rules.include)
        self._exclude = PatternList.of_setting(rules.exclude, "exclude")
        self.sent: list[FolderFile] = []
        self.left_out: list[LeftOut] = []
        self.private_keys: list[str] = []

    def begin(self, root: Path, name: str) -> None:
        if not root.is_dir():
            self._add_file(str(root), name, root.stat())
            return
        git, ignored = IgnoreRules.above(root)
        if ignored and not git.tracks(str(root)):  # the user has chosen this folder, although Git ignores it
            git, ignored = git.without_those_for(root), ""
        is_included = bool(name) and self._include.matches(name, is_folder=True)
        self._enter(_Place(str(root), name, git, ignored, is_included))

    def _enter(self, folder: _Place) -> None:
        git = folder.git.inside(Path(folder.path), is_foreign=self._rules.is_foreign)
        # Git tracks a submodule as a whole, and the rules of the repository around it end there.
        is_submodule = git.repository is not folder.git.repository and folder.git.tracks(folder.path)
        ignored = "" if is_submodule else folder.ignored
        prefix = f"{folder.name}/" if folder.name else ""
        above = (*folder.above, folder.path)
        with os.scandir(folder.path) as listing:
            entries = sorted(listing, key=lambda entry: entry.name)
        for entry in entries:
            self._visit(entry, _Place(entry.path, prefix + entry.name, git, ignored, folder.is_included, above))

    def _visit(self, entry: os.DirEntry[str], place: _Place) -> None:
        is_folder = entry.is_dir(follow_symlinks=self._rules.follows_links)
        shown = f"{place.name}/" if is_folder else place.name
        real = os.path.realpath(place.path) if entry.is_symlink() else place.path
        if barred := self._barred(entry.name, real, shown, is_folder=is_folder):
            self.left_out.append(barred)
            return
        is_included = place.is_included or self._include.matches(place.name, is_folder=is_folder)
        ignored = "" if is_included else place.ignored or self._ignored(entry, place, real, is_folder=is_folder)
        if ignored and not self._is_wanted(entry, place, is_folder=is_folder):
            self.left_out.append(LeftOut(shown, ignored))
        elif entry.is_symlink() and not self._rules.follows_links:
            raise _not_a_file(place.path, "a symbolic link")
        elif not is_folder:
            self._add_file(real, place.name, os.stat(real, follow_symlinks=False))
        elif real not in place.above:  # otherwise it is a link to a folder above
            if entry.is_symlink():
                place = replace(place, git=IgnoreRules.above(Path(real))[0])
            self._add_folder(replace(place, path=real, ignored=ignored, is_included=is_included))

    def _barred(self, base: str, real: str, shown: str, *, is_folder: bool) -> LeftOut | None:
        """Why an entry stays at home although Git tracks it, or a pattern of ``include`` matches it."""
        name = shown.removesuffix("/")
        if reason := _NEVER_NEEDED.get(base) or self._rules.apart.get(real):
            return LeftOut(shown, reason, is_routine=True)
        if real in self._rules.own_keys.paths:
            return LeftOut(shown, _OWN_KEY)
        if (pattern := self._exclude.deciding(name, is_folder=is_folder)) is not None and pattern.is_exclude:
            return LeftOut(shown, f"`exclude` has `{pattern}`")
        if is_folder or not base.startswith(".") or self._include.names(name):
            return None
        if base in _GITS_FILES:
            return LeftOut(shown, _NEVER_NEEDED[GIT_FOLDER], is_routine=True)
        return LeftOut(shown, "such a file usually has credentials") if is_credentials_file(base) else None

    def _ignored(self, entry: os.DirEntry[str], place: _Place, real: str, *, is_folder: bool) -> str:
        if reason := place.git.reason(place.path, is_folder=is_folder):
            return reason
        if entry.name.startswith("."):
            return "hidden" if place.git.repository is None else "hidden, and not tracked by Git"
        if entry.is_symlink() and self._rules.follows_links and os.path.exists(real):
            git, reason = IgnoreRules.above(Path(real))
            return f"its target is {reason}" if reason and (is_folder or not git.tracks(real)) else ""
        return "a broken link" if entry.is_symlink() and self._rules.follows_links else ""

    def _is_wanted(self, entry: os.DirEntry[str], place: _Place, *, is_folder: bool) -> bool:
        """Whether something is sent of an entry that is ignored or hidden."""
        if is_folder and self._include.reaches_into(place.name):
            return True
        if entry.is_symlink():  # Git tracks the link, which says nothing about its target
            return self._rules.follows_links and is_folder and _has_tracked_target(place.path)
        return place.git.tracks(place.path)

    def _add_folder(self, folder: _Place) -> None:
        sent, left_out = len(self.sent), len(self.left_out)
        self._enter(folder)
        if folder.ignored and len(self.sent) == sent:
            is_routine = all(entry.is_routine for entry in self.left_out[left_out:])
            self.left_out[left_out:] = [LeftOut(f"{folder.name}/", folder.ignored, is_routine)]

    def _add_file(self, path: str, name: str, status: os.stat_result) -> None:
        if not stat.S_ISREG(status.st_mode):
            raise _not_a_file(path, "a special file")
        with _open(path) as file:
            head = file.read(min(status.st_size, HEAD_BYTES))
        if is_private_key(name, head) or path in self._rules.own_keys.paths:
            if path in self._rules.own_keys.paths or self._rules.own_keys.are_in(head):
                self.left_out.append(LeftOut(name, _OWN_KEY))
                return
            if not self._include.names(name):
                self.private_keys.append(name)
        self.sent.append(
            FolderFile(name, status.st_size, partial(_open, path), bool(status.st_mode & 0o100), (path, 0))
        )


def _has_tracked_target(link: str) -> bool:
    real = os.path.realpath(link)
    return IgnoreRules.above(Path(real))[0].tracks(real)


def _open(path: str) -> BinaryIO:
    """Fails if a link has replaced the file since the folder was read."""
    return open(path, "rb", buffering=0, opener=open_unfollowed)


def _not_a_file(path: str, kind: str) -> RefusedError:
    return RefusedError(
        Reason.BUNDLE,
        f"{path} is neither a file nor a folder",
        expected="files and folders only",
        actual=kind,
        next_step="Replace it by a copy, or list it in `exclude`.",
    )
