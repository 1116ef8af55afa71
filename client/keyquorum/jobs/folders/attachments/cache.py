"""The user's cache: downloaded wheels, and notes on what large files contain. Its only secrets are encrypted."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.stamps import stamp_of
from keyquorum_core.errors import KeyquorumError
from keyquorum_runtime.disk.atomic import replace_file

_MOST_NOTES: Final = 4096  # a few for each wheel


def cache_folder(name: str) -> Path:
    """The folder may not exist yet."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "keyquorum" / name


def noted(path: Path, question: str, read: Callable[[], bytes]) -> bytes:
    """What ``read`` says about the file ``path``. It is not called again while the file is unchanged."""
    file = FolderFile(path.name, path.stat().st_size, lambda: path.open("rb"), origin=(str(path), 0))
    return noted_about(file, question, read)


def noted_about(file: FolderFile, question: str, read: Callable[[], bytes]) -> bytes:
    """As :func:`noted`, also for a file inside an archive or in a registry."""
    if file.in_registry is not None:
        place = stamp = file.in_registry[2]
    elif file.origin is not None and (stamp := stamp_of(file)):
        place = f"{file.origin[1]} {os.path.realpath(file.origin[0])}"
    else:
        return read()
    name = hashlib.sha256(os.fsencode(f"{question} {place}")).hexdigest()[:32]

    def note(answer: bytes) -> bytes:
        return hashlib.sha256(f"{stamp}\n".encode() + answer).digest() + answer

    with suppress(OSError, RuntimeError):  # also a user without a home
        found = (cache_folder("notes") / name).read_bytes()
        if found == note(found[32:]):  # otherwise the file has changed, or the note is damaged
            return found[32:]
    answer = read()
    if file.in_registry is not None or stamp_of(file) == stamp:
        with suppress(OSError, RuntimeError, KeyquorumError):  # the next call reads the file again
            folder = cache_folder("notes")
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(folder / name, note(answer), mode=0o600, durable=False)
            if len(os.listdir(folder)) > _MOST_NOTES:
                for old in sorted(folder.iterdir(), key=os.path.getmtime)[: -_MOST_NOTES // 2]:
                    old.unlink()
    return answer
