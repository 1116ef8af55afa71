"""Writes, reads and checks the files of backups and of recipients' keys (docs/spec/backup.md).

A file is written completely or not at all, and never replaces another one. A recipient's private key is in ``FILE``,
encrypted with a passphrase, and is kept away from custodians. Its public key is in ``FILE.pub``. Custodians encrypt
backups with it.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final

import grpc.aio

from keyquorum_core.backup.checks import BackupCheck, CheckedBackup
from keyquorum_core.backup.file import BackupReader, BackupStatement, fingerprint, open_statement
from keyquorum_core.crypto import keywrap
from keyquorum_core.crypto.hpke import RecipientKey, check_public
from keyquorum_core.crypto.suite_choice import require_not_withdrawn
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import canonical
from keyquorum_core.errors import KeyquorumError, Reason, StateError, UnavailableError
from keyquorum_core.operators.bulletin import MAX_BULLETIN_ENVELOPE, peek_bulletin
from keyquorum_core.operators.roster import open_roster
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.config import CustodianConfig, load_config
from keyquorum_custodian.decide.documents import Operators
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.operator.client import admin_channel
from keyquorum_protos.v1 import restoration_pb2 as pb
from keyquorum_protos.v1.restoration_pb2_grpc import BackupsStub
from keyquorum_runtime.disk.atomic import StagedFile, publish, write_staged
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.errors import from_rpc_error

RECIPIENT_PURPOSE: Final = "keyquorum/v1/backup-recipient"
_MAX_PUBLIC: Final = 2 << 20


def new_recipient(path: Path, passphrase: str, suite: str) -> str:
    """Write a new key pair to ``path`` and ``path``.pub. Returns its fingerprint. Raises ``EXISTS``, ``STORAGE``,
    ``UNSUPPORTED`` and ``PASSPHRASE``."""
    require_not_withdrawn(suite)
    key = RecipientKey.generate(suite)
    wrapped = keywrap.wrap(key.to_seed_bytes(), passphrase, purpose=RECIPIENT_PURPOSE)
    public = jcs.dumps({"format": RECIPIENT_PURPOSE, "hpke": base64.b64encode(key.public).decode()})
    with _new_files(path, path.with_name(f"{path.name}.pub")):
        write_staged(path, wrapped)
        write_staged(path.with_name(f"{path.name}.pub"), public)
    return fingerprint(key.public)


@contextlib.contextmanager
def _new_files(*paths: Path) -> Iterator[None]:
    for path in paths:
        if path.exists():
            raise StateError(
                Reason.EXISTS, f"{path} exists, and files are never overwritten", next_step="Use another file name."
            )
    try:
        yield
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE,
            f"{paths[0]} could not be written",
            actual=error.strerror,
            next_step="Check the folder, its permissions and the free space.",
        ) from None


def read_public(data: bytes) -> bytes:
    """Read the encoded HPKE key from a recipient's public file. Raises :class:`MalformedError`."""
    fields = canonical(data.rstrip(b"\n"), "recipient's public file", _MAX_PUBLIC)
    fields.literal("format", RECIPIENT_PURPOSE)
    public = fields.base64("hpke", max_bytes=_MAX_PUBLIC)
    fields.done()
    check_public(public)
    return public


def load_recipient(path: Path, passphrase: str) -> RecipientKey:
    """Read a recipient's private key file. Raises ``NOT_FOUND``, ``PASSPHRASE`` and :class:`MalformedError`."""
    wrapped = read_bytes(path, "the recipient's key file", _MAX_PUBLIC)
    return RecipientKey.from_seed_bytes(keywrap.unwrap(wrapped, passphrase, RECIPIENT_PURPOSE))


# -- writing -----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _partial(out: Path) -> Iterator[BinaryIO]:
    """Open a temporary file that becomes ``out`` when it is complete and on the disk."""
    with _new_files(out):
        staged = StagedFile(out, temporary=out.with_name(f".{out.name}.partial"))
        try:
            yield staged.file
            staged.finish()
            # The folder is not synced: that needs read access, which a drop folder for backups may not give.
            publish(staged.temporary, out, move="link", durable=False)
        finally:
            staged.discard()


def backup_stopped(
    directory: Path,
    passphrase: str,
    recipients: Sequence[bytes],
    out: Path,
    now: int,
    warn: Callable[[str], None] = lambda _: None,
) -> BackupStatement:
    """Back up a stopped custodian. Raises the errors of :meth:`Keystore.open` and :func:`write_backup`."""
    config = load_config(directory)
    store = Keystore.open(config.keystore, passphrase, module=config.pkcs11_module)
    try:
        for path in _waiting_documents(store, config):
            warn(f"the backup lacks {path}, which is not accepted yet. Start the custodian, and back it up again.")
        with _partial(out) as file:
            return write_backup(file, store, config, recipients, now)
    finally:
        store.close()


def _waiting_documents(store: Keystore, config: CustodianConfig) -> Iterator[Path]:
    """The files that are newer than the accepted documents, as after an `install` at a stopped custodian."""
    for path in sorted(set(config.path(config.bulletins).glob("*.json")) - {config.collateral}):
        accepted = store.bulletin(path.stem)
        with contextlib.suppress(KeyquorumError):  # the custodian would refuse it too
            saved = peek_bulletin(read_bytes(path, "a document", MAX_BULLETIN_ENVELOPE))
            if saved.kind == path.stem and (accepted is None or saved.version > accepted[0]):
                yield path


async def backup_running(directory: Path, recipients: Sequence[bytes], out: Path, address: str = "") -> BackupStatement:
    """Back up the running custodian of ``directory``. Raises its error, or ``UNAVAILABLE`` if it does not answer."""
    with _partial(out) as file:
        async for data in _pieces(directory, recipients, address):
            file.write(data)
        file.seek(0)
        reader = BackupReader(file)  # checks that all of the backup arrived
        reader.skip()
    return reader.statement


async def _pieces(directory: Path, recipients: Sequence[bytes], address: str) -> AsyncIterator[bytes]:
    async with admin_channel(directory, address) as (channel, what):
        try:
            async for piece in BackupsStub(channel).Make(pb.BackupRequest(recipients=recipients)):
                yield piece.data
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, what) from None


# -- reading ----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """Open a backup for reading. Raises ``NOT_FOUND`` and ``STORAGE``."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        raise StateError(Reason.NOT_FOUND, f"there is no backup at {path}") from None
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{path} cannot be read", actual=error.strerror) from None
    with file:
        yield file


def verify(path: Path, recipient: RecipientKey, operators: Operators | None) -> CheckedBackup:
    """Check everything in a backup without writing anything. With ``operators``, this includes their signatures on the
    roster. Raises the errors of :class:`BackupReader` and :class:`BackupCheck`."""
    with opened(path) as source:
        reader = BackupReader(source)
        check = BackupCheck(reader.opening.cluster, reader.opening.custodian)
        for record in reader.records(recipient):
            check.take(record)
        return check.finish(
            reader,
            operators.identities if operators is not None else None,
            operators.threshold if operators is not None else 1,
        )


def inspect(path: Path, roster: bytes | None, operators: Operators | None) -> tuple[BackupStatement, bool]:
    """Check a backup's structure and digests without a recipient's key. Returns its statement, and whether the
    custodian's signature was verified.

    The signature can only be verified with the ``roster`` at the time of the backup, and with the ``operators`` who
    signed that roster.
    """
    with opened(path) as source:
        reader = BackupReader(source)
        reader.skip()
    statement = reader.statement
    if roster is None or operators is None:
        return statement, False
    found = open_roster(
        roster, operators.identities, operators.threshold, statement.created_at, cluster=statement.cluster
    )
    return open_statement(reader.envelope, found.custodian(statement.custodian).identity), True
