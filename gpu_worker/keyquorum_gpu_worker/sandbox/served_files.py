"""Gives a job without a root folder of its own the files that it expects at fixed paths.

The supervisor opens them in the job's own folder instead: /dev/shm, data sets, and /etc/hosts with its like. All other
calls go back to the kernel, where Landlock decides. The supervisor is confined like the job, except that it may write
in /proc. For the job, it opens only the names of the job's own threads there.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from keyquorum_gpu_worker.sandbox import kernel
from keyquorum_gpu_worker.sandbox.namespaces import closed_ancestors
from keyquorum_gpu_worker.sandbox.notifications import Handler, SystemCall
from keyquorum_gpu_worker.sandbox.own_root import inside

SHARED_MEMORY = "/dev/shm"  # noqa: S108 - only the name; the files are in the job's folder
_THREAD_NAME = re.compile(r"/proc/(?:self|[0-9]+)/task/([0-9]+)/comm|/proc/(?:thread-self|self)/comm")
_PROCESS_NAMESPACE = re.compile(r"/proc/[0-9]+/ns/pid")
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW = -100, 0x100
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC


@contextlib.contextmanager
def opened_inside(path: str, folders: Sequence[str], *, follow: bool = True) -> Iterator[int]:
    """An O_PATH descriptor of ``path``. Raises :class:`PermissionError` unless the file is in one of the folders."""
    handle = os.open(path, os.O_PATH | os.O_CLOEXEC | (0 if follow else os.O_NOFOLLOW))
    try:
        # The job can make links to anywhere, so only the place of the opened file counts.
        if not inside(os.readlink(f"/proc/self/fd/{handle}"), folders):
            raise PermissionError(errno.EACCES, "outside of the job's folders")
        yield handle
    finally:
        os.close(handle)


def stand_ins(top: str, texts: Mapping[str, str], mounts: Sequence[str], *, other_user: bool = False) -> dict[str, str]:
    """Make ``texts``, and the parent folders of ``mounts`` that this machine lacks, in ``top``. Returns the places."""
    places = {}
    for path, text in texts.items():
        os.makedirs(os.path.dirname(top + path), exist_ok=True)
        with open(top + path, "w", encoding="utf-8") as file:
            file.write(text)
        places[path] = top + path
    for path in mounts:
        os.makedirs(top + path, exist_ok=True)
        parent = os.path.dirname(path)
        # A mount's path must not show what exists in a folder that the job's user cannot enter.
        while not os.path.exists(parent) or (other_user and closed_ancestors([parent])):
            places[parent] = top + parent
            parent = os.path.dirname(parent)
    return places


class ThreadNames:
    """Lets a job name its threads, which CUDA requires. ``proc`` is a descriptor of a writable /proc."""

    def __init__(self, proc: int) -> None:
        self._proc = proc

    def handlers(self, otherwise: Callable[[SystemCall, str, int, int], None] | None = None) -> dict[str, Handler]:
        """``otherwise`` answers for other files. It gets their path, the flags and the mode."""

        def handle(position: int, call: SystemCall) -> None:
            path, flags = call.path(position), call.integer(position + 1)
            named = _THREAD_NAME.fullmatch(path)
            if named and flags & _WRITES:
                self._open(call, int(named[1] or call.thread), flags)
            elif otherwise is not None:
                otherwise(call, path, flags, call.integer(position + 2))
            else:
                call.hand_back()

        return {"open": partial(handle, 0), "openat": partial(handle, 1)}

    def with_process_numbers(self) -> dict[str, Handler]:
        """Also answers CUDA's look at /proc/PID/ns/pid. In the machine's /proc, that number is another process."""

        def handle(position: int, call: SystemCall) -> None:
            if not _PROCESS_NAMESPACE.fullmatch(call.path(position)):
                call.hand_back()
                return
            own = os.open("self/ns/pid", os.O_PATH, dir_fd=self._proc)  # the job's namespace is the supervisor's
            try:
                call.write(position + 1, kernel.raw_stat(own))
            finally:
                os.close(own)
            call.succeed()

        return {**self.handlers(), "stat": partial(handle, 0), "newfstatat": partial(handle, 1)}

    def _open(self, call: SystemCall, thread: int, flags: int) -> None:
        # Only descendants are searched. The kernel also refuses a write from another process than the thread's own.
        pending = ["self"]
        while pending:
            for task in self._tasks(pending.pop()):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                    pending += self._text(f"{task}/children").split()
                    # This /proc may belong to the machine, and then has other numbers than the job.
                    if re.search(rf"^NSpid:.*\t{thread}$", self._text(f"{task}/status"), re.MULTILINE):
                        _give(call, os.open(f"{task}/comm", os.O_RDWR, dir_fd=self._proc), flags)
                        return
        call.fail(errno.ENOENT)

    def _tasks(self, process: str) -> list[str]:
        try:
            folder = os.open(f"{process}/task", os.O_RDONLY | os.O_DIRECTORY, dir_fd=self._proc)
        except (FileNotFoundError, ProcessLookupError):
            return []
        try:
            return [f"{process}/task/{name}" for name in os.listdir(folder)]
        finally:
            os.close(folder)

    def _text(self, path: str) -> str:
        with open(os.open(path, os.O_RDONLY, dir_fd=self._proc), encoding="utf-8", errors="replace") as file:
            return file.read()


class ServedFiles:
    """``mounts`` are read-only trees and ``places`` single files or folders, both by their paths in the job."""

    def __init__(self, shared: str, mounts: Mapping[str, str], places: Mapping[str, str], own: Sequence[str]) -> None:
        self._shared = shared
        self._mounts = mounts
        self._places = places
        self._own = own
        self._sources = [os.path.realpath(path) for path in (*mounts.values(), *places.values())]

    def handlers(self, *, modes: bool) -> dict[str, Handler]:
        """``modes`` says that the kernel would let the job change the modes of the worker's files."""
        out: dict[str, Handler] = {
            "unlink": partial(self._unlink, 0),
            "unlinkat": partial(self._unlink, 1),
            "link": partial(self._link, 0, 1),
            "linkat": partial(self._link, 1, 3),
        }
        if modes:
            out |= {"chmod": self._chmod, "fchmod": self._fchmod, "fchmodat": self._fchmodat}
        if self._mounts:
            out |= {
                "stat": partial(self._look, 0, lambda call, file: call.write(1, kernel.raw_stat(file))),
                "lstat": partial(self._look, 0, lambda call, file: call.write(1, kernel.raw_stat(file)), follow=False),
                "newfstatat": self._fstatat,
                "statx": self._statx,
                "statfs": partial(self._look, 0, lambda call, file: call.write(1, kernel.raw_statfs(file))),
                "chdir": partial(self._look, 0, _explain_chdir),
                "access": partial(self._look, 0, partial(_access, 1)),
                "faccessat": partial(self._look, 1, partial(_access, 2)),
                "faccessat2": partial(self._look, 1, partial(_access, 2)),
                "readlink": partial(self._look, 0, _no_link),
                "readlinkat": partial(self._look, 1, _no_link),
            }
            out |= dict.fromkeys(
                ("getxattr", "lgetxattr", "listxattr", "llistxattr"), partial(self._look, 0, _no_xattr)
            )
        return out

    def open(self, call: SystemCall, path: str, flags: int, mode: int) -> None:
        if shared := self._in_shared_memory(path):
            # Without O_NOFOLLOW, a link could make the supervisor open its own memory.
            _give(call, os.open(shared, flags | os.O_NOFOLLOW, mode & 0o700), flags)
        elif source := self._source(path):
            if flags & _WRITES:
                raise OSError(errno.EROFS, "read-only")
            with opened_inside(source, self._sources) as handle:
                _give(call, os.open(f"/proc/self/fd/{handle}", flags & (os.O_DIRECTORY | os.O_NONBLOCK)), flags)
        else:
            call.hand_back()

    def _in_shared_memory(self, path: str) -> str:
        folder, _, name = path.rpartition("/")
        if folder.rstrip("/") != SHARED_MEMORY or name in ("", ".", ".."):
            return ""
        if inside(self._shared, [path]):  # the job's own folder may be in the machine's /dev/shm
            return ""
        return f"{self._shared}/{name}"

    def _source(self, path: str) -> str:
        path = os.path.normpath(path)
        for target, source in self._mounts.items():
            if inside(path, [target]):
                return source + path.removeprefix(target)
        return self._places.get(path, "")

    def _unlink(self, position: int, call: SystemCall) -> None:
        if shared := self._in_shared_memory(call.path(position)):
            os.unlink(shared)
            call.succeed()
        else:
            call.hand_back()

    def _link(self, first: int, second: int, call: SystemCall) -> None:
        old, new = (self._in_shared_memory(call.path(position)) for position in (first, second))
        if old and new:
            os.link(old, new, follow_symlinks=False)
            call.succeed()
        else:
            call.hand_back()

    def _look(
        self, position: int, action: Callable[[SystemCall, int], None], call: SystemCall, *, follow: bool = True
    ) -> None:
        if source := self._source(call.path(position)):
            with opened_inside(source, self._sources, follow=follow) as handle:
                action(call, handle)
            call.succeed()
        else:
            call.hand_back()

    def _fstatat(self, call: SystemCall) -> None:
        follow = not call.integer(3) & _AT_SYMLINK_NOFOLLOW
        self._look(1, lambda call, file: call.write(2, kernel.raw_stat(file)), call, follow=follow)

    def _statx(self, call: SystemCall) -> None:
        follow = not call.integer(2) & _AT_SYMLINK_NOFOLLOW
        self._look(1, lambda call, file: call.write(4, kernel.raw_statx(file, call.integer(3))), call, follow=follow)

    def _chmod(self, call: SystemCall) -> None:
        self._set_mode(call, _seen_from(call, _AT_FDCWD, call.path(0)), call.integer(1))

    def _fchmod(self, call: SystemCall) -> None:
        self._set_mode(call, f"/proc/{call.thread}/fd/{call.integer(0)}", call.integer(1))

    def _fchmodat(self, call: SystemCall) -> None:
        self._set_mode(call, _seen_from(call, call.integer(0), call.path(1)), call.integer(2))

    def _set_mode(self, call: SystemCall, path: str, mode: int) -> None:
        with opened_inside(path, self._own) as handle:
            os.chmod(f"/proc/self/fd/{handle}", mode & 0o777)
        call.succeed()


def _seen_from(call: SystemCall, folder: int, path: str) -> str:
    """The supervisor's name for a path of the calling thread."""
    if not path:
        raise FileNotFoundError(errno.ENOENT, "no path")
    if path.startswith("/proc/self/"):
        return f"/proc/{call.thread}/{path.removeprefix('/proc/self/')}"
    return os.path.join(f"/proc/{call.thread}", "cwd" if folder == _AT_FDCWD else f"fd/{folder}", path)


def _give(call: SystemCall, descriptor: int, flags: int) -> None:
    try:
        call.give(descriptor, flags)
    finally:
        os.close(descriptor)


def _access(position: int, call: SystemCall, file: int) -> None:
    if call.integer(position) & os.W_OK:
        raise OSError(errno.EROFS, "read-only")
    if not os.access(f"/proc/self/fd/{file}", call.integer(position)):
        raise PermissionError(errno.EACCES, "not allowed")


def _no_link(call: SystemCall, file: int) -> None:
    raise OSError(errno.EINVAL, "data sets contain no links")


def _no_xattr(call: SystemCall, file: int) -> None:
    raise OSError(errno.ENOTSUP, "no extended attributes")


def _explain_chdir(call: SystemCall, file: int) -> None:
    os.write(2, b"[keyquorum: on a worker without namespaces, a data set cannot be the working folder; use its path]\n")
    raise OSError(errno.ENOTSUP, "only the kernel can change the working folder")
