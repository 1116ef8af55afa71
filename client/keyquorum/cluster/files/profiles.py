"""Finds the file of the default profile or of a named profile."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from keyquorum_core.errors import Reason, UnavailableError

ENVIRONMENT: Final = "KEYQUORUM_PROFILE"
FINISH_JOINING: Final = "Finish joining: an operator runs `keyquorum sign`, and an owner repeats `keyquorum join`."
_FILE: Final = "profile.toml"


def default_profile() -> Path:
    """``~/.config/keyquorum/profile.toml``, on every system. ``XDG_CONFIG_HOME`` replaces ``~/.config``."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "keyquorum", _FILE)


def find_profile(given: str | os.PathLike[str] | None) -> Path:
    """The file for a path or a name. Without either: the one in ``KEYQUORUM_PROFILE``, then the default profile.

    A word that is not the name of a file means ``NAME/profile.toml`` in the folder of the default profile. Raises
    :class:`UnavailableError` (``NOT_FOUND``), which lists the named profiles.
    """
    text = os.environ.get(ENVIRONMENT, "") if given is None else os.fspath(given)
    if text and (os.path.isfile(text) or not re.fullmatch(r"[\w-]+", text)):
        return Path(os.path.expanduser(text))
    folder = default_profile().parent
    path = folder / text / _FILE
    if not os.path.isfile(path):
        names = ", ".join(sorted(each.parent.name for each in folder.glob(f"*/{_FILE}")))
        choose = f"Give a profile's path or name, or set {ENVIRONMENT}. Named profiles: {names or 'none'}."
        if not names:
            choose += " `keyquorum join` and `keyquorum up` each create a profile."
        raise UnavailableError(
            Reason.NOT_FOUND,
            f"there is no profile named {text}" if text else "there is no default profile",
            expected=f"a file {path}",
            next_step=FINISH_JOINING if has_joined(path) else choose,
        )
    return path


def has_joined(profile: Path) -> bool:
    """Whether `keyquorum join` has connected the profile to a board."""
    return os.path.isfile(profile.parent / "joining.db")
