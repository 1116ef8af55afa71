"""Carries a service's large wheels as a data set, in a cluster that may still have nodes without stored software."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import tempfile
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path

from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.cluster.session import Session
from keyquorum.data.mailbox import publish_mailbox
from keyquorum.data.push_pull import push
from keyquorum.data.sealed.sealing import Sealer, describe
from keyquorum.data.store import Store
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.errors import RefusedError, StateError
from keyquorum_core.job.artifact import ciphertext_size
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.bundle import bundle_size
from keyquorum_core.job.manifest import Manifest, Subject
from keyquorum_core.job.service import MAX_BUNDLE, PACKAGES_MOUNT
from keyquorum_runtime.blocks.transfer import CONNECTIONS


class SealedWheels:
    """Call :meth:`add_to`, :meth:`push` when the service has passed its checks, and :meth:`close`."""

    def __init__(self, session: Session, to: SealingKey) -> None:
        self._session = session
        self._to = to
        self._temporary = tempfile.TemporaryDirectory()
        self._sealed = Path(self._temporary.name, "wheels.kqs")

    @staticmethod
    def are_needed(folder: JobFolder) -> bool:
        size = ciphertext_size(bundle_size((file.name, file.size) for file in folder.files))
        return folder.settings.for_older_nodes and bool(folder.settings.options.packages) and size > MAX_BUNDLE

    async def add_to(self, folder: JobFolder, latest: Manifest | None) -> JobFolder:
        """The same service, with the data set of its wheels. That of its ``latest`` version is used if it is equal."""
        digest = await self._reusable(folder, latest) if latest else None
        digest = digest or await asyncio.to_thread(self._seal, folder, await self._session.unlocked("owner"))
        options = replace(folder.settings.options, data={**folder.settings.options.data, PACKAGES_MOUNT: digest})
        return replace(folder, settings=replace(folder.settings, options=options))

    async def push(self, progress: ProgressCallback) -> None:
        if await asyncio.to_thread(self._sealed.exists):
            await self._session.require_unchanged(self._to.newest_roster, self._to.key_id, self._to.epoch)
            await push(
                Store(self._session),
                self._sealed,
                connections=CONNECTIONS,
                verify=False,
                progress=progress,
                sealed_under=self._to.newest_roster,
                alongside=partial(publish_mailbox, self._session),
            )

    def close(self) -> None:
        self._temporary.cleanup()

    async def _reusable(self, folder: JobFolder, latest: Manifest) -> str | None:
        digest, settings = latest.options.data.get(PACKAGES_MOUNT), folder.settings
        if digest is None or _wheels(await asyncio.to_thread(folder.subjects)) != _wheels(latest.subjects):
            return None
        try:
            stored = (await Store(self._session).get(digest)).facts
        except (StateError, RefusedError):  # it was removed, or an earlier owner has sealed it
            return None
        has_same_key = (stored.key_id, stored.epoch) == (self._to.key_id, self._to.epoch)
        labels = settings.classification, settings.export_control, set(settings.regions)
        has_same_labels = (stored.classification, stored.export_control, set(stored.regions)) == labels
        return digest if stored.complete and has_same_key and has_same_labels else None

    def _seal(self, folder: JobFolder, owner: LoadedKeys) -> str:
        settings, wheels = folder.settings, self._sealed.with_suffix("")
        for file in folder.files:
            if file.name.startswith(SOFTWARE):
                copy = wheels / file.name.removeprefix(SOFTWARE)
                copy.parent.mkdir(parents=True, exist_ok=True)
                with file.open() as source, copy.open("xb") as target:
                    shutil.copyfileobj(source, target)
        name = f"packages-{secrets.token_hex(6)}"
        about = describe(self._to, owner, name, settings.classification, settings.export_control, settings.regions)
        return Sealer(about, self._to, owner.identity, silent).seal(wheels, self._sealed).digest


def _wheels(subjects: Iterable[Subject]) -> dict[str, str]:
    return {file.name: file.sha256 for file in subjects if file.name.startswith(SOFTWARE)}
