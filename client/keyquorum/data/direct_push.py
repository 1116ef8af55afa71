"""Encrypts and uploads a file or folder in one step, with no copy on disk.

The header needs the body's digest, and the store takes blocks only after the header. So the source is encrypted twice
under one key: first to hash the blocks, then to upload them. A block whose digest has changed is never sent.

Until the version is committed, a note in the profile's ``state_dir`` has a random salt, from which the owner derives
that key again, as in :mod:`keyquorum.data.sealed.sealing`. Afterwards, only a quorum gives the key. A repeated push is
recognised by the version's ``content_tag``. That is a MAC under the pusher's private key, so the coordinator cannot
confirm a guess of the content.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from keyquorum.cluster.arguments import wrong
from keyquorum.cluster.files.locking import exclusive
from keyquorum.cluster.files.own_keys import ProfileKeys
from keyquorum.cluster.progress import ProgressCallback
from keyquorum.cluster.session import Session
from keyquorum.data.classifications import check_classification
from keyquorum.data.formats.threads import in_thread
from keyquorum.data.ledger_changes import DataSetChanges, PushIntent, name_in_use
from keyquorum.data.mailbox import publish_mailbox
from keyquorum.data.push_pull import uploader
from keyquorum.data.sealed.key_release import fetch_sealing_key
from keyquorum.data.sealed.sealing import HashedBody, Sealer, describe
from keyquorum.data.sealed.sources import Plaintext, has_changed
from keyquorum.data.sealed.statements import with_statement
from keyquorum.data.store import DataSet, Store, StoredDataSet
from keyquorum_core.changes.owners import VERSIONS_SINCE, ListedVersion
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.body import BLOCK_BYTES, MAGIC, encrypt_blocks, plaintext_before
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.datasets.sealing_key import SealingKey
from keyquorum_core.encoding.names import KEY_ID, SHA256_HEX, check
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, StateError, UnavailableError
from keyquorum_runtime.blocks.transfer import BlockTransfer
from keyquorum_runtime.disk.atomic import replace_file

_SALT: Final = slice(0, 32)
_FINGERPRINT: Final = slice(32, 64)
_DIGEST: Final = slice(64, 96)


@dataclass(frozen=True, slots=True)
class PushLabels:
    """What the caller says about the data. None means the value of the name's newest version."""

    name: str
    key: str | None = None
    classification: str | None = None
    export_control: str | None = None
    regions: Sequence[str] | None = None
    purposes: Sequence[str] | None = None


class DirectPush:
    """One push of plaintext."""

    def __init__(self, session: Session, source: Path, labels: PushLabels, progress: ProgressCallback) -> None:
        check(KEY_ID, labels.name, "name of a data set")
        if SHA256_HEX.fullmatch(labels.name):
            raise wrong("name", "a name that does not look like a digest", labels.name)
        self._session = session
        self._store = Store(session)
        self._source = source
        self._labels = labels
        self._progress = progress

    async def run(self, *, new_version: bool, connections: int, verify: bool) -> DataSet:
        """Raises the errors of :meth:`Client.data_push`."""
        session, name = self._session, self._labels.name
        plain = await asyncio.to_thread(_open_source, self._source, ProfileKeys.of(session.profile))
        owner, listing = await session.unlocked("owner"), await DataSetChanges.of(session)
        versions = await listing.versions(name)
        newest = versions[-1] if versions else None
        if newest is not None and new_version:
            session.profile.roster.require_at_least(VERSIONS_SINCE, f"a second version of {name}")
        elif newest is not None and not newest.content_tag:
            raise name_in_use(owner.name, name)
        about, to = await self._describe(newest, plain)
        with self._note(about) as note:
            state = await asyncio.to_thread(_resumed, note, plain)
            key = owner.identity.resume_key(state[: _FINGERPRINT.stop])
            body = await in_thread(partial(_hash, about, to, owner.identity, plain, key), self._progress)
            await self._discard(state[_DIGEST].hex(), body.header.digest, versions)
            tag = _content_tag(owner.identity, about, to.key_id, body.content_digest)
            if newest is not None and newest.content_tag == tag:
                with suppress(StateError):  # the store has lost it, or its epoch is erased
                    repeated = await self._store.name_again(newest.digest, new_version=True)
                    await self._discard(state[_DIGEST].hex(), newest.digest, versions)
                    return repeated.facts
                new_version = True
            if newest is not None and not new_version:
                raise name_in_use(owner.name, name)
            noted = state[: _FINGERPRINT.stop] + bytes.fromhex(body.header.digest)
            await asyncio.to_thread(replace_file, note, noted, mode=0o600)
            read = partial(_encrypted_block, self._source, plain, key, body)
            return await self._store.commit(
                body.header,
                PushIntent(new_version, tag, newest.version if newest else 0),
                store_body=uploader(
                    self._store,
                    body.header,
                    self._source,
                    read,
                    connections=connections,
                    verify=verify,
                    progress=self._progress,
                ),
                sealed_under=to.newest_roster,
                alongside=partial(publish_mailbox, session),
            )

    async def _describe(self, newest: ListedVersion | None, plain: Plaintext) -> tuple[DataSetDescription, SealingKey]:
        session, labels = self._session, await self._inherited_labels(newest)
        if not (labels.key and labels.classification):
            step = "Add --key and --classification (key= and classification= in Python)."
            message = f"the new data set {labels.name} needs a key and a classification"
            raise MalformedError(Reason.MALFORMED, message, next_step=step)
        owner = await session.unlocked("owner")
        await check_classification(session.connection("owner"), labels.classification)
        to = await fetch_sealing_key(session, labels.key)
        to.require_confirmed()
        limits = labels.export_control or "", labels.regions or (), labels.purposes or ()
        about = replace(describe(to, owner, labels.name, labels.classification, *limits), layout=plain.layout)
        signer, roster = owner.identity.public, session.profile.roster
        return await asyncio.to_thread(with_statement, about, self._source, plain, signer, roster), to

    async def _inherited_labels(self, newest: ListedVersion | None) -> PushLabels:
        """A new version must not lose a limit because its command leaves an option out."""
        given = self._labels
        if newest is None:
            return given
        stored = await self._stored(newest.digest)
        if stored is None:
            # The coordinator could hide the newest version, so that the next one has no limits.
            if given.regions is None or given.purposes is None or given.export_control is None:
                raise StateError(
                    Reason.NOT_FOUND,
                    f"the store lacks {given.name}@{newest.version}, so a new version cannot take its labels",
                    next_step=f"Run `keyquorum data remove {given.name}@{newest.version}`, and push with all labels.",
                )
            return given
        about = stored.header.description
        return PushLabels(
            given.name,
            given.key or newest.key_id,
            given.classification or about.classification,
            about.export_control if given.export_control is None else given.export_control,
            about.regions if given.regions is None else given.regions,
            about.purposes if given.purposes is None else given.purposes,
        )

    async def _stored(self, digest: str) -> StoredDataSet | None:
        try:
            return await self._store.get(digest)
        except StateError as error:
            if error.reason is not Reason.NOT_FOUND:
                raise
            return None

    async def _discard(self, interrupted: str, wanted: str, versions: Sequence[ListedVersion]) -> None:
        """Delete the upload of an ``interrupted`` push, unless it has become a version, or this push continues it."""
        if interrupted in ("", wanted, *(listed.digest for listed in versions)):
            return
        if (stored := await self._stored(interrupted)) is None:
            return
        began = self._session.clock()
        if stored.facts.complete:  # its change may still be on its way to the ledger
            await (await DataSetChanges.of(self._session)).remove(stored.header, by_name=False)
        await self._store.remove(stored.header, began)

    @contextmanager
    def _note(self, about: DataSetDescription) -> Iterator[Path]:
        """Reserve the note of this source and name. It is deleted after a success."""
        names = about.cluster, about.owner, about.name, str(self._source.absolute())
        subject = H("keyquorum/v1/push-note", *(ascii(name).encode() for name in names)).hex()
        note = self._session.profile.state_dir / "pushes" / subject
        with exclusive(note, f"push of {about.name}"):
            yield note
            note.unlink(missing_ok=True)
        note.with_name(f"{note.name}.lock").unlink(missing_ok=True)


def _open_source(source: Path, own_keys: ProfileKeys) -> Plaintext:
    if not (source.is_file() or source.is_dir()):
        step = "To encrypt a stream, use `keyquorum seal`, and push its output."
        raise UnavailableError(Reason.NOT_FOUND, f"{source} is not a file or a folder", next_step=step)
    plain = Plaintext(source, own_keys)
    with _reading(), plain.reader() as reader:
        if reader.read(len(MAGIC)) == MAGIC:
            step = "Push it without --name and labels, because it has its own."
            raise MalformedError(Reason.MALFORMED, f"{source} is sealed already", next_step=step)
    return plain


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{error.filename} can't be read", actual=error.strerror) from None


def _hash(
    about: DataSetDescription, to: SealingKey, owner: Identity, plain: Plaintext, key: bytes, report: ProgressCallback
) -> HashedBody:
    with _reading():
        return Sealer(about, to, owner, report).hash(plain, key)


def _resumed(note: Path, plain: Plaintext) -> bytes:
    """The salt, the source's fingerprint, and the digest of an interrupted push. A changed source gets a new salt."""
    saved = note.read_bytes() if note.exists() else b""
    salt = saved[_SALT] if saved[_FINGERPRINT] == plain.fingerprint else secrets.token_bytes(_SALT.stop)
    return salt + plain.fingerprint + saved[_DIGEST]


def _content_tag(pusher: Identity, about: DataSetDescription, key_id: str, content_digest: bytes) -> str:
    """Preparing the same table again gives a statement with another date, which makes no new version."""
    provenance = about.provenance and replace(about.provenance, statement_sha256="0" * 64)
    return pusher.content_tag(replace(about, provenance=provenance).payload(), key_id, content_digest).hex()


def _encrypted_block(
    source: Path, plain: Plaintext, key: bytes, body: HashedBody, transfer: BlockTransfer, index: int
) -> tuple[memoryview, bytes]:
    buffer = transfer.buffer()[:BLOCK_BYTES]
    with plain.reader() as reader, closing(encrypt_blocks(key, reader, [buffer], index)) as blocks:
        reader.skip(plaintext_before(index))
        block = next(blocks)
    # Two plaintexts under one nonce would show the coordinator how they differ.
    if transfer.layout.digest(index, block) != body.blocks[index]:
        raise has_changed(str(source))
    return block, body.blocks[index]
