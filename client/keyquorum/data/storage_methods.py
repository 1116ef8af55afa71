"""The client's methods that keep an owner's data available."""

from __future__ import annotations

import asyncio
import io
import logging
import os
from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path

from keyquorum.cluster.arguments import words, wrong
from keyquorum.cluster.inheritance import is_own
from keyquorum.cluster.progress import ProgressCallback, silent
from keyquorum.cluster.session import Session
from keyquorum.data.encryption import describe_own
from keyquorum.data.file_ids import note_path, registered_ids, unmatched
from keyquorum.data.ledger_changes import DataSetChanges
from keyquorum.data.mailbox import publish_mailbox
from keyquorum.data.name_resolution import (
    is_trusted,
    require_listed_key,
    warn_of_disputes,
    warn_of_other_values,
)
from keyquorum.data.notices import notify
from keyquorum.data.push_pull import pull, push, start_of_body
from keyquorum.data.sealed.key_release import rewrap_header
from keyquorum.data.store import DataSet, Store, StoredDataSet
from keyquorum.data.uses import require_unused, some_of
from keyquorum_core.datasets.body import CommittedBody
from keyquorum_core.datasets.reference import DataReference
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError
from keyquorum_core.job.data_notice import DEREGISTER, POSTPONE, REGISTER
from keyquorum_runtime.blocks.transfer import CONNECTIONS

_LOG = logging.getLogger("keyquorum")

_ONLY_NAME_REMOVED = (
    "Custodians knew this name. They have removed it and revoked its grants, but the store may"
    " still hold the ciphertext."
)


class StorageMethods:
    """Data sets in the coordinator's store, and notices that keep their epochs."""

    def __init__(self, session: Session) -> None:
        self._session = session

    async def data_push(
        self,
        path: str | os.PathLike[str],
        *,
        name: str | None = None,
        key: str | None = None,
        classification: str | None = None,
        export_control: str | None = None,
        regions: str | Sequence[str] | None = None,
        purposes: str | Sequence[str] | None = None,
        include: str | Sequence[str] | None = None,
        new_version: bool = False,
        connections: int = CONNECTIONS,
        verify: bool = False,
        progress: ProgressCallback | None = None,
    ) -> DataSet:
        """Upload a data set so that jobs can use it. Only the blocks that the store lacks are sent.

        With ``name``, ``path`` is a plain file or a folder, such as a Hugging Face snapshot. It is encrypted under
        ``key`` while it is uploaded, with no copy on disk. Labels that you omit are those of the name's newest version;
        a new name needs ``key`` and ``classification``. Without ``name``, ``path`` is a sealed file.

        ``hf://OWNER/MODEL@REVISION`` is downloaded with your ``hf`` command first. ``include`` has patterns of the
        files to download.

        If the name means other data, the call raises ``EXISTS`` unless you set ``new_version``. The earlier versions
        then stay available as ``NAME@N``. Repeating a push makes no second version: neither for the same sealed file,
        nor for the same content and labels as you gave the newest version.

        With ``verify``, every block is also read back, and altered blocks are replaced. Raises ``DIGEST`` if the file
        is damaged or changes, and ``UNSEAL`` if it was sealed for another cluster. It can also raise ``QUOTA`` and
        ``STORAGE``, and the errors of :func:`keyquorum.seal`.

        ``path`` can also be the digest of a stored data set. This restores the data set's name if a restored ledger has
        lost the record of the upload.
        """
        from keyquorum.data.hub import download_snapshot, is_on_hub

        if include and not is_on_hub(path):
            raise MalformedError(Reason.MALFORMED, "`include` selects only files of hf://OWNER/MODEL")
        if name is not None:
            from keyquorum.data.direct_push import DirectPush, PushLabels

            limits = words(regions, "regions"), words(purposes, "purposes")
            labels = PushLabels(name, key, classification, export_control, *limits)
            if is_on_hub(path):
                patterns = [include] if isinstance(include, str) else include or ()
                path = await asyncio.to_thread(download_snapshot, Path(path), patterns)
            direct = DirectPush(self._session, Path(path), labels, progress or silent)
            return await direct.run(new_version=new_version, connections=connections, verify=verify)
        has_labels = any(label is not None for label in (key, classification, export_control, regions, purposes))
        if has_labels or is_on_hub(path) or await asyncio.to_thread(os.path.isdir, path):
            step = "Add --name (name= in Python). A sealed file needs no name and no labels."
            raise MalformedError(Reason.MALFORMED, f"{os.fspath(path)} needs a name to be encrypted", next_step=step)
        if SHA256_HEX.fullmatch(digest := os.fspath(path)) and not await asyncio.to_thread(os.path.lexists, path):
            return (await Store(self._session).name_again(digest, new_version=new_version)).facts
        pushed = await push(
            Store(self._session),
            Path(path),
            connections=connections,
            verify=verify,
            progress=progress or silent,
            alongside=partial(publish_mailbox, self._session),
            new_version=new_version,
        )
        await self._note_path(Path(path))
        return pushed

    async def data_pull(
        self,
        name: str,
        out: str | os.PathLike[str],
        *,
        connections: int = CONNECTIONS,
        progress: ProgressCallback | None = None,
    ) -> DataSet:
        """Download a stored data set into the new sealed file ``out``. Repeating the call resumes an interrupted
        download.

        Use ``OWNER/NAME`` for a data set that another owner lets you decrypt.

        Raises ``NOT_FOUND`` or ``DIGEST`` if the store has lost or altered a block. It can also raise ``EXISTS`` and
        ``STORAGE``.
        """
        pulled = await pull(Store(self._session), name, Path(out), connections=connections, progress=progress or silent)
        await self._note_path(Path(out))
        return pulled

    async def _note_path(self, path: Path) -> None:
        if (header := await describe_own(self._session, path)) is not None:
            await note_path(self._session, path, header)

    async def data_sets(self) -> tuple[DataSet, ...]:
        """Return all versions of the owner's stored data sets, sorted by name and version. Logs a warning for those
        that no quorum confirms."""
        async with aclosing(Store(self._session).entries()) as entries:
            stored = [entry async for entry in entries]
        versions = await self._confirmed_versions(stored)
        listed = (entry.numbered(versions.get(entry.facts.digest, 0)) for entry in stored)
        return tuple(sorted(listed, key=lambda data_set: (data_set.name, data_set.version)))

    async def _confirmed_versions(self, stored: Sequence[StoredDataSet]) -> dict[str, int]:
        named = [entry for entry in stored if entry.facts.complete and not entry.facts.earlier_identity]
        descriptions = [entry.header.description for entry in named]
        versions = {entry.facts.digest: entry.claimed_version for entry in named}
        unconfirmed = await warn_of_other_values(self._session, descriptions, versions)
        await warn_of_disputes(self._session, descriptions)
        return {digest: version or 1 for digest, version in versions.items() if digest not in unconfirmed}

    async def data_set(self, name: str) -> DataSet:
        """Return the owner's stored data set with this name, ``NAME@N`` or digest. Raises ``NOT_FOUND``.

        A name means its newest version."""
        store = Store(self._session)
        entry = await store.get(name)
        if name.removeprefix("sha256:") == entry.facts.digest and entry.claimed_version:
            return entry.numbered((await self._confirmed_versions([entry])).get(entry.facts.digest, 0))
        return (await store.confirmed(name, entry, is_complete=entry.facts.complete)).facts

    async def data_remove(
        self, name: str, *, force: bool = False, end_grants: bool = True, all_versions: bool = False
    ) -> DataSet:
        """Delete a data set from the store, revoke its grants, and return its record.

        If the name has several versions, give ``NAME@N`` or set ``all_versions``; otherwise the call raises ``STATE``.
        The number of a removed version is never used again.

        Raises ``NOT_FOUND`` if there is no such data set. Without ``force``, raises ``STATE`` while a service or an
        unfinished job needs the data set. If ``end_grants`` is false, an active grant also causes that error. If the
        coordinator denies having a data set with this name, custodians still remove the name and revoke its grants, and
        the error says so.
        """
        reference, store = DataReference.parse(name), Store(self._session)
        if all_versions and (reference.version or SHA256_HEX.fullmatch(name.removeprefix("sha256:"))):
            raise wrong("name", "a name without a version, to remove all versions", name)
        try:
            entry = await store.get(name, earlier=True)
        except KeyquorumError as error:
            # The coordinator could deny that it has the data set, so that its grants continue.
            if force or error.reason is Reason.NOT_FOUND:
                listing = await DataSetChanges.of(self._session)
                if await listing.remove_name(name, end_grants=force or end_grants, all_versions=all_versions):
                    error.next_step = _ONLY_NAME_REMOVED
            raise
        listing = await DataSetChanges.of(self._session)
        by_name, doomed = name == entry.facts.name, [entry]
        if reference.version:
            if not await listing.has_removed(entry.header, reference.version):  # otherwise this call is a retry
                entry = await store.confirmed(name, entry)
        elif all_versions:
            async with aclosing(store.entries()) as entries:
                named = [other async for other in entries if other.facts.name == name]
            doomed = [other for other in named if not other.facts.earlier_identity] or doomed
        elif by_name:
            await listing.require_one_version(name)
        for version in () if force else doomed:
            await require_unused(store.connection, version.header, also_grants=not end_grants)
        # The coordinator could delay this command until the data set is pushed again. That registration must win.
        began = self._session.clock()
        is_inherited = False
        if entry.facts.earlier_identity:  # only that identity could change its list
            # A stale quorum could deny this transfer in a second answer, so that the grants go on.
            is_inherited = await listing.remove_earlier(entry.header)
        # The coordinator could delay this command until the caller has inherited the data set, and pushed it.
        if is_inherited or await is_own(self._session, entry.header.description.owner_identity):
            await listing.remove(entry.header, by_name=by_name, all_versions=all_versions)
        for version in doomed:
            await store.remove(version.header, began)
        return entry.facts

    async def data_rewrap(
        self, name: str, *, to_epoch: int | None = None, progress: ProgressCallback | None = None
    ) -> DataSet:
        """Move a stored data set to a later epoch, by default the newest. Only its header is replaced.

        Its digest stays the same, so grants, jobs and workers' caches stay valid. A name means only its newest version;
        :meth:`data_migrate` moves all of them.
        """
        store = Store(self._session)
        entry = await store.get(name)
        # The coordinator could send a removed data set, and leave the present one under a stolen epoch.
        entry = await store.confirmed(name, entry)
        await require_listed_key(self._session, entry.header, is_listed=entry.is_listed)
        if is_trusted(entry.header, await self._session.unlocked("owner")):
            header = await rewrap_header(self._session, entry.header, to_epoch, progress or silent)
        elif not entry.facts.complete:
            raise StateError(
                Reason.STATE,
                f"the upload of {entry.facts.name} is unfinished, so the key in its header cannot be checked",
                next_step=f"Finish the push, or run `keyquorum data remove {entry.facts.digest}`.",
            )
        else:
            # A former member could sign a header with another key, so that the real header's epoch is given up.
            check_key = partial(CommittedBody, body=io.BytesIO(await start_of_body(store, entry.header)))
            # It could also make a part that only a corrupt custodian opens.
            header = await rewrap_header(
                self._session, entry.header, to_epoch, progress or silent, check_key, renew=True
            )
        roster = None if header is entry.header else self._session.profile.roster
        return (await store.announce(header, rewrapped=True, sealed_under=roster)).numbered(entry.facts.version)

    async def data_register(self, key: str, epoch: int, files: Sequence[str]) -> None:
        """Tell the custodians that files depend on an epoch, so that only the operators can destroy it.

        ``files`` are ids from :meth:`data_ids` or :func:`keyquorum.derived_key_id`, or any SHA-256 digests in hex.
        Raises :class:`UnavailableError` (``NO_QUORUM``) if too few custodians confirm the registration, and
        :class:`StateError` (``KEY_STATE``) if it is too late.
        """
        await notify(self._session, key, epoch, REGISTER, files)

    async def data_deregister(self, key: str, epoch: int, files: Sequence[str] | None) -> None:
        """Undo :meth:`data_register` for these files. With None, undo it for all of this owner's files under the epoch.

        Derived keys count as files. If the key has a schedule, the epoch's retention time starts again.

        The ids are not checked, so use :meth:`data_ids` for any file that you received from someone else. If a file is
        registered by its ``content_id``, its ``file_id`` also works on the machine that encrypted or rewrapped it,
        unless the owner has had delegates or a transfer. Otherwise the call deregisters the other ids and raises
        ``UNSUPPORTED``. An id that matches no registration only logs a warning, so it is safe to repeat a call.
        """
        self._session.registered_keys.clear()
        if files is None:
            await notify(self._session, key, epoch, DEREGISTER)
        elif files:
            ids, error = await registered_ids(self._session, key, epoch, files)
            unknown: list[str] = []
            with suppress(KeyquorumError):  # the notice reports a bad argument, or a cluster that is away
                unknown = await unmatched(self._session, key, epoch, files)
            await notify(self._session, key, epoch, DEREGISTER, ids)
            if unknown:
                _LOG.warning(
                    "warning: nothing was registered under key %s epoch %d as %s. If a file was rewrapped, it can have"
                    " another epoch or id: run `keyquorum data deregister FILE`.",
                    *(key, epoch, some_of(unknown)),
                )
            if error is not None:
                raise error

    async def data_postpone(self, key: str, epoch: int, until: int) -> None:
        """Ask the custodians to retain an epoch until this time, in unix seconds and at most 366 days from now.

        A time of 0 withdraws the request. Raises the errors of :meth:`data_register`.
        """
        await notify(self._session, key, epoch, POSTPONE, until=until)
