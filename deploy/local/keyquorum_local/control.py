"""Lets a second command stop and start the processes of a running ``keyquorum up``.

Requests and answers are files in the cluster's folder, so only a user who can write there can send one.
"""

from __future__ import annotations

import fcntl
import json
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any, Final

from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_local.cluster import Cluster, Process
from keyquorum_local.layout import Layout
from keyquorum_runtime.disk.atomic import make_folder, replace_file

LOOK_SECONDS: Final = 0.2
_FOLDER: Final = "control"
_SHUT_DOWN: Final = "shut-down"


def _try_lock(file: IO[str], how: int) -> bool:
    try:
        fcntl.flock(file, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _lock_file(layout: Layout) -> IO[str]:
    make_folder(layout.root / _FOLDER)
    return (layout.root / _FOLDER / "lock").open("a")


@contextmanager
def supervising(layout: Layout) -> Iterator[None]:
    """Marks the cluster as running. Raises :class:`StateError` (``STATE``) if it runs already."""
    with _lock_file(layout) as lock:
        if not _try_lock(lock, fcntl.LOCK_EX):
            raise StateError(
                Reason.STATE,
                f"the cluster in {layout.root} is already running",
                next_step="Use that cluster, or choose another --dir. To restart a process, use --stop and --start.",
            )
        for left in (layout.root / _FOLDER).glob("*-*"):
            left.unlink(missing_ok=True)
        yield


def ask(layout: Layout, action: str, name: str) -> dict[str, object]:
    """Has the running cluster ``stop`` or ``start`` a process, and waits until it has. Raises its error."""
    request = layout.root / _FOLDER / f"{time.time_ns()}-{secrets.token_hex(4)}.request"
    answer = request.with_suffix(".answer")
    try:
        _require_running(layout)
        replace_file(request, json.dumps([action, name]).encode(), durable=False)
        while not answer.exists():
            _require_running(layout)
            time.sleep(LOOK_SECONDS / 2)
        found: dict[str, object] = json.loads(answer.read_text())
    finally:
        request.unlink(missing_ok=True)
        answer.unlink(missing_ok=True)
    if isinstance(error := found.get("error"), dict):
        raise error_from(error)
    return found


def error_from(fields: Mapping[str, Any]) -> StateError:
    """Rebuilds the error that another ``keyquorum up`` has reported as JSON."""
    texts = {name: fields[name] or None for name in ("expected", "actual")}
    return StateError(Reason(fields["reason"]), fields["message"], next_step=fields["next_step"], **texts)


def shut_down(layout: Layout) -> bool:
    """Stops the whole cluster, and waits until its processes have exited. Returns whether it was running."""
    with _lock_file(layout) as lock:
        was_running = False
        while not _try_lock(lock, fcntl.LOCK_SH):
            was_running = True
            (layout.root / _FOLDER / _SHUT_DOWN).touch()
            time.sleep(LOOK_SECONDS / 2)
        return was_running


def _require_running(layout: Layout) -> None:
    with _lock_file(layout) as lock:
        if _try_lock(lock, fcntl.LOCK_SH):
            raise UnavailableError(
                Reason.UNAVAILABLE,
                f"the cluster in {layout.root} is not running",
                next_step=f"Start it with: keyquorum up --detach --dir {layout.root}",
            )


class Supervisor:
    """Answers the requests for a started cluster. ``say`` gets a sentence for each process that stops or starts."""

    def __init__(self, cluster: Cluster, say: Callable[[str], None]) -> None:
        self._layout = cluster.layout
        self._processes = {each.name: each for each in cluster.processes}
        self._say = say

    def is_told_to_shut_down(self) -> bool:
        return (self._layout.root / _FOLDER / _SHUT_DOWN).exists()

    def look(self) -> None:
        """A process that has died stays stopped, so that people can see what the cluster does without it."""
        for process in self._processes.values():
            if process.popen is not None and not process.alive:
                process.stop()
                self._say(f"{process.name} stopped unexpectedly. Its log is {process.log}")
                self._say(f"To start it again: keyquorum up --dir {self._layout.root} --start {process.name}")
        for request in sorted((self._layout.root / _FOLDER).glob("*.request")):
            try:
                action, name = json.loads(request.read_text())
                answer = self._do(action, self._named(name))
            except KeyquorumError as error:
                answer = {"error": error.as_dict()}
            except (FileNotFoundError, ValueError, TypeError):  # it was withdrawn, or is not from `ask`
                answer = {}
            request.unlink(missing_ok=True)
            replace_file(request.with_suffix(".answer"), json.dumps(answer).encode(), durable=False)

    def _named(self, name: str) -> Process:
        if name not in self._processes:
            raise StateError(
                Reason.NOT_FOUND, "the cluster has no such process", expected=", ".join(self._processes), actual=name
            )
        return self._processes[name]

    def _do(self, action: str, process: Process) -> dict[str, object]:
        changed = process.alive != (action == "start")
        if changed:
            process.stop()
        if changed and action == "start":
            try:
                process.launch()
                process.wait_ready()
            except KeyquorumError:
                process.stop()
                raise
        if changed:
            self._say(f"{process.name} is ready (pid {process.pid})" if process.alive else f"{process.name} is stopped")
        pid = process.pid if process.alive else None
        return {"process": process.name, "running": pid is not None, "pid": pid, "changed": changed}
