"""Moves one thing to a key's newest epoch. Each move can be repeated after an interruption."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

from keyquorum.cluster.files.known_keys import KnownKeys, Location
from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.cluster.progress import silent
from keyquorum.cluster.session import Session
from keyquorum.data import encryption
from keyquorum.data.notices import notify
from keyquorum.data.sealed.key_release import fetch_sealing_key
from keyquorum.data.storage_methods import StorageMethods
from keyquorum.data.store import DataSet, stored_id
from keyquorum.jobs.folders.attachments.packages import wheels_for
from keyquorum.services.folder import read_service
from keyquorum.services.methods import ServiceMethods
from keyquorum.services.origin import folder_digest
from keyquorum.services.record import ServiceRecord
from keyquorum.sharing.grants.named_data import resolve
from keyquorum_core.encoding.names import SHA256_HEX, read_aloud
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.data_notice import DEREGISTER
from keyquorum_runtime.disk.outputs import replace_output


class Moves:
    """Moves things to the epoch with this number. Each method returns a sentence about what it has done."""

    def __init__(self, session: Session, epoch: int) -> None:
        self._session = session
        self._epoch = epoch
        self._known = KnownKeys(session.profile.state_dir)
        self._done = f"moved to epoch {epoch}"

    async def data_set(self, listed: DataSet, label: str, interrupted: Location | None) -> str:
        """``label`` is its name or ``NAME@N``. ``interrupted`` is the note of an earlier move that has not ended."""
        storage = StorageMethods(self._session)
        is_named = listed.complete and not SHA256_HEX.fullmatch(listed.name)
        # The coordinator could list a removed data set, and leave the present one under a stolen epoch.
        if is_named and (await storage.data_set(label)).digest != listed.digest:
            raise RefusedError(
                Reason.DIGEST,
                "the coordinator lists a data set that does not have this name",
                actual=listed.digest,
                next_step=f"Run `keyquorum data rewrap {label}`.",
            )
        note = interrupted or Location("stored", listed.digest, listed.key_id, listed.epoch)
        await asyncio.to_thread(self._known.note_location, note)
        await storage.data_rewrap(listed.digest, to_epoch=self._epoch)
        if note.epoch < listed.epoch:
            await notify(self._session, note.key_id, note.epoch, DEREGISTER, [stored_id(listed.digest)])
        await asyncio.to_thread(self._known.forget_location, note.kind, note.path)
        return self._done

    async def file(self, location: Location) -> str:
        await encryption.rewrap(self._session, Path(location.path), None, silent)
        return self._done

    async def service(self, newest: ServiceRecord, location: Location | None) -> str:
        """``location`` has the folder from which this machine made the ``newest`` version."""
        if location is None:
            raise StateError(
                Reason.NOT_FOUND,
                "this machine has no record of its folder",
                next_step="Run `keyquorum service update DIR`.",
            )
        own_keys = ProfileKeys.of(self._session.profile)
        folder = await asyncio.to_thread(read_service, Path(location.path), wheels_for, own_keys)
        folder = replace(folder, settings=await resolve(self._session, folder.settings))
        # A timer must not deploy work in progress.
        if await asyncio.to_thread(folder_digest, folder) != location.digest:
            raise StateError(
                Reason.STATE,
                f"the files, packages or data sets of {location.path} have changed since this version was made",
                next_step=f"To deploy them, run `keyquorum service update {location.path}`. To keep an earlier version"
                " of a data set, first write NAME@N in service.toml.",
            )
        await ServiceMethods(self._session).service_update(location.path, key=newest.key_id)
        return self._done

    async def sealing_key(self, location: Location) -> str:
        key = await fetch_sealing_key(self._session, location.key_id)
        await asyncio.to_thread(replace_output, Path(location.path), key.encoded)
        await asyncio.to_thread(self._known.note_location, replace(location, epoch=key.epoch))
        return f"replaced. Give it to your data producers, and tell them its fingerprint: {read_aloud(key.fingerprint)}"
