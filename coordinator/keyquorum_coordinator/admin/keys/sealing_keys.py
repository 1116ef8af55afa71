"""Collects and stores the custodians' endorsements of each epoch's sealing key (docs/spec/data-set.md).

They are collected when an epoch is created, and again for each export, which moves the end date. For a custodian that
does not answer, its stored endorsement is used.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping

import grpc.aio
from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.keys.quorums import CertifiedEpochs
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.data.sealing_tables import EndorsementRow
from keyquorum_coordinator.storage.database import Database, KeyRow, RosterRow
from keyquorum_coordinator.storage.rosters import stored_previous_rules
from keyquorum_core.datasets.sealing_key import SealingKey, SealingKeyEndorsement, assemble
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.quorum import Quorum
from keyquorum_protos.v1 import custodian_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.system.logs import logger

_SECONDS = 5.0
_SETTLE = 1.0  # seconds
_MOST_SETTLES = 5
_KEY_BYTES = 4096  # more than a public key of any suite

_log = logger()


def _disputed(quorum: Quorum, answers: Mapping[str, pb.EndorseResponse]) -> list[str]:
    """The holders of the first seed that has several public keys. The minority among them can be the honest one."""
    offered: dict[int, bytes] = {}
    for name, answer in answers.items():
        for index, public in zip(quorum.indices_of(name), answer.public_keys, strict=False):
            if offered.setdefault(index, public) != public:
                return sorted(quorum.holders(index))
    return []


class SealingKeys:
    """The sealing keys of all epochs."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        certified: CertifiedEpochs,
        roster_envelope: bytes,
        clock: Callable[[], float],
    ) -> None:
        self._certified = certified
        self._database = database
        self._fanout = fanout
        self._roster_envelope = roster_envelope
        self._clock = clock
        self._wanted = asyncio.Event()

    async def get(self, key_id: str, epoch: int) -> SealingKey:
        """Raises the custodians' reason if all give the same one, and otherwise ``NO_QUORUM`` with each reason."""
        quorum, roster_envelope = await self._committee_of(key_id, epoch)
        fresh: dict[str, pb.EndorseResponse] = {}
        problems: dict[str, KeyquorumError] = {}

        async def ask(name: str) -> None:
            try:
                request = pb.EndorseRequest(key_id=key_id, epoch=epoch)
                answer = await self._fanout.links[name].stub.Endorse(request, timeout=_SECONDS)
                room = SealingKeyEndorsement.MAX_ENVELOPE + _KEY_BYTES * len(quorum.indices_of(name))
                # One lying custodian could fill the database.
                fresh[name] = answer if answer.ByteSize() <= room else pb.EndorseResponse()
            except grpc.aio.AioRpcError as error:
                problems[name] = from_rpc_error(error, f"custodian {name}")

        def store(session: Session) -> dict[str, bytes]:
            live = select(KeyRow.epoch).where(KeyRow.state != "destroyed")
            endorsed = live.where(KeyRow.key_id == EndorsementRow.key_id, KeyRow.epoch == EndorsementRow.epoch)
            session.execute(delete(EndorsementRow).where(~endorsed.exists()))
            # A liar endorses every epoch that a caller invents.
            if session.scalar(live.filter_by(key_id=key_id, epoch=epoch)) is None:
                return {name: answer.SerializeToString() for name, answer in fresh.items()}
            for name, answer in fresh.items():
                session.merge(
                    EndorsementRow(key_id=key_id, epoch=epoch, custodian=name, answer=answer.SerializeToString())
                )
            session.flush()
            rows = session.scalars(select(EndorsementRow).filter_by(key_id=key_id, epoch=epoch))
            return {row.custodian: row.answer for row in rows}

        await asyncio.gather(*map(ask, quorum.ids))
        stored = {
            name: pb.EndorseResponse.FromString(data) for name, data in (await self._database.write(store)).items()
        }
        offers = {name: (each.endorsement, each.public_keys) for name, each in stored.items()}
        if disputed := _disputed(quorum, fresh):
            _log.warning("sealing_key.disputed", key=key_id, epoch=epoch, holders=", ".join(disputed))
        try:
            return await asyncio.to_thread(assemble, roster_envelope, key_id, epoch, offers, int(self._clock()))
        except KeyquorumError as error:
            if not fresh and len({each.reason for each in problems.values()}) == 1:
                raise problems.popitem()[1] from None
            error.details |= {name: f"{each.reason}: {each.message}" for name, each in problems.items()}
            raise

    async def _committee_of(self, key_id: str, epoch: int) -> tuple[Quorum, bytes]:
        """The rule and the roster for the sealing key: the current ones, unless the epoch has a previous rule."""
        current = self._fanout.quorum, self._roster_envelope
        certified = await self._certified.of(key_id, epoch)
        if certified is None or certified.quorum == self._fanout.quorum:
            return current

        def load(session: Session) -> tuple[Quorum, bytes]:
            previous = stored_previous_rules(self._fanout.roster, int(self._clock()), session).get(certified.quorum)
            row = None if previous is None else session.get(RosterRow, previous.roster.digest)
            return current if row is None else (certified.quorum, row.envelope)

        return await self._database.read(load)

    def wake(self) -> None:
        """Collect the endorsements of new epochs soon. Call this when a ceremony has ended."""
        self._wanted.set()

    async def forever(self) -> None:
        """Get the endorsements of each epoch that was created in the last hour and has none."""
        while True:
            await self._wanted.wait()
            for _ in range(_MOST_SETTLES):  # while ceremonies follow each other, someone waits for them
                self._wanted.clear()
                await asyncio.sleep(_SETTLE)
                if not self._wanted.is_set():
                    break
            with contextlib.suppress(KeyquorumError):  # the database is not available; an export asks again
                for key_id, epoch in await self._database.read(self._new):
                    try:
                        await self.get(key_id, epoch)
                    except KeyquorumError as error:
                        _log.info("sealing_key.not_signed", key=key_id, epoch=epoch, reason=str(error.reason))

    def _new(self, session: Session) -> list[tuple[str, int]]:
        endorsed = select(EndorsementRow.epoch).filter_by(key_id=KeyRow.key_id, epoch=KeyRow.epoch).exists()
        recent = KeyRow.created_at > int(self._clock()) - 3600
        query = select(KeyRow.key_id, KeyRow.epoch).where(KeyRow.state == "active", recent, ~endorsed)
        return [(key_id, epoch) for key_id, epoch in session.execute(query)]
