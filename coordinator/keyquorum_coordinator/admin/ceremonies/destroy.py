"""Drives *destroy*: propose, erase (docs/spec/ceremony.md).

All custodians in the roster must agree before the first one is asked to erase. From then on, no operator can
cancel it. It waits at *erase* for custodians that can't be reached: an epoch counts as destroyed when all have signed a
receipt. Each receipt is checked before it is stored. If it is wrong, that custodian is asked again.
"""

from __future__ import annotations

from collections.abc import Mapping

from sqlalchemy import delete, select, update
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.driver import CeremonyDriver, CeremonyProgress, is_refusal, parse
from keyquorum_coordinator.custodians.connection import CustodianLink
from keyquorum_coordinator.data.tables import NoticeRow
from keyquorum_coordinator.storage.database import CeremonyReceiptRow, KeyRow, StaleRow
from keyquorum_coordinator.storage.index import durable_objects
from keyquorum_core.ceremony.destroy import (
    DESTRUCTION_RECEIPT_TYPE,
    Consent,
    DestructionReceipt,
    check_consents,
    check_receipts,
)
from keyquorum_core.ceremony.make import MAX_CERTIFICATE
from keyquorum_core.ceremony.plan import OrderedBy
from keyquorum_core.ceremony.states import PLAN_LIFETIME, CeremonyStep, phase
from keyquorum_core.changes.epochs import ERASURE, Erasure
from keyquorum_core.crypto.signing import merge, peek_payload
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, StateError
from keyquorum_core.operators.bulletin import peek_bulletin, verify_bulletin
from keyquorum_protos.v1 import custodian_pb2 as pb


class DestroyDriver(CeremonyDriver):
    """Drives one destruction."""

    async def run(self) -> None:
        try:
            await self._destroy()
        except KeyquorumError as error:
            self._abandon_if_stuck(error)
            raise

    def _abandon_if_stuck(self, error: KeyquorumError) -> None:
        """A ceremony whose receipts can never come would keep a new one out."""
        is_refused = "custodian" in error.details and is_refusal(error)
        # Custodians refuse an earlier roster's plan. Consents from before an upgrade cannot be read as a change.
        if self.plan.roster_digest != self.roster.digest and (is_refused or isinstance(error, MalformedError)):
            self.abandon(Reason.ROSTER, "the roster has changed before the ceremony's end", error)
        if not is_refused or error.details.get("step") != CeremonyStep.ERASE:
            return
        if self.clock() > self.plan.created_at + PLAN_LIFETIME:
            self.abandon(Reason.STALE, "the plan has expired before the ceremony's end", error)
        if error.reason is Reason.NOT_FOUND:
            self.abandon(Reason.NOT_FOUND, "a custodian has forgotten the ceremony", error)

    async def _destroy(self) -> None:
        propose = pb.ProposeRequest(plan=self.envelope)
        proposed = await self.ask_all(
            CeremonyStep.PROPOSE, sorted(self.links), lambda link: self._consent(link, propose)
        )
        envelopes = {
            name: each.statement for name, each in parse(CeremonyStep.PROPOSE, pb.ProposeResponse, proposed).items()
        }
        answers = parse(CeremonyStep.ERASE, pb.EraseResponse, await self._erase(envelopes))
        await self._finish({name: each.receipt for name, each in answers.items()}, _backups(answers))

    async def _erase(self, consents: Mapping[str, bytes]) -> Mapping[str, bytes]:
        """Have the ledger decide, and return the answers to *erase*."""
        erasure = self._erasure(consents)
        await self.enter(CeremonyStep.ERASE, present=consents)
        why_void = "a cancellation, an owner's notice, a policy, a revocation or a roster entered the ledger first"
        await self.decide(erasure, why_void)
        try:
            return await self._receipts(consents)
        except KeyquorumError:
            if self.plan.ordered_by is OrderedBy.POLICY:
                await self.require_not_spared(erasure)
            raise

    async def _receipts(self, consents: Mapping[str, bytes]) -> Mapping[str, bytes]:
        everyone = sorted(consents)
        request = pb.EraseRequest(ceremony_id=self.plan.ceremony_id, consents=[consents[name] for name in everyone])
        return await self.ask_all(CeremonyStep.ERASE, everyone, lambda link: self._receipt(link, request))

    async def _consent(self, link: CustodianLink, request: pb.ProposeRequest) -> pb.ProposeResponse:
        attempt = phase(self.plan.kind, CeremonyStep.PROPOSE).attempt
        response: pb.ProposeResponse = await link.ceremonies.Propose(request, timeout=attempt)
        check_consents(self.plan, [link.id], {link.id: self._open_consent(response.statement, link.id)})
        # A liar could pad its answer, which stays stored for as long as it withholds its receipt.
        return pb.ProposeResponse(statement=compact(response.statement, MAX_CERTIFICATE))

    def _open_consent(self, envelope: bytes, custodian: str) -> Consent:
        change = verify_bulletin(
            envelope, ERASURE, {custodian: self.identities[custodian]}, 1, cluster=self.plan.cluster
        )
        return Consent(Erasure.read(change).plan, custodian)

    @staticmethod
    def _erasure(consents: Mapping[str, bytes]) -> bytes:
        """The change with all custodians' signatures."""
        groups: dict[str, list[str]] = {}
        for name, consent in sorted(consents.items()):
            groups.setdefault(peek_bulletin(consent).digest, []).append(name)
        # One liar can cause this every time. The operators must learn whom to remove.
        if len(groups) != 1:
            raise StateError(
                Reason.STATE,
                "the custodians had read different data notices, policies or revocations when they consented",
                actual=" against ".join(", ".join(names) for names in groups.values()),
                next_step="Start a new ceremony. A custodian that differs each time is behind the ledger, or lies",
            )
        return merge([consents[name] for name in sorted(consents)], ERASURE)

    async def _receipt(self, link: CustodianLink, request: pb.EraseRequest) -> pb.EraseResponse:
        attempt = phase(self.plan.kind, CeremonyStep.ERASE).attempt
        response: pb.EraseResponse = await link.ceremonies.Erase(request, timeout=attempt)
        payload = self.signed(response.receipt, DESTRUCTION_RECEIPT_TYPE, link.id, "receipt")
        check_receipts(self.plan, [link.id], {link.id: DestructionReceipt.parse(payload)})
        # Receipts are kept for good, and a liar can pad its envelope. This removes the padding.
        receipt = merge([response.receipt], "receipt", MAX_CERTIFICATE)
        return pb.EraseResponse(receipt=receipt, backups=response.backups, unlisted_backups=response.unlisted_backups)

    async def _finish(self, envelopes: dict[str, bytes], backups: str) -> None:
        """Store the receipts of all custodians. ``backups`` says where backups still contain seeds."""
        plan, now = self.plan, int(self.clock())
        payloads = {
            name: peek_payload(envelope, DESTRUCTION_RECEIPT_TYPE, "receipt") for name, envelope in envelopes.items()
        }
        receipts = {name: DestructionReceipt.parse(payload) for name, payload in payloads.items()}

        def work(session: Session) -> None:
            self.move(session, CeremonyStep.DONE)
            self.store(session, error=None)
            digest = H("keyquorum/v1/receipts", *(payloads[name] for name in sorted(payloads))).hex()
            self.add_entry(session, digest)
            for name, envelope in envelopes.items():
                session.merge(CeremonyReceiptRow(ceremony_id=plan.ceremony_id, custodian=name, receipt=envelope))
            mark_destroyed(session, plan.key_id, plan.epoch, now)

        await self.end(work)
        total = len(receipts)
        erased = sum(receipt.erased for receipt in receipts.values())
        note = f"{erased} seeds erased, {total} receipts{backups}"
        self.tell(CeremonyProgress(plan.ceremony_id, CeremonyStep.DONE, "", total, total, note=note))


def mark_destroyed(session: Session, key_id: str, epoch: int, now: int) -> None:
    session.execute(update(KeyRow).filter_by(key_id=key_id, epoch=epoch).values(state="destroyed", ended_at=now))
    for ceremony_id in session.scalars(select(KeyRow.ceremony_id).filter_by(key_id=key_id, epoch=epoch)).all():
        durable_objects.changed(session, durable_objects.EPOCH, ceremony_id)
    session.execute(delete(StaleRow).filter_by(key_id=key_id, epoch=epoch))
    session.execute(delete(NoticeRow).filter_by(key_id=key_id, epoch=epoch))


def _backups(answers: Mapping[str, pb.EraseResponse]) -> str:
    """A note about custodians whose backups contain the epoch's seeds, or may contain them. Receipts don't say this."""
    known = [f"{name} ({each.backups})" for name, each in sorted(answers.items()) if each.backups]
    older = [name for name, each in sorted(answers.items()) if each.unlisted_backups]
    return (f"; backups still contain them: {', '.join(known)}" if known else "") + (
        f"; older backups can contain them: {', '.join(older)}" if older else ""
    )
