"""Builds a job's sandbox around its empty folder, while the worker still waits for the job's key.

The launcher takes all of its steps, but waits before the job's program. It gets the command and the variables only
then, because a private manifest has them in its bundle. It is used only if the job needs exactly this sandbox.
Otherwise it is ended, and the job gets a new one.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from dataclasses import replace
from pathlib import Path

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.sandbox import kernel, spare
from keyquorum_gpu_worker.sandbox.launcher import SandboxSpec
from keyquorum_gpu_worker.sandbox.processes import children_of, end_all
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from keyquorum_gpu_worker.sandbox.specification import Setup, choose_user, specify


class HeadStart:
    """A job's folder and user, and the launcher that waits in them. No other job may run until :meth:`close`."""

    def __init__(self, folder: ScratchFolder, user: int | None, spec: SandboxSpec, launcher: spare.Launcher) -> None:
        self.folder, self.user = folder, user
        self._spec = spec
        self._launcher: spare.Launcher | None = launcher

    @classmethod
    def begin(cls, scratch: Path, resources: Resources, setup: Setup) -> HeadStart | None:
        """None if no launcher is at hand, or if anything fails. The job's usual start then reports the error."""
        if not spare.has_copy():
            return None
        with contextlib.suppress(KeyquorumError, OSError), contextlib.ExitStack() as on_error:
            user = choose_user(scratch)
            folder = on_error.enter_context(ScratchFolder(scratch, user))
            spec = specify((), folder, resources, user, setup)
            begun = cls(folder, user, spec, launcher := spare.take())
            on_error.callback(begun.close)
            with launcher.spec:
                launcher.spec.write(replace(spec, waits=True).to_json())
            on_error.pop_all()
            return begun
        return None

    def take(self, spec: SandboxSpec) -> spare.Launcher | None:
        """The launcher, if it has this specification. It runs what :meth:`program` sends to its report."""
        # A sandbox that was built for other limits or files must not run the job.
        if replace(spec, arguments=(), environment=self._spec.environment) != self._spec:
            self._end_launcher()
        launcher, self._launcher = self._launcher, None
        return launcher

    def program(self, spec: SandboxSpec) -> bytes:
        """One line with the arguments, and the variables that the launcher does not have yet."""
        known = self._spec.environment
        further = {name: value for name, value in spec.environment.items() if known.get(name) != value}
        return json.dumps([spec.arguments, further]).encode() + b"\n"

    def close(self) -> None:
        """End the launcher unless it was taken, and remove the folder. A second call does nothing."""
        self._end_launcher()
        self.folder.remove()

    def _end_launcher(self) -> None:
        launcher, self._launcher = self._launcher, None
        if launcher is None:
            return
        spared = set(children_of(os.getpid())) - {launcher.pid}
        kernel.set_subreaper(True)
        try:
            with launcher.log, launcher.report, contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(launcher.pid, signal.SIGKILL)
            end_all(spared)
        finally:
            kernel.set_subreaper(False)
