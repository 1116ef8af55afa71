"""Decrypts a service's secrets, code and data sets, and writes them as files."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from keyquorum_core.datasets.parts import DataSetParts
from keyquorum_core.datasets.software import SoftwareItem, SoftwareItems
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, StateError
from keyquorum_core.job.artifact import DecryptingReader, binding
from keyquorum_core.job.attachments import ITEMS, PRIVATE, SECRETS, SOFTWARE, Secret, read_secrets
from keyquorum_core.job.bundle import BundleLimits, read_bundle
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.private import reveal
from keyquorum_core.job.service import MAX_BUNDLE, PACKAGES_MOUNT
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_gpu_worker.data.download import load_data_set
from keyquorum_gpu_worker.data.streaming.mounting import mount_data_set
from keyquorum_gpu_worker.jobs.environment.items import fetch_items
from keyquorum_gpu_worker.sandbox import fuse
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_gpu_worker.services.settings import FileAccess, Placement
from keyquorum_runtime.system.logs import logger


@dataclass(frozen=True, slots=True, repr=False)
class ServiceContents:
    """A decrypted bundle. ``code`` has the bytes of each file, and whether it is executable."""

    secrets: Mapping[str, Secret]
    code: Mapping[str, tuple[bytes, bool]]
    manifest: Manifest
    """With its private part, if it has one."""
    items: tuple[SoftwareItem, ...] = ()
    """The wheels that are not in ``code``."""


def open_bundle(bundle: bytes, root: bytes, manifest: Manifest, service: JobBinding) -> ServiceContents:
    """Raises ``ARTIFACT``, ``BUNDLE``, and ``DIGEST`` unless the files are exactly the manifest's subjects."""
    key, limits = service.key_from(root).purpose_key("bundle"), BundleLimits(max_total_bytes=MAX_BUNDLE)
    with DecryptingReader(key, io.BytesIO(bundle), binding(service.job_id, "bundle")) as reader:
        files = {each.name: (each.reader.readall(), each.executable) for each in read_bundle(reader, limits)}
    if manifest.options.private:
        manifest = reveal(manifest, files.pop(PRIVATE, (b"", False))[0])
    has_items = manifest.options.blocks or manifest.options.sources
    items = SoftwareItems.parse(files.pop(ITEMS, (b"", False))[0]).items if has_items else ()
    digests = {name: hashlib.sha256(data).hexdigest() for name, (data, _) in files.items()}
    expected = {each.name: each.sha256 for each in manifest.subjects}
    # ServicePackages compares the wheels that come from elsewhere.
    if manifest.options.packages and PACKAGES_MOUNT in manifest.options.data:
        expected = {name: digest for name, digest in expected.items() if not name.startswith(SOFTWARE)}
    for item in items:
        expected.pop(item.name, None)
    if digests != expected or SECRETS not in files:
        raise RefusedError(Reason.DIGEST, "the service's files are not those that its manifest names")
    return ServiceContents(read_secrets(files.pop(SECRETS)[0], manifest.service.secrets), files, manifest, items)


def placements(manifest: Manifest, listed: Sequence[Placement] | None, access: FileAccess) -> Sequence[Placement]:
    """The ``listed`` files, or else all. Raises ``NOT_FOUND`` for one that the service does not have."""
    known = [Placement("secret", name, f"secrets/{name}", access) for name in manifest.service.secrets]
    known += [Placement("data", mount[1:], f"data{mount}", access) for mount in manifest.options.data]
    for wanted in listed or ():
        names = [each.name for each in known if each.kind == wanted.kind]
        if wanted.name not in names:
            message = f"service {manifest.service.name} has no {wanted.kind} {wanted.name}"
            raise StateError(Reason.NOT_FOUND, message, expected=", ".join(names), next_step="Correct agent.toml.")
    return known if listed is None else listed


async def write_files(
    top: Path,
    files: Sequence[Placement],
    contents: ServiceContents,
    parts: DataSetParts,
    leasing: Leasing,
    failed: Callable[[KeyquorumError], None],
) -> None:
    """Create ``top``. Other users can enter it only when all files are complete and have their modes.

    ``failed`` gets the later errors of data sets that are streamed, and must end the service."""
    manifest = leasing.manifest
    os.mkdir(top, 0o700)
    for each in files:
        target = top / each.path
        target.parent.mkdir(parents=True, exist_ok=True)
        if each.kind == "secret":
            target.write_bytes(contents.secrets[each.name].value)
        else:
            number = 1 + manifest.options.data_sets.index(manifest.options.data[f"/{each.name}"])
            header = parts.headers[number]
            if manifest.options.stream and f"/{each.name}" != PACKAGES_MOUNT:
                await mount_data_set(
                    leasing.link,
                    leasing.config,
                    leasing.binding.job_id,
                    header,
                    parts.key(number),
                    target,
                    mount=fuse.mount,
                    user=None if each.access.owner < 0 else each.access.owner,
                    group=None if each.access.group < 0 else each.access.group,
                    mode=each.access.mode,
                    until=manifest.not_after,
                    waits=_wait,
                    failed=failed,
                )
                continue
            await load_data_set(
                leasing.link,
                leasing.config,
                leasing.binding.job_id,
                header,
                parts.key(number),
                target,
                threads=os.process_cpu_count() or 1,
                until=manifest.not_after,
                waits=_wait,
            )
        _hand_over(target, each.access)
    os.chmod(top, 0o755)  # noqa: S103 - each file has its own mode


def _wait(error: KeyquorumError) -> None:
    logger().warning("waiting for a data set or for packages", **error.as_dict())


async def write_wheels(top: Path, contents: ServiceContents, leasing: Leasing, user: int | None) -> None:
    """Add the wheels that are not in the bundle to the code in ``top``."""
    await fetch_items(leasing.link, leasing.binding.job_id, contents.manifest, contents.items, top, user, _wait)


def write_code(top: Path, contents: ServiceContents, access: FileAccess) -> None:
    top.mkdir()
    for name, (data, executable) in contents.code.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).touch(0o700 if executable else 0o600)
        (top / name).write_bytes(data)
    _hand_over(top, access)


def _hand_over(target: Path, access: FileAccess) -> None:
    """Users who may read a folder or a program may also enter or execute it."""
    for path in (*target.rglob("*"), target):
        path.chmod(access.mode | ((access.mode & 0o444) >> 2 if path.stat().st_mode & 0o100 else 0))
        os.chown(path, access.owner, access.group)
