"""Remembers the folder from which a service was made, so that it can be moved to a new epoch without other changes."""

from __future__ import annotations

import asyncio

from keyquorum.cluster.files.known_keys import KnownKeys, Location
from keyquorum.cluster.session import Session
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.services.folder import SERVICE_FILE
from keyquorum.services.record import ServiceRecord
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.attachments import SECRETS, SOFTWARE
from keyquorum_core.job.service import PACKAGES_MOUNT
from keyquorum_runtime.disk.files import read_bytes


def folder_digest(folder: JobFolder) -> str:
    """Covers a service's settings, its files, the names of its wheels, and the digests of its resolved data sets.

    It leaves out the secrets, because it is stored unencrypted. This blocks."""
    unread = {file.name: "0" * 64 for file in folder.files if file.name == SECRETS or file.name.startswith(SOFTWARE)}
    files = [[subject.name, subject.sha256] for subject in folder.subjects(unread)]
    data = {mount: digest for mount, digest in folder.settings.options.data.items() if mount != PACKAGES_MOUNT}
    settings = read_bytes(folder.root / SERVICE_FILE, SERVICE_FILE)
    return H("keyquorum/v1/service-folder", settings, jcs.dumps({"files": files, "data": data})).hex()


async def remember_folder(session: Session, folder: JobFolder, service: ServiceRecord) -> None:
    """Notes the folder of a new version in the profile's state."""
    try:
        digest = await asyncio.to_thread(folder_digest, folder)
    except KeyquorumError:  # the folder is gone already, and the service exists all the same
        return
    location = Location("service", str(folder.root), service.key_id, service.epoch, service.id, digest)
    await asyncio.to_thread(KnownKeys(session.profile.state_dir).note_location, location)
