"""Takes the wheels or the image of a job or service out of its bundle, so that each file is uploaded only once.

A file that a source in ``public_sources`` offers is not uploaded at all. The others become encrypted blocks, of which
only those are sent that the store lacks (docs/spec/software.md).
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
import time
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from threading import Lock
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum.cluster.progress import Progress, ProgressCallback, Stage
from keyquorum.cluster.session import Session
from keyquorum.jobs.folders.attachments.cache import noted_about
from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.wheel_hosts import PYPI, host_of
from keyquorum.jobs.folders.digests import digests_of
from keyquorum.jobs.folders.folder import JobFolder
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.jobs.software_secret import software_secret
from keyquorum.jobs.transfer import patient, waiting
from keyquorum.jobs.upload_turns import UploadTurn
from keyquorum_core.datasets.software import (
    PLAIN_BYTES,
    SOFTWARE_SINCE,
    SoftwareBlock,
    SoftwareItem,
    SoftwareItems,
    list_id,
    write_block_list,
)
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import Reason, RefusedError, UnavailableError
from keyquorum_core.job.attachments import ITEMS, SOFTWARE
from keyquorum_core.job.manifest import Subject
from keyquorum_protos.v1.software_pb2 import ReserveSoftwareRequest
from keyquorum_protos.v1.software_pb2_grpc import SoftwareStub
from keyquorum_runtime.blocks.software import LANES, SoftwareTransfer
from keyquorum_runtime.rpc.unverified import hint
from keyquorum_runtime.waiting import end_tasks
from keyquorum_runtime.web.public_software import find_wheel

STORED_BYTES: Final = 1 << 20
"""Less software stays in the bundle, because it is sent faster than it is looked up."""
_PART: Final = "software"
_LOOK_UPS: Final = 8
_LOG = logging.getLogger("keyquorum")


@dataclass(frozen=True, slots=True, repr=False)
class SoftwarePlan:
    """Where the worker finds each file of a folder's software. Make it with :meth:`of`."""

    files: Mapping[str, FolderFile] = field(default_factory=dict)
    digests: Mapping[str, str] = field(default_factory=dict)
    """The SHA-256 of each file."""
    items: tuple[SoftwareItem, ...] = ()
    """The files that are not in the bundle."""
    secret: bytes = b""

    @staticmethod
    async def of(
        session: Session, folder: JobFolder, settings: JobSettings, key_id: str, epoch: int, progress: ProgressCallback
    ) -> SoftwarePlan:
        """Reads the files that have changed, and asks the public sources and, once in an epoch, the custodians."""
        has_software = settings.options.packages or settings.options.image
        files = {file.name: file for file in folder.files if has_software and file.name.startswith(SOFTWARE)}
        if files and settings.public_sources:
            session.profile.roster.require_at_least(SOFTWARE_SINCE, "`public_sources`")
        if not files or settings.for_older_nodes:
            return SoftwarePlan()
        digests = await _for_each(partial(_sha256, count=_counting(files.values(), progress)), files.values(), LANES)
        look_up = partial(_public_item, digests=digests, allowed=settings.public_sources)
        public = await _for_each(look_up, files.values(), _LOOK_UPS)
        items = [item for item in public.values() if item is not None]
        if settings.public_sources and not items:
            _LOG.warning("warning: no wheel or layer is known to come from `public_sources`, so all are uploaded")
        private = [file for file in files.values() if public[file.name] is None]
        # A service's bundle has little room, so there the other files count too.
        counted = [file for file in folder.files if not public.get(file.name)] if settings.options.service else private
        if sum(file.size for file in counted) < STORED_BYTES or not any(file.size for file in private):
            return SoftwarePlan(files, digests, tuple(items))
        secret = await software_secret(session, key_id, epoch, settings)
        encrypt = partial(_stored_item, secret=secret, count=_counting(private, progress))
        items += (await _for_each(encrypt, private, LANES)).values()
        return SoftwarePlan(files, digests, tuple(items), secret)

    @property
    def _sizes(self) -> dict[bytes, int]:
        return {block.digest: block.size for item in self.items for block in item.blocks()}

    def with_options(self, settings: JobSettings) -> JobSettings:
        """The settings with the options ``blocks`` and ``sources``."""
        if not self.items:
            return settings
        blocks = list_id(write_block_list(self._sizes)) if self.secret else ""
        sources = tuple(sorted({item.source for item in self.items} - {""}))
        return replace(settings, options=replace(settings.options, blocks=blocks, sources=sources))

    def bundle(self, folder: JobFolder, subjects: Sequence[Subject]) -> tuple[JobFolder, tuple[Subject, ...]]:
        """The files of the bundle and their digests, with the list of items in place of the items."""
        if not self.items:
            return folder, tuple(subjects)
        listed, outside = SoftwareItems(self.items).payload(), {item.name for item in self.items}
        files = (*(file for file in folder.files if file.name not in outside), FolderFile.of(ITEMS, listed))
        return replace(folder, files=files), (*subjects, Subject(ITEMS, hashlib.sha256(listed).hexdigest()))

    async def upload(self, session: Session, progress: ProgressCallback, until: float) -> None:
        """Send the blocks that the store lacks. Tasks that share a state folder take turns, and so send each once."""
        if not self.secret:
            return
        sizes, connection = self._sizes, session.connection("owner")
        listed = write_block_list(sizes)
        waits = waiting(Stage.UPLOAD, sum(sizes.values()), progress)
        turn = UploadTurn(session.profile.state_dir, list_id(listed))
        try:
            await turn.take(_PART, progress)
            reserve = SoftwareStub(connection.channel).Reserve
            answer = hint(await connection.unary(reserve, ReserveSoftwareRequest(list=listed), waits=waits))
            missing = sizes.keys() & set(answer.missing)
            done, total = 0, sum(sizes[digest] for digest in missing)

            def sent(size: int) -> None:
                nonlocal done
                done += size
                turn.note_progress()
                progress(Progress(Stage.UPLOAD, done, total, part=_PART))

            if missing:
                owner, patience = (await session.unlocked("owner")).name, partial(patient, until)
                with closing(self._plaintexts(missing)) as plaintexts:
                    async with SoftwareTransfer(connection, owner, patience, waits, listed=list_id(listed)) as transfer:
                        await self._send(transfer, plaintexts, sent)
            else:
                stored = sum(sizes.values())
                progress(Progress(Stage.UPLOAD, stored, stored, f"{_PART}: stored already", _PART))
        finally:
            turn.give_back()

    async def _send(
        self,
        transfer: SoftwareTransfer,
        plaintexts: Iterator[tuple[str, SoftwareBlock, bytes]],
        sent: Callable[[int], None],
    ) -> None:
        reading = Lock()

        def encrypt_next() -> tuple[SoftwareBlock, bytes] | None:
            with reading:
                following = next(plaintexts, None)
            if following is None:
                return None
            name, planned, plaintext = following
            block, ciphertext = SoftwareBlock.encrypt(self.secret, plaintext)
            if block != planned:
                raise _changed(name)
            return block, ciphertext

        async def lane() -> None:
            while encrypted := await transfer.in_thread(encrypt_next):
                await transfer.write(*encrypted)
                sent(encrypted[0].size)

        lanes = [asyncio.create_task(lane()) for _ in range(LANES)]
        try:
            await asyncio.gather(*lanes)
        finally:
            await end_tasks(lanes)

    def _plaintexts(self, missing: set[bytes]) -> Generator[tuple[str, SoftwareBlock, bytes]]:
        """Each missing block once, with its file's name and its content."""
        for item in self.items:
            if any(block.digest in missing for block in item.blocks()):
                for plaintext, block in zip(_pieces(self.files[item.name]), item.blocks(), strict=True):
                    if block.digest in missing:
                        missing.remove(block.digest)
                        yield item.name, block, plaintext


async def _for_each[T](work: Callable[[FolderFile], T], files: Collection[FolderFile], threads: int) -> dict[str, T]:
    pool = ThreadPoolExecutor(threads, "keyquorum-software")
    try:
        results = await asyncio.gather(*(asyncio.wrap_future(pool.submit(work, file)) for file in files))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    return {file.name: result for file, result in zip(files, results, strict=True)}


def _counting(files: Collection[FolderFile], progress: ProgressCallback) -> Callable[[FolderFile], None]:
    """Reports each file that was read."""
    done, total, lock = 0, sum(file.size for file in files), Lock()

    def count(file: FolderFile) -> None:
        nonlocal done
        with lock:
            done += file.size
            progress(Progress(Stage.READ, done, total))

    return count


def _sha256(file: FolderFile, count: Callable[[FolderFile], None]) -> str:
    def read() -> bytes:
        digest = digests_of([file], lambda progress: None)[file.name]
        count(file)
        return bytes.fromhex(digest)

    return noted_about(file, "sha256", read).hex()


def _public_item(file: FolderFile, digests: Mapping[str, str], allowed: Sequence[str]) -> SoftwareItem | None:
    if file.in_registry is not None:
        registry, repository, _ = file.in_registry
        return SoftwareItem(file.name, file.size, b"", registry, repository) if registry in allowed else None
    if not file.name.endswith(".whl"):
        return None
    project, today = file.name.removeprefix(SOFTWARE).partition("-")[0], int(time.time() // 86400)

    def is_listed(index: str) -> bytes:
        return b"no" if find_wheel(index, project, digests[file.name]) is None else b"yes"

    for index in allowed:
        # The question shows the package's name. That is no secret if the wheel is from this host, or from PyPI.
        if file.hosts.isdisjoint((host_of(index), PYPI)):
            continue
        if noted_about(file, f"listed {index} {today}", partial(is_listed, index)) == b"yes":
            return SoftwareItem(file.name, file.size, source=index)
    return None


def _stored_item(file: FolderFile, secret: bytes, count: Callable[[FolderFile], None]) -> SoftwareItem:
    """The note has the blocks' keys, so it is encrypted."""
    cipher = AESGCM(H("keyquorum/v1/software-notes", secret))

    def read() -> bytes:
        pieces = _pieces(file) if file.in_registry is None else _verified(_pieces(file), *file.in_registry)
        references = SoftwareItem.references_to(SoftwareBlock.encrypt(secret, piece)[0] for piece in pieces)
        count(file)
        nonce = secrets.token_bytes(12)
        return nonce + cipher.encrypt(nonce, references, None)

    note = noted_about(file, f"blocks {H('keyquorum/v1/software-note', secret).hex()}", read)
    return SoftwareItem(file.name, file.size, cipher.decrypt(note[:12], note[12:], None))


def _pieces(file: FolderFile) -> Iterator[bytes]:
    """The content of each block."""
    try:
        with file.open() as opened:
            for start in range(0, file.size, PLAIN_BYTES):
                piece, length = b"", min(PLAIN_BYTES, file.size - start)
                while len(piece) < length and (more := opened.read(length - len(piece))):
                    piece += more
                if len(piece) < length:
                    raise _changed(file.name)
                yield piece
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{file.name} can't be read", actual=error.strerror) from None


def _verified(pieces: Iterator[bytes], registry: str, repository: str, digest: str) -> Iterator[bytes]:
    """The note about a registry's layer is kept by its digest, so it must not describe other bytes."""
    state = hashlib.sha256()
    for piece in pieces:
        state.update(piece)
        yield piece
    if (actual := f"sha256:{state.hexdigest()}") != digest:
        raise RefusedError(
            Reason.DIGEST, f"{registry} has sent another layer of {repository}", expected=digest, actual=actual
        )


def _changed(name: str) -> RefusedError:
    step = "Submit the job again when no program writes to its packages or image."
    return RefusedError(Reason.BUNDLE, f"{name} changed while the job was submitted", next_step=step)
