"""Gives a job a root folder that contains only what it may read, for kernels without Landlock.

The calling process must be alone in its mount namespace. It sees the same paths as with Landlock, and nothing else is
there. Everything is read-only except the job's own folders.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator, Sequence

from keyquorum_gpu_worker.jail import kernel

__all__ = ["outermost", "replace_root"]


def replace_root(readable: Sequence[str], writable: Sequence[str], private: Sequence[str], private_bytes: int) -> None:
    """Replace the root folder. ``private`` folders are new, empty and limited to ``private_bytes`` each. Missing
    ``readable`` paths are skipped.

    Raises :class:`OSError` if it fails in the middle. The job must then not run.
    """
    kernel.make_mounts_private()
    shown = [path for path in (*readable, *writable) if os.path.exists(path)]
    places = {os.path.realpath(path): path for path in shown}
    handles = {path: os.open(path, os.O_PATH | os.O_CLOEXEC) for path in outermost(places)}
    links = {link: os.readlink(link) for path in shown for link in _links(path)}
    # The new root is built on the folder that contains the job's folders. It must not be one of the shown ones: a bind
    # mount would copy it, too.
    top = os.path.dirname(os.path.realpath(writable[0]))
    kernel.mount_tmpfs(top, mode=0o755, size=1 << 20)
    for path in private:
        os.makedirs(top + path, mode=0o755, exist_ok=True)
        kernel.mount_tmpfs(top + path, mode=0o1777, size=private_bytes)
    for path, handle in handles.items():
        _make_place(top + path, folder=stat.S_ISDIR(os.fstat(handle).st_mode))
        kernel.bind_mount(handle, top + path)
        os.close(handle)
    for link, target in links.items():
        if not os.path.lexists(top + link):
            os.makedirs(os.path.dirname(top + link), mode=0o755, exist_ok=True)
            os.symlink(target, top + link)
    kernel.move_root(top)
    kernel.set_read_only("/", True, recursive=True)
    for path in (*map(os.path.realpath, writable), *private):
        kernel.set_read_only(path, False, recursive=False)


def outermost(paths: Iterable[str]) -> list[str]:
    """The distinct paths that are not inside another one of them."""
    out: list[str] = []
    for path in sorted(set(paths), key=len):
        if not any(path == folder or path.startswith(folder.rstrip("/") + "/") for folder in out):
            out.append(path)
    return out


def _make_place(path: str, *, folder: bool) -> None:
    os.makedirs(path if folder else os.path.dirname(path), mode=0o755, exist_ok=True)
    if not folder:
        os.close(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o644))


def _links(path: str) -> Iterator[str]:
    """The symbolic links on the way to ``path``, each with its own parents resolved."""
    here = "/"
    parts = path.strip("/").split("/")
    for position, part in enumerate(parts):
        here = os.path.join(here, part)
        if os.path.islink(here):
            yield here
            target = os.path.normpath(os.path.join(os.path.dirname(here), os.readlink(here)))
            yield from _links(os.path.join(target, *parts[position + 1 :]))
            return
