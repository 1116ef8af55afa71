"""Gives a job a root folder that contains only what it may use. Everything is read-only except the job's own folders.

The calling process must be alone in its mount namespace. All mount points are made in an empty file system, the
*skeleton*. With an image, the skeleton is the upper layer of an overlay. Its folders hide the image's links of the same
name, so an image cannot redirect a mount.

A read-only mount does not stop a connection to a UNIX socket in it. Landlock does from ABI 9 on. With older kernels,
the machine's folders are shown through overlays, in which a socket is only a name without a listener.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from keyquorum_gpu_worker.sandbox import kernel

PRIVATE = ("/tmp", "/dev/shm")  # noqa: S108 - the job gets its own empty, limited file systems there
TERMINALS = "/dev/pts"
_STAGE = "/dev"  # it exists everywhere, and no job sees it as a whole
_SKELETON, _EMPTY, _ROOT = (f"{_STAGE}/{name}" for name in ("skeleton", "empty", "root"))
_WITHOUT_SOCKETS = ("/proc", "/sys")
_INTERPRETER = re.compile(rb"#![ \t]*([^ \t\n\0]+)")
_SCRIPT_BYTES = 256  # Linux reads no more to find a script's interpreter
_MOST_INTERPRETERS = 8  # Linux follows fewer
_LINKS = {
    "/dev/fd": "/proc/self/fd",
    "/dev/stdin": "fd/0",
    "/dev/stdout": "fd/1",
    "/dev/stderr": "fd/2",
    "/dev/ptmx": "pts/ptmx",
}


@dataclass(frozen=True, slots=True)
class FileSystemView:
    """The files that a job sees. The keys of the mappings are paths in the job."""

    machine: Sequence[str]
    """Paths of this machine that keep their place. Missing ones are skipped."""
    readable: Mapping[str, str]
    writable: Mapping[str, str]
    texts: Mapping[str, str]
    """Small files with their contents. Scripts are executable."""
    image: str
    """A folder that becomes the root, or empty."""
    private_bytes: int
    """The size of each :data:`PRIVATE` folder."""


def replace_root(view: FileSystemView, *, hide_sockets: bool) -> bool:
    """Replace the root folder. Returns False if ``hide_sockets`` was asked for, but the kernel cannot do it.

    Raises :class:`OSError` if it fails in the middle. The job must then not run.
    """
    kernel.make_mounts_private()
    shown = [path for path in view.machine if path not in view.texts and os.path.exists(path)]
    links = {link: os.readlink(link) for path in shown for link in _links(path)} | _LINKS
    machine = _outermost(map(os.path.realpath, shown))
    filtered = [path for path in machine if hide_sockets and not inside(path, _WITHOUT_SOCKETS)]
    filtered += [point for point in _mount_points() if inside(point, filtered)]  # an overlay shows no inner mounts
    sources = {**{path: path for path in (*machine, *filtered)}, **view.readable, **view.writable}
    handles = {target: _handle(source) for target, source in sorted(sources.items())}
    _mount_root(view, handles, links)
    if sys.version_info >= (3, 15) and not view.image:
        _make_import_folders()
    hidden = True
    for target, handle in handles.items():
        if inside(target, PRIVATE) and not os.path.lexists(_ROOT + target):
            _make_place(_ROOT + target, handle)
        if target in filtered:
            hidden &= _mount_without_sockets(handle, _ROOT + target)
        else:
            kernel.bind_mount(handle, _ROOT + target)
        kernel.set_read_only(_ROOT + target, True, recursive=True)
        os.close(handle)
    _make_links(_ROOT, {link: target for link, target in links.items() if inside(link, PRIVATE)})
    kernel.move_root(_ROOT)
    kernel.set_read_only("/", True, recursive=True)
    for path in (*view.writable, *PRIVATE, TERMINALS):
        kernel.set_read_only(path, False, recursive=False)
    return hidden


def require_inner_program(program: str) -> None:
    """Raises :class:`OSError` if executing ``program`` would run this process's own file from a writable mount.

    /proc/self/exe still leads to the old root. A program that starts there could change that file's mode.
    """
    own = os.stat("/proc/self/exe")
    for _ in range(_MOST_INTERPRETERS):
        if not os.path.isfile(program):
            return
        if os.path.samestat(os.stat(program), own) and not os.statvfs(program).f_flag & os.ST_RDONLY:
            raise OSError(errno.EPERM, "the program or its interpreter is outside the sandbox")
        with open(program, "rb") as file:
            script = _INTERPRETER.match(file.read(_SCRIPT_BYTES))
        if script is None:
            return
        program = os.fsdecode(script[1])


def inside(path: str, folders: Iterable[str]) -> bool:
    """Whether ``path`` is one of the folders or below one."""
    return any(path == folder or path.startswith(folder.rstrip("/") + "/") for folder in folders)


def _mount_root(view: FileSystemView, handles: Mapping[str, int], links: Mapping[str, str]) -> None:
    """Mount the skeleton, the image and the job's private file systems at :data:`_ROOT`."""
    image = _handle(view.image) if view.image else None
    kernel.mount_tmpfs(_STAGE, mode=0o755, size=16 << 20)
    for path in (_EMPTY, _ROOT, *(_SKELETON + path for path in (*PRIVATE, TERMINALS, "/etc"))):
        os.makedirs(path)
    for target in _outermost(handles):
        _make_place(_SKELETON + target, handles[target])
    for path, text in view.texts.items():
        os.makedirs(os.path.dirname(_SKELETON + path), exist_ok=True)
        with open(_SKELETON + path, "wb") as file:
            file.write(text.encode())
            os.fchmod(file.fileno(), 0o755 if text.startswith("#!") else 0o644)
    _make_links(_SKELETON, links)
    handle = _handle(_SKELETON) if image is None else image
    if image is None:
        kernel.bind_mount(handle, _ROOT)
    else:
        kernel.mount_overlay(_SKELETON, handle, _ROOT)
    os.close(handle)
    for path in PRIVATE:
        kernel.mount_tmpfs(_ROOT + path, mode=0o1777, size=view.private_bytes)
    kernel.mount_terminals(_ROOT + TERMINALS)


def _make_import_folders() -> None:
    """Empty folders in place of editable packages. Python would report each missing one in the job's log."""
    for path in sys.path:
        if os.path.isdir(path) and os.path.realpath(path) == path:  # a link could lead out of the new root
            os.makedirs(_ROOT + path, exist_ok=True)


def _mount_without_sockets(handle: int, target: str) -> bool:
    """Returns False if it had to be mounted with its sockets."""
    if stat.S_ISDIR(os.fstat(handle).st_mode):
        try:
            kernel.mount_overlay(_EMPTY, handle, target)
        except OSError:
            kernel.bind_mount(handle, target)
            return False
    else:
        kernel.bind_mount(handle, target)
    return True


def _mount_points() -> list[str]:
    with open("/proc/self/mounts", "rb") as file:
        escaped = [line.split(b" ")[1] for line in file]
    points = (os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), each)) for each in escaped)
    return [point for point in points if os.path.isdir(point) or os.path.isfile(point)]


def _handle(path: str) -> int:
    return os.open(path, os.O_PATH | os.O_CLOEXEC)


def _outermost(paths: Iterable[str]) -> list[str]:
    """The distinct paths that are not inside another one of them."""
    out: list[str] = []
    for path in sorted(set(paths), key=len):
        if not inside(path, out):
            out.append(path)
    return out


def _make_place(path: str, handle: int) -> None:
    folder = stat.S_ISDIR(os.fstat(handle).st_mode)
    os.makedirs(path if folder else os.path.dirname(path), exist_ok=True)
    if not folder:
        os.close(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o644))


def _make_links(top: str, links: Mapping[str, str]) -> None:
    for link, target in links.items():
        if not os.path.lexists(top + link):
            os.makedirs(os.path.dirname(top + link), exist_ok=True)
            os.symlink(target, top + link)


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
