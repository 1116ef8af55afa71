"""The ``Restoration`` service, with which a restored custodian proves that its data is up to date, and the ``Backups``
service, with which an operator makes backups."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from keyquorum_core.backup.file import BackupWriter
from keyquorum_core.backup.records import BackupBodyRecord
from keyquorum_core.backup.recovery_statements import TESTIMONY_VERSION
from keyquorum_core.errors import Reason, StateError
from keyquorum_custodian.backup.create import Snapshot
from keyquorum_custodian.backup.records import backups, destroyed_epochs, forget_backups, record_backup, unlisted
from keyquorum_custodian.decide.ceremonies.context import Offload
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import restoration_pb2 as pb
from keyquorum_protos.v1 import restoration_pb2_grpc as rpc
from keyquorum_runtime.rpc.retry import Backoff
from keyquorum_runtime.system.logs import logger

_Context = Any
_BATCH_BYTES = 256 << 10
_BATCH_RECORDS = 64


class RestorationService(rpc.RestorationServicer):
    """The calls of coordinators, who carry testimonies between a restored custodian and the others."""

    def __init__(self, node: CustodianNode) -> None:
        self._node = node

    async def Challenge(self, request: pb.ChallengeRequest, context: _Context) -> pb.ChallengeResponse:
        nonce, versions = self._node.restoration.challenge()
        return pb.ChallengeResponse(
            custodian=self._node.config.id,
            nonce=nonce,
            documents=[pb.DocumentVersion(kind=kind, version=version) for kind, version in versions.items()],
            testimony_version=TESTIMONY_VERSION,
        )

    async def Testify(self, request: pb.TestifyRequest, context: _Context) -> pb.TestifyResponse:
        held = {each.kind: each.version for each in request.documents}
        testimony, documents = self._node.restoration.testify(request.subject, request.nonce, held)
        return pb.TestifyResponse(testimony=testimony, documents=documents)

    async def Vouch(self, request: pb.VouchRequest, context: _Context) -> pb.VouchResponse:
        restoration = self._node.restoration
        proof = restoration.vouch(request.nonce, list(request.testimonies), list(request.documents), request.cosigned)
        return pb.VouchResponse(
            testified=proof.testified,
            lacking=[pb.EpochName(key_id=key_id, epoch=epoch) for key_id, epoch in proof.lacking],
            withheld=[pb.EpochName(key_id=key_id, epoch=epoch) for key_id, epoch in proof.withhold],
        )


class BackupsService(rpc.BackupsServicer):
    """The calls of this custodian's admin. It makes one backup at a time. ``work`` encrypts in another thread."""

    def __init__(self, node: CustodianNode, work: Offload) -> None:
        self._node = node
        self._work = work
        self._busy = False

    async def Make(self, request: pb.BackupRequest, context: _Context) -> AsyncIterator[pb.BackupPiece]:
        if self._busy:
            raise StateError(
                Reason.STATE,
                "another backup is already running",
                expected="one backup at a time",
                next_step="Wait until it ends, then try again.",
            )
        self._busy = True
        try:
            async for data in self._pieces(list(request.recipients)):
                yield pb.BackupPiece(data=data)
        finally:
            self._busy = False

    async def List(self, request: pb.ListBackupsRequest, context: _Context) -> pb.ListBackupsResponse:
        store = self._node.keystore
        return pb.ListBackupsResponse(
            backups=[
                pb.MadeBackup(
                    backup_id=each.backup_id,
                    sequence=each.sequence,
                    made_at=each.made_at,
                    epochs=[pb.EpochName(key_id=key_id, epoch=epoch) for key_id, epoch in each.epochs],
                )
                for each in backups(store)
            ],
            unlisted=unlisted(store),
            destroyed=[
                pb.EpochName(key_id=key_id, epoch=epoch)
                for key_id, epoch in destroyed_epochs(store, self._node.epochs.canaries())
            ],
        )

    async def Forget(self, request: pb.ForgetBackupsRequest, context: _Context) -> pb.ForgetBackupsResponse:
        forgotten = forget_backups(self._node.keystore, list(request.backup_ids), request.up_to)
        logger().warning("the operator reported deleted backups", backups=forgotten, up_to=request.up_to)
        return pb.ForgetBackupsResponse(forgotten=forgotten)

    async def _pieces(self, recipients: list[bytes]) -> AsyncIterator[bytes]:
        node, sink = self._node, _Pieces()
        snapshot = Snapshot(node.keystore, node.config, int(node.clock()))
        await self._wait_for_entries(snapshot)
        writer = await self._work(BackupWriter, sink, recipients, cluster=node.config.cluster, custodian=node.config.id)
        batch: list[BackupBodyRecord] = []
        for record in snapshot.records(recipients):  # reads the keystore, so it must run in the keystore's thread
            batch.append(record)
            if len(batch) >= _BATCH_RECORDS or sum(len(each.data) for each in batch) >= _BATCH_BYTES:
                await self._work(_add, writer, batch)
                batch = []
                for data in sink.take():
                    yield data
                await asyncio.sleep(0)
        await self._work(_add, writer, batch)
        self._require_not_erased(snapshot)
        sequence = record_backup(node.keystore, writer.opening.backup_id, snapshot.seeds_of, snapshot.now)
        statement = snapshot.statement(writer, sequence)
        await self._work(writer.finish, statement, node.keystore.identity())
        for data in sink.take():
            yield data
        logger().warning(
            "backup made", backup=statement.backup_id, sequence=statement.sequence, recipients=len(recipients)
        )

    async def _wait_for_entries(self, snapshot: Snapshot) -> None:
        """A coordinator can take lost leaves from a backup only if they reach its checkpoint."""
        backoff = Backoff(retries=4, first=0.25, factor=1.5)
        while snapshot.history is not None and not await asyncio.to_thread(snapshot.history.has_all_entries):
            if not await backoff.wait():
                return

    def _require_not_erased(self, snapshot: Snapshot) -> None:
        """Until a backup is recorded, no warning names it. The admin could take all copies of the seeds as deleted."""
        destroyed = set(destroyed_epochs(self._node.keystore, self._node.epochs.canaries()))
        for key_id, epoch in snapshot.seeds_of:
            if (key_id, epoch) in destroyed:
                raise StateError(
                    Reason.STATE,
                    f"epoch {epoch} of key {key_id} was destroyed during the backup",
                    next_step="Start the backup again.",
                )


def _add(writer: BackupWriter, records: list[BackupBodyRecord]) -> None:
    for record in records:
        writer.add(record)


class _Pieces:
    """A buffer between the backup's writer and the stream to the operator."""

    def __init__(self) -> None:
        self._written = bytearray()

    def write(self, data: memoryview, /) -> int:
        self._written += data
        return len(data)

    def take(self) -> list[bytes]:
        data, self._written = bytes(self._written), bytearray()
        return [data[start : start + (1 << 20)] for start in range(0, len(data), 1 << 20)]
