"""Passes bundles of collateral on to workers and custodians, and warns before collateral expires."""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import grpc.aio
from prometheus_client import CollectorRegistry, Gauge
from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.custodians.fanout import Fanout
from keyquorum_coordinator.sharing.issuer_keys import FetchedKeys
from keyquorum_coordinator.storage.collateral_table import CollateralRow as Row
from keyquorum_coordinator.storage.database import Database
from keyquorum_core.attestation.formats.collateral_files import NAME, ValidityPeriod
from keyquorum_core.collateral.bundle import CUSTODIANS, Signers, audience_of, open_bundle
from keyquorum_core.encoding.names import within
from keyquorum_core.errors import UnavailableError
from keyquorum_core.workloads import IssuerKeys
from keyquorum_protos.v1 import collateral_pb2 as pb
from keyquorum_protos.v1.collateral_pb2_grpc import CollateralKeeperStub, CollateralServicer
from keyquorum_runtime.rpc.errors import from_rpc_error
from keyquorum_runtime.rpc.guard import peer_of
from keyquorum_runtime.waiting import set_within

_PRESENT: Final = 3600  # workers report every few minutes
_RUNNING: Final = 90  # one that lacks collateral reports every few seconds
_NEEDED: Final = 7 * 86400
_KEPT: Final = 60 * 86400
_PAGE: Final = 16
_MAX_UNSEEN: Final = 100  # bundles for workers that have not reported, as after a restore of the database
_SECONDS: Final = 30.0
_MAX_KINDS = 64
_NO_LIMIT = 2**32
_REMEDY: Final = "Check `keyquorum collateral refresh`."


def _envelope(session: Session, audience: str) -> bytes:
    return session.scalar(select(Row.envelope).where(Row.audience == audience)) or b""


def _limit_unseen(session: Session) -> None:
    """The signer could fill the database with bundles for invented workers."""
    session.flush()
    unseen = Row.seen_at == 0, Row.audience.startswith(audience_of(""))
    newest = select(Row.audience).where(*unseen).order_by(Row.appointment.desc(), Row.version.desc())
    staying = session.scalars(newest.limit(_MAX_UNSEEN)).all()
    session.execute(delete(Row).where(*unseen, Row.audience.not_in(staying)))


def _unless_known(envelope: bytes, known: bytes) -> pb.CollateralBundle:
    return pb.CollateralBundle(envelope=b"" if hashlib.sha256(envelope).digest() == known else envelope)


def _some(workers: set[str]) -> str:
    return ", ".join(sorted(workers)[:5]) + (f" and {len(workers) - 5} more" if len(workers) > 5 else "")


class CollateralService(CollateralServicer):
    """The ``Collateral`` service. :meth:`run` serves the custodians, and keeps ``warnings`` and the metrics current."""

    def __init__(
        self,
        database: Database,
        fanout: Fanout,
        registry: CollectorRegistry,
        clock: Callable[[], float],
        issuer_keys: FetchedKeys,
    ) -> None:
        self._issuer_keys = issuer_keys
        self._database, self._fanout, self._clock = database, fanout, clock
        self._changed = asyncio.Event()
        self._kept: dict[str, pb.KeptCollateral] = {}
        self.warnings: list[str] = []
        self.lacking: frozenset[str] = frozenset()
        """The running workers that take no jobs, because they lack collateral."""
        name = "keyquorum_coordinator_collateral"
        self._expires = Gauge(
            f"{name}_expires",
            "When the first worker's file of this kind expires, unix seconds.",
            ["kind"],
            registry=registry,
        )
        count = Gauge(f"{name}_warnings", "Warnings about missing or expiring collateral.", registry=registry)
        count.set_function(lambda: len(self.warnings))

    async def Exchange(self, request: pb.ExchangeCollateralRequest, context: Any) -> pb.CollateralBundle:
        request.needs.worker = peer_of(context).name
        audience = audience_of(request.needs.worker)
        if request.needs.items:
            needs, state = request.needs.SerializeToString(), request.state.SerializeToString()
            within(len(needs), "size of a worker's sample", 0, 1 << 20)
            within(len(state), "size of a worker's state", 0, 32 << 10)
            row = Row(audience=audience, needs=needs, state=state, seen_at=int(self._clock()))
            await self._database.write(lambda session: session.merge(row))
            self._changed.set()
        return _unless_known(await self._database.read(lambda session: _envelope(session, audience)), request.known)

    async def ListNeeds(self, request: pb.ListCollateralNeedsRequest, context: Any) -> pb.ListCollateralNeedsResponse:
        query = select(Row.needs).where(
            Row.audience > audience_of(request.after), Row.seen_at > int(self._clock()) - _NEEDED
        )
        found = await self._database.read(
            lambda session: session.scalars(query.order_by(Row.audience).limit(_PAGE)).all()
        )
        return pb.ListCollateralNeedsResponse(workers=map(pb.CollateralNeeds.FromString, found))

    async def Publish(self, request: pb.CollateralBundle, context: Any) -> pb.PublishCollateralResponse:
        now = int(self._clock())
        if IssuerKeys.is_in(request.envelope):
            await self._issuer_keys.publish(request.envelope, now)
            self._changed.set()
            return pb.PublishCollateralResponse()
        bundle = await asyncio.to_thread(open_bundle, request.envelope, Signers.of(self._fanout.roster), now)

        def store(session: Session) -> None:
            if bundle.audience == CUSTODIANS:  # once in each round
                session.execute(delete(Row).where(Row.seen_at.between(1, now - _KEPT)))
            row = session.get(Row, bundle.audience) or Row(audience=bundle.audience, appointment=0, version=0)
            bundle.check_replaces(row.audience, (row.appointment, row.version))
            # A replaced signer could stop the workers that lack its successor's bundle, and fill the database.
            if request.envelope != row.envelope:
                newest = session.scalar(select(Row.appointment).filter_by(audience=CUSTODIANS)) or 0
                bundle.check_replaces(row.audience, (newest, 0))
            (row.appointment, row.version), row.envelope = bundle.rank, request.envelope
            session.add(row)
            if not row.seen_at:
                _limit_unseen(session)

        await self._database.write(store)
        self._changed.set()
        return pb.PublishCollateralResponse()

    async def run(self) -> None:
        """Checks the collateral soon after each change, and twice a minute, until it is cancelled."""
        while True:
            await asyncio.sleep(2)
            self._changed.clear()
            with suppress(UnavailableError):  # the health of the database is reported elsewhere
                await self.look()
            await set_within(self._changed, _SECONDS)

    async def look(self) -> None:
        now = int(self._clock())
        query = select(Row.audience, Row.state, Row.seen_at).where(Row.seen_at > now - _PRESENT)
        envelope, rows = await self._database.read(
            lambda session: (_envelope(session, CUSTODIANS), session.execute(query).all())
        )
        links = [each for each in self._fanout.links.values() if each.connected and (envelope or rows)]
        said: dict[str, set[str]] = {}
        for link, texts in zip(
            links, await asyncio.gather(*(self._relay(each, envelope) for each in links)), strict=True
        ):
            for text in texts:
                said.setdefault(text[:400], set()).add(link.id)
        states = {audience.partition(":")[2]: state for audience, state, _ in rows}
        self.lacking = frozenset(
            audience.partition(":")[2]
            for audience, state, seen_at in rows
            if seen_at > now - _RUNNING and pb.CollateralState.FromString(state).missing
        )
        found = await asyncio.to_thread(self._of_workers, states, now)
        found += await self._issuer_keys.relay(now)
        self.warnings = [*found, *(f"at {_some(names)}: {text}" for text, names in said.items())][:64]

    async def _relay(self, link: CustodianLink, envelope: bytes) -> list[str]:
        """Gives a custodian the bundle unless it has it. Returns its warnings."""
        bundle = _unless_known(envelope, self._kept.get(link.id, pb.KeptCollateral()).known)
        try:
            self._kept[link.id] = await CollateralKeeperStub(link.channel).Keep(bundle, timeout=10)
        except grpc.aio.AioRpcError as error:
            why = from_rpc_error(error, "the custodian").message
            return [f"the newest bundle was not taken, so hosts can hide revocations: {why}"] if bundle.envelope else []
        return list(self._kept[link.id].warnings[:8])

    def _max_ages(self) -> dict[str, int]:
        """For each kind of collateral, the highest age that a quorum accepts. A liar alone cannot lower it."""
        stated = {name: kept.max_ages for name, kept in list(self._kept.items())}
        found = {}
        for kind in {kind for ages in stated.values() for kind in islice(ages, _MAX_KINDS)}:
            limits = {name: ages.get(kind, _NO_LIMIT) for name, ages in stated.items()}
            found[kind] = self._fanout.roster.quorum_of().reached(limits) or _NO_LIMIT
        return found

    def _of_workers(self, states: Mapping[str, bytes], now: int) -> list[str]:
        ages = self._max_ages()
        first: dict[str, float] = {}
        due: dict[str, list[tuple[ValidityPeriod, str]]] = {}
        lacking = set()
        for worker, data in states.items():
            state = pb.CollateralState.FromString(data)
            if state.missing:
                lacking.add(worker)
            for each in state.spans:
                kind = known[1] if (known := NAME.fullmatch(each.kind)) else "bundle"
                span = ValidityPeriod(kind, each.what[:80], each.issued_at, each.expires_at).within(ages)
                first[kind] = min(span.expires_at, first.get(kind, math.inf))
                if span.due(now):
                    due.setdefault(kind, []).append((span, worker))
        self._expires.clear()
        for kind, end in first.items():
            self._expires.labels(kind).set(end)
        found = [f"these workers lack collateral, and take no jobs: {_some(lacking)}. {_REMEDY}"] if lacking else []
        for spans in due.values():
            span, workers = (
                min((each for each, _ in spans), key=lambda each: each.expires_at),
                {name for _, name in spans},
            )
            found.append(
                f"{span.says(now)}. From then on, custodians that require it refuse {_some(workers)}. {_REMEDY}"
            )
        return found
