"""Installs a service's wheels with the code that installs a job's, in the sandbox (docs/spec/service.md)."""

from __future__ import annotations

import hashlib
import platform
import threading
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.service import PACKAGES_MOUNT
from keyquorum_gpu_worker.jobs.environment.provider import ALWAYS
from keyquorum_gpu_worker.jobs.environment.software import install
from keyquorum_gpu_worker.sandbox.memory import free_space
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, remove_tree


def require_python(manifest: Manifest) -> None:
    """Raises :class:`RefusedError` (``UNSUPPORTED``) if the wheels are for another Python or processor."""
    options = manifest.options
    if options.packages and not {options.packages, options.architecture} <= ALWAYS:
        python = ".".join(platform.python_version_tuple()[:2])
        raise RefusedError(
            Reason.UNSUPPORTED,
            # Only the message reaches the owner.
            f'the service\'s packages are for another machine: this one needs python = "{python}" and '
            f'architecture = "{platform.machine()}" in service.toml',
            expected=f"Python {platform.python_version()} on {platform.machine()}",
            actual=f"{options.packages} on {options.architecture}",
            next_step="Set `python` and `architecture` in service.toml, and create the service again.",
        )


class ServicePackages:
    """The virtual environments of one agent, in ``base``. A command can only read its environment, so a later version
    of the service with the same wheels uses it too. The methods block."""

    def __init__(self, base: Path) -> None:
        self._base = base
        self._installed: dict[str, ScratchFolder] = {}
        self._digests: dict[str, str] = {}
        """The ``software_digest`` of each version, by its nonce. A private manifest does not show it."""

    def has(self, manifest: Manifest) -> bool:
        """Whether the wheels of this version are installed. This and :meth:`provide` need the whole manifest."""
        self._digests[manifest.nonce] = manifest.software_digest
        return manifest.software_digest in self._installed

    def provide(self, top: Path, manifest: Manifest, user: int | None, stop: threading.Event, logs: bool) -> Path:
        """Return the version's virtual environment, and remove its wheels from ``top``, which has its code and data.

        Raises :class:`RefusedError`: ``DIGEST``, or ``JOB_FAILED``, with pip's messages only if ``logs`` allows that.
        """
        separate = PACKAGES_MOUNT in manifest.options.data
        source = top / (f"data{PACKAGES_MOUNT}" if separate else f"code/{SOFTWARE}")
        if not self.has(manifest):
            self._installed[manifest.software_digest] = self._install(source, manifest, user, stop, logs)
        if (wheels := source if separate else source.parent).exists():
            remove_tree(wheels)
        return self._installed[manifest.software_digest].work

    def keep_only(self, manifest: Manifest) -> None:
        """Remove the environments that this version does not use."""
        self._digests = {nonce: digest for nonce, digest in self._digests.items() if nonce == manifest.nonce}
        for digest in self._installed.keys() - self._digests.values():
            self._installed.pop(digest).remove()

    def _install(
        self, source: Path, manifest: Manifest, user: int | None, stop: threading.Event, logs: bool
    ) -> ScratchFolder:
        # Reviewers of the code see the subjects. A data set must not bring any other wheel.
        if _digests(source) != {each.name: each.sha256 for each in manifest.subjects if each.name.startswith(SOFTWARE)}:
            raise RefusedError(Reason.DIGEST, "the service's wheels are not those that its manifest names")
        self._base.mkdir(exist_ok=True)
        folder, log = ScratchFolder(self._base, user), bytearray()
        try:
            install(source, None, folder, free_space(folder), user, stop, log)
        except KeyquorumError as error:
            folder.remove()
            if error.reason is not Reason.JOB_FAILED:
                raise
            raise RefusedError(
                Reason.JOB_FAILED,
                "the service's packages could not be installed",
                actual=log[-600:].decode(errors="replace") if logs else error.actual,
                next_step="Run `keyquorum service try DIR` to see pip's messages.",
            ) from None
        return folder


def _digests(source: Path) -> dict[str, str]:
    out = {}
    for path in source.rglob("*"):
        if not path.is_dir():
            with path.open("rb") as file:
                out[f"{SOFTWARE}{path.relative_to(source)}"] = hashlib.file_digest(file, "sha256").hexdigest()
    return out
