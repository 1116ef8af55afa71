"""Reads small files, with a limit for their size, and TOML. Finds out which places are folders on this machine."""

from __future__ import annotations

import stat
from pathlib import Path
from urllib.parse import unquote, urlsplit

from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError

_MAX_FILE = 16 << 20


def local_folder(place: str) -> Path | None:
    """The folder that ``place`` names, as a path or a ``file://`` URL. None if ``place`` is another URL.

    Raises :class:`MalformedError` for a ``file://`` URL of another machine, or without an absolute path.
    """
    if "://" not in place:
        return Path(place)
    parts = urlsplit(place)
    if parts.scheme != "file":
        return None
    if parts.netloc not in ("", "localhost") or not parts.path.startswith("/") or parts.query or parts.fragment:
        raise MalformedError(
            Reason.MALFORMED, "not the URL of a folder", expected="file:///absolute/path", actual=ascii(place[:200])
        )
    return Path(unquote(parts.path))


def read_bytes(path: Path, what: str, max_bytes: int = _MAX_FILE) -> bytes:
    """Read a file. ``what`` names it in errors, for example "the roster".

    Raises :class:`UnavailableError` if the file is missing (``NOT_FOUND``) or cannot be read (``STORAGE``), and
    :class:`MalformedError` if it is too large (``TOO_LARGE``).
    """
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        raise UnavailableError(
            Reason.NOT_FOUND, f"{what} is missing", expected=f"a file {path}", next_step="Check the file's path."
        ) from None
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, f"{what} cannot be read", expected=f"a readable file {path}", actual=error.strerror
        ) from None
    if len(data) > max_bytes:
        raise MalformedError(
            Reason.TOO_LARGE, f"{what} is too large", expected=f"at most {max_bytes} bytes", actual=f"more in {path}"
        )
    return data


def read_private(path: Path, what: str, max_bytes: int, harm: str) -> bytes:
    """Read a file with private keys, like :func:`read_bytes`.

    Raises :class:`RefusedError` (``ROLE``) if other users may read the file. The error says what they can do with the
    keys: ``harm`` completes the sentence "Anyone who has read it can …".
    """
    data = read_bytes(path, what, max_bytes)
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & 0o077:
        raise RefusedError(
            Reason.ROLE,
            f"other users may read {what} in {path}",
            expected="mode 0600",
            actual=f"mode {mode:04o}",
            next_step=f"Run `chmod 600 {path}`. Anyone who has read it can {harm}.",
        )
    return data
