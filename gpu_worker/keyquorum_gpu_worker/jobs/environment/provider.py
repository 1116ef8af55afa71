"""Says which options of a manifest this worker supports, and sets them up for a job."""

from __future__ import annotations

import hashlib
import os
import platform
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.attachments import (
    IMAGE_CONFIG,
    MAX_DOCUMENT,
    PROJECT,
    SECRETS,
    SOFTWARE,
    ImageConfig,
    read_secrets,
)
from keyquorum_core.job.gpu_choice import GPU_FEATURES
from keyquorum_core.job.live_artifacts import RESUME_FEATURE
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.options import MANIFEST_FORMATS
from keyquorum_core.job.shared_fields import CHANNEL, SOURCE_FEATURE
from keyquorum_gpu_worker.jobs.environment.checks import ProbeOutcome, check_installers, check_network, check_sandbox
from keyquorum_gpu_worker.jobs.environment.driver import CDI_FOLDERS, PROGRAMS, GpuDriver, find_driver
from keyquorum_gpu_worker.jobs.environment.egress import Networks, Note, Relay
from keyquorum_gpu_worker.jobs.environment.project import project_variables
from keyquorum_gpu_worker.jobs.environment.software import install
from keyquorum_gpu_worker.jobs.environment.software_cache import Shelf
from keyquorum_gpu_worker.jobs.network.settings import NetworkSettings
from keyquorum_gpu_worker.jobs.plaintext import FileWriter, room_for_files
from keyquorum_gpu_worker.sandbox import fuse
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, remove_tree
from keyquorum_gpu_worker.sandbox.specification import PATH, Setup
from keyquorum_runtime.disk.files import read_bytes

ALWAYS = frozenset(
    {
        "env",
        "outputs",
        "packed",
        "project",
        "sealed_key",
        "folder_of",
        "blocks",
        "apart",
        "executables",
        "zstd",
        RESUME_FEATURE,
        *MANIFEST_FORMATS,
        *GPU_FEATURES,
    }
    | {platform.machine(), f"python-{sys.version_info.major}.{sys.version_info.minor}"}
)
"""The features that need nothing from the kernel."""
_CHECKED = frozenset({"secrets", "egress", "packages", "image", "data"})
_NOT_FROM_IMAGES = ("HOME", "TMPDIR", "CUDA_VISIBLE_DEVICES", "KEYQUORUM_OUTPUT", "KEYQUORUM_CHECKPOINT")
_CONFIG = "config.json"
_GROWTH = 5  # how much larger than its bundle a job's software can be, while it is installed


class Provider:
    """The features that one worker offers to its jobs. The properties block when they are first read."""

    def __init__(
        self,
        scratch: Path,
        worker: str,
        networks: Networks = (),
        cdi: Sequence[Path] = CDI_FOLDERS,
        network: NetworkSettings | None = None,
        sources: Sequence[str] = (),
    ) -> None:
        self.network = network or NetworkSettings()
        self.scratch = scratch
        self.networks = networks
        self.shelf = Shelf(scratch, worker)
        self._cdi = cdi
        self._sources = {SOURCE_FEATURE + source for source in sources}

    @cached_property
    def _checked(self) -> tuple[dict[str, object], list[ProbeOutcome]]:
        return check_sandbox(self.scratch)

    def try_installers(self) -> None:
        """Offer packages and images only if a sample of each is installed and runs. This blocks."""
        layers, checks = self._checked
        self._checked = layers, check_installers(self.scratch, checks)
        vars(self).pop("_on_one_machine", None)

    @property
    def layers(self) -> dict[str, object]:
        """The protections that confine jobs here. Raises :class:`RefusedError` (``SANDBOX``)."""
        return self._checked[0]

    @property
    def checks(self) -> list[ProbeOutcome]:
        return self._checked[1]

    @cached_property
    def nodes(self) -> ProbeOutcome:
        """Whether this machine can be one of several of a job."""
        return check_network(self.network, self.layers)

    @cached_property
    def driver(self) -> GpuDriver | None:
        return find_driver(self._cdi)

    @cached_property
    def _on_one_machine(self) -> frozenset[str]:
        proved = {check.name for check in self.checks if check.ok} & _CHECKED
        if "egress" in proved:
            proved.add("channel")
        if "data" in proved:
            with ScratchFolder(self.scratch, None) as folder:
                proved |= {"stream"} if fuse.works(folder.path / "data") else set()
        return frozenset({*ALWAYS, *proved, *self._sources, *(["cdi"] if self.driver else [])})

    @property
    def features(self) -> frozenset[str]:
        """The words of ``Manifest.needs`` that this machine supports."""
        return self._on_one_machine | ({"nodes"} if self.nodes.ok else set())

    def require(self, manifest: Manifest) -> None:
        """Raise :class:`RefusedError` (``UNSUPPORTED``) unless the job can run here. This blocks."""
        if manifest.needs <= ALWAYS or manifest.needs <= self._on_one_machine:  # each check takes time
            return
        if missing := manifest.needs - self.features:
            raise RefusedError(
                Reason.UNSUPPORTED,
                f"this worker does not support {' and '.join(sorted(missing))}",
                expected=", ".join(sorted(manifest.needs)),
                actual=", ".join(sorted(self.features)),
            )


class Environment:
    """The environment of one job. Call :meth:`close` before the job's folder is removed.

    Without ``shared``, the job gets no software of an earlier job, and leaves none to a later one.
    """

    def __init__(
        self,
        provider: Provider,
        manifest: Manifest,
        folder: ScratchFolder,
        user: int | None,
        stop: threading.Event,
        note: Note,
        *,
        shared: bool = True,
    ) -> None:
        self._shared = shared
        self._provider = provider
        self._manifest = manifest
        self._folder = folder
        self._user = user
        self._stop = stop
        self._note = note
        self._relays = {
            each: Relay(each, provider.networks, note) for each in manifest.options.egress if each != CHANNEL
        }
        self._software = provider.shelf.take(manifest.software_digest, user) if shared else None
        self.cached = self._software is not None
        """Whether the job's packages or image are installed already."""

    @property
    def to_install(self) -> bool:
        """Whether the job has packages or an image that are not installed yet."""
        return self._software is None and bool(self._manifest.software_id)

    def make_room(self, bundle_bytes: int) -> None:
        """Remove other jobs' software if this job may need the space. This blocks."""
        self._provider.shelf.make_room(_GROWTH * bundle_bytes + (self._manifest.resources.least.output_mib << 20))

    def install(self, log: bytearray) -> ScratchFolder | None:
        """The job's packages or image, which the first call installs. It blocks and raises as :meth:`complete`."""
        if self.to_install:
            self._software = self._install(log)
        return self._software

    def complete(self, setup: Setup, log: bytearray) -> Setup:
        """Add the manifest's options to ``setup``, after the bundle was unpacked. This blocks.

        Raises :class:`KeyquorumError`. The messages of a failed installation are then in ``log``.
        """
        options = self._manifest.options
        setup = replace(
            setup,
            variables={**options.env, **setup.variables},
            egress={destination: relay.serve for destination, relay in self._relays.items()} | dict(setup.egress),
        )
        if not options.image and (self._folder.work / PROJECT).is_dir():
            setup = replace(setup, variables=project_variables(str(self._folder.work), setup.variables))
        if software := self.install(log):
            self._note("software", {"name": options.image or options.packages, "cached": int(self.cached)})
            root = software.work
            if not options.image:
                setup = replace(setup, python=root / "bin" / "python", readable=(*setup.readable, root))
            else:
                setup = self._in_image(setup, root, self._image(software.path / _CONFIG))
        return self._with_secrets(setup) if options.secrets else setup

    def close(self) -> None:
        """End the job's connections. Its software is kept, unless the job was stopped or its lease has expired."""
        for relay in self._relays.values():
            relay.close()
        if self._software is not None and (self._stop.is_set() or not self._shared):
            self._software.remove()
        elif self._software is not None:
            self._provider.shelf.put(self._manifest.software_id, self._manifest.software_digest, self._software)

    def _image(self, path: Path) -> ImageConfig:
        config, expected = read_bytes(path, "the image's configuration", MAX_DOCUMENT), self._manifest.options.image
        if (actual := f"sha256:{hashlib.sha256(config).hexdigest()}") != expected:
            raise RefusedError(Reason.DIGEST, "the manifest names another image", expected=expected, actual=actual)
        return ImageConfig.parse(config)

    def _install(self, log: bytearray) -> ScratchFolder:
        source, config = self._folder.path / SOFTWARE, self._folder.path / IMAGE_CONFIG
        image = self._image(config) if self._manifest.options.image else None
        room = room_for_files(self._folder, self._manifest)
        with ExitStack() as unfinished:
            software = unfinished.enter_context(ScratchFolder(self._provider.scratch, self._user))
            if image is not None:
                FileWriter(software.path, None).write(_CONFIG, [config.read_bytes()])
            install(source, image, software, room, self._user, self._stop, log)
            remove_tree(source)
            unfinished.pop_all()
        return software

    def _in_image(self, setup: Setup, root: Path, image: ImageConfig) -> Setup:
        variables = {name: value for name, value in image.variables.items() if name not in _NOT_FROM_IMAGES}
        variables = {"PATH": PATH, **variables, **setup.variables}
        if self._manifest.resources.gpus and (driver := self._provider.driver):
            setup = replace(setup, driver=driver.files)
            variables |= driver.variables
            variables["PATH"] = ":".join(filter(None, (variables["PATH"], PROGRAMS)))
            variables["LD_LIBRARY_PATH"] = driver.library_path(root, variables.get("LD_LIBRARY_PATH", ""))
        start = image.folder if self._manifest.entrypoint == image.command else ""
        return replace(setup, image=root, variables=variables, start=start)

    def _with_secrets(self, setup: Setup) -> Setup:
        data = read_bytes(self._folder.path / SECRETS, "the file of secrets", MAX_DOCUMENT)
        secrets = read_secrets(data, self._manifest.options.secrets)
        writer, folder = FileWriter(self._folder.path, self._user), self._folder.path / "secrets"
        variables = {**setup.variables, "KEYQUORUM_SECRETS": str(folder)}
        for name, secret in secrets.items():
            writer.write(f"{folder.name}/{name}", [secret.value])
            variables[name] = os.fsdecode(secret.value if secret.variable else folder / name)
        return replace(setup, variables=variables, readable=(*setup.readable, folder))
