"""Drills of requests that custodians must refuse: from a revoked owner, with forged evidence, with a forked log."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

import grpc.aio

from keyquorum_coordinator.admin.drills.probing import LIFETIME, SKEW
from keyquorum_coordinator.admin.drills.rehearsal import Rehearsal
from keyquorum_coordinator.ledger.outbox import release_id
from keyquorum_core.attestation.binding import report_data
from keyquorum_core.attestation.development import DevelopmentChip, DevelopmentVendor
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem, WindowNonce
from keyquorum_core.attestation.unverified_hardware import claims_development
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job import manifest as manifests
from keyquorum_core.ledger.log_keys import LogSigner, SignedCheckpoint, open_checkpoint
from keyquorum_core.ledger.merkle import leaf_hash
from keyquorum_core.release.presentation import sign_presentation
from keyquorum_core.release.protocol import ReleaseEntry, WindowStatement, open_window
from keyquorum_core.revocations import Revocations
from keyquorum_protos.v1 import custodian_pb2
from keyquorum_protos.v1 import drills_pb2 as pb
from keyquorum_runtime.rpc.errors import from_rpc_error, from_status

_SHOWN_SECONDS = 10.0
_HEARD_SECONDS = 30.0
_NO_SIGNING_KEY = 7 << 2
_MEASUREMENT = hashlib.sha384(b"keyquorum drill: evidence that no hardware made").digest()


@dataclass(frozen=True, slots=True)
class Forgery:
    """Forged evidence, and the refusal that it must get.

    ``evidence`` is sent to custodians, and the leaf in the ledger is about ``logged``. ``check`` is the custodian's
    check that must fail, with ``reason``."""

    what: str
    evidence: bytes
    logged: bytes
    reason: Reason
    check: str = "recipient"

    def refused(self, error: KeyquorumError) -> bool:
        """Whether the custodian refused for the right reason. If the document has the type that the job asks for,
        ``EVIDENCE_TYPE`` is right too: the custodian then accepts no SEV-SNP evidence at all."""
        no_such = self.check == "recipient" and self.reason in (Reason.ROOT_NOT_PINNED, Reason.SIGNATURE)
        reasons = {self.reason, Reason.EVIDENCE_TYPE} if no_such else {self.reason}
        return error.reason in reasons and error.details.get("check") == self.check


# -- revocation ------------------------------------------------------------------------------------------------------


async def revocation(drill: Rehearsal) -> None:
    """Revoke the drill's owner, and lift the revocation.

    *detect*: from the operators' first document until the last custodian refuses the owner. *recover*: from the second
    document until every custodian serves again."""
    revocations = drill.tools.revocations
    drill.undoing(lambda: _hand_over(drill, drill.order.lift))
    drill.mark()
    await revocations.accept(drill.order.revoke)
    await revocations.relay_once()
    drill.say("inject", "the operators revoked the drill's owner")
    found = await drill.until(
        lambda each: _reasons(each.failed, drill.ids) == {str(Reason.REVOKED)}, seconds=_HEARD_SECONDS
    )
    everybody = _reasons(found.failed, drill.ids) == {str(Reason.REVOKED)} and not found.served
    if everybody:
        drill.detected("every custodian refuses the revoked owner")
    drill.check(
        "every custodian refuses the revoked owner, and gives the reason",
        everybody and found.key is None,
        expected=f"{Reason.REVOKED} from {', '.join(drill.ids)}",
        actual=found.words(),
    )
    drill.mark()
    await drill.undo()
    back = await drill.until(lambda each: set(each.served) == set(drill.ids), seconds=_HEARD_SECONDS)
    if set(back.served) == set(drill.ids):
        drill.recovered("every custodian serves again")
    drill.check(
        "every custodian serves again after the revocation is lifted",
        set(back.served) == set(drill.ids) and drill.right(back),
        expected=f"shares from {', '.join(drill.ids)}, and the same key",
        actual=back.words(),
    )


async def _hand_over(drill: Rehearsal, document: bytes) -> str:
    await drill.tools.revocations.accept(document)
    await drill.tools.revocations.relay_once()
    return "every custodian was sent the operators' document that lifts the revocation"


def _reasons(failed: Mapping[str, KeyquorumError], names: tuple[str, ...]) -> set[str]:
    return {str(failed[name].reason) if name in failed else "" for name in names}


# -- forged evidence -------------------------------------------------------------------------------------------------


async def forged_evidence(drill: Rehearsal) -> None:
    """Ask with forged evidence of different kinds.

    *detect*: until the last custodian has refused the last forgery. *recover*: nothing fails in this drill, so this is
    the time until the job's real owner gets a key."""
    now = int(drill.tools.clock())
    vendor = await asyncio.to_thread(DevelopmentVendor.create, now=now - 60)
    chip = await asyncio.to_thread(vendor.chip, now=now - 60)
    forger = _Forger(drill, chip)
    drill.mark()
    refusals: list[tuple[Forgery, dict[str, KeyquorumError]]] = []
    leaked: list[str] = []
    for each in await forger.forgeries():
        drill.say("inject", f"a request with {each.what}")
        refused, given = await forger.ask(each.evidence, each.logged)
        refusals.append((each, refused))
        leaked += given
    if not leaked:
        drill.detected("every custodian refused each forgery")
    for forgery, refused in refusals:
        drill.check(
            f"every custodian refuses {forgery.what}",
            set(refused) == set(drill.ids) and all(map(forgery.refused, refused.values())),
            expected=f"{', '.join(drill.ids)}: {forgery.reason} at check {forgery.check}",
            actual=", ".join(f"{name} {_said(error)}" for name, error in sorted(refused.items())) or "no refusal",
        )
    drill.check("the forger received nothing", not leaked, expected="no share", actual=", ".join(leaked) or "no share")
    refused, given = await forger.ask(b"", b"")
    if set(given) == set(drill.ids):
        drill.recovered("the job's owner gets the key")
    drill.check(
        "the job's owner gets the key for the same job, so only the evidence was refused",
        set(given) == set(drill.ids),
        expected=f"shares from {', '.join(drill.ids)}",
        actual=", ".join(sorted(given)) or "; ".join(f"{each} {error.reason}" for each, error in refused.items()),
    )


def _said(error: KeyquorumError) -> str:
    return f"{error.reason} at {error.details.get('check', '?')}"


async def current_nonces(drill: Rehearsal) -> tuple[WindowNonce, ...]:
    """The custodians' nonces, from their verified window statements."""
    roster = drill.tools.fanout.roster
    found = {}
    for statement in await drill.tools.fanout.windows():
        claimed = WindowStatement.peek(statement)
        found[claimed.custodian] = open_window(
            statement,
            roster.custodian(claimed.custodian).identity,
            custodian=claimed.custodian,
            cluster=roster.cluster,
            now=int(drill.tools.clock()),
            skew=60,
        )
    return tuple(WindowNonce(name, each.window, each.nonce_bytes) for name, each in sorted(found.items()))


class _Forger:
    """A worker with forged evidence: its format is right, but its vendor keys were made for this drill."""

    def __init__(self, drill: Rehearsal, chip: DevelopmentChip) -> None:
        self._drill = drill
        self._chip = chip
        self._signing = Identity.generate()
        self._recipient = RecipientKey.generate()
        self._manifest = self._sign_manifest()

    def _sign_manifest(self) -> manifests.Manifest:
        drill, keys = self._drill, self._drill.tools.keys
        now = int(drill.tools.clock())
        return manifests.Manifest(
            subjects=(manifests.Subject("drill", hashlib.sha256(b"keyquorum drill").hexdigest()),),
            key_id=drill.key_id,
            epoch=drill.epoch,
            classification=drill.tools.prober.classification,
            export_control="",
            regions=("drill",),
            evidence_types=("sev-snp",),
            resources=manifests.Resources(cpus=1, memory_mib=16, gpus=0, wall_seconds=1, output_mib=1),
            owner=keys.name,
            owner_identity=keys.identity.public,
            owner_hpke=keys.recipient.public,
            entrypoint=("drill",),
            not_before=now - SKEW,
            not_after=now + LIFETIME,
            issued_at=now,
            nonce=secrets.token_hex(16),
        )

    async def forgeries(self) -> list[Forgery]:
        """The forgeries that are possible without hardware. None gets past the check of the vendor's root key."""
        nonces = await current_nonces(self._drill)
        old = tuple(WindowNonce(each.custodian, max(0, each.window - 1000), bytes(32)) for each in nonces)
        made_up, unsigned, stale = (
            self._document(nonces),
            self._document(nonces, flags=_NO_SIGNING_KEY),
            self._document(old),
        )
        other = EvidenceItem("tpm2", b"-", ())
        untyped = EvidenceDocument(nonces, made_up.hpke_key, made_up.signing_key, (other,)).to_bytes()
        wanted = (
            ("evidence from a vendor that does not exist", made_up.to_bytes(), Reason.ROOT_NOT_PINNED),
            ("evidence without a chip's signature", unsigned.to_bytes(), Reason.SIGNATURE),
            ("evidence for an old challenge", stale.to_bytes(), Reason.STALE),
            ("evidence of a type that the job does not accept", untyped, Reason.EVIDENCE_TYPE),
        )
        changed = self._document(nonces).to_bytes()
        return [
            *(Forgery(what, document, document, reason) for what, document, reason in wanted),
            Forgery("evidence that differs from the ledger's", changed, made_up.to_bytes(), Reason.LEAF, "leaf"),
        ]

    def _document(self, nonces: tuple[WindowNonce, ...], *, flags: int | None = None) -> EvidenceDocument:
        """An evidence document like a worker's, bound to its keys and to the challenge of these nonces."""
        draft = EvidenceDocument(
            nonces,
            self._recipient.public,
            self._signing.public.to_bytes(),
            (EvidenceItem("sev-snp", b"-", ()),),
        )
        bound = report_data(draft.hpke_key, draft.signing_key, draft.challenge())
        report = self._chip.sign_report(bound, _MEASUREMENT, flags=flags)
        item = EvidenceItem("sev-snp", report, self._chip.endorsements)
        return EvidenceDocument(draft.nonces, draft.hpke_key, draft.signing_key, (item,))

    async def ask(self, evidence: bytes, logged: bytes) -> tuple[dict[str, KeyquorumError], list[str]]:
        """Ask all custodians. Returns their refusals, and the custodians that gave a share.

        The ledger's leaf is about ``logged``. Without evidence, the request is the owner's."""
        tools, payload = self._drill.tools, manifests.payload(self._manifest)
        job = manifests.job_id(payload)
        digest = hashlib.sha256(logged).hexdigest() if logged else ReleaseEntry.NO_EVIDENCE
        key = self._recipient.public if evidence else self._manifest.owner_hpke
        leaf = ReleaseEntry(
            job_id=job,
            manifest_sha256=hashlib.sha256(payload).hexdigest(),
            recipient_sha256=hashlib.sha256(key).hexdigest(),
            evidence_sha256=digest,
            key_id=self._drill.key_id,
            epoch=self._drill.epoch,
            time=int(tools.clock()),
            recipient="worker" if evidence else "owner",
            development=bool(evidence) and claims_development(EvidenceDocument.parse(evidence)),
        ).to_bytes()
        request = custodian_pb2.ReleaseRequest(
            manifest=manifests.sign_manifest(self._manifest, tools.keys.identity),
            leaf=leaf,
            evidence=evidence,
            presentation=sign_presentation(self._signing, job, digest) if evidence else b"",
        )
        entry = await tools.sequencer.append(leaf, release_id(leaf))
        refused: dict[str, KeyquorumError] = {}
        given: list[str] = []
        async with await tools.witnesses.release(entry, request) as release:
            async for arrival in release:
                if arrival.answer.HasField("share"):
                    given.append(arrival.custodian)
                else:
                    refused[arrival.custodian] = from_status(arrival.answer.refusal)
        await tools.prober.record_refusals(self._manifest, leaf, refused)
        return refused, sorted(given)


# -- split view ------------------------------------------------------------------------------------------------------


async def split_view(drill: Rehearsal) -> None:
    """Show each custodian two histories of a log that was made for this drill.

    *detect*: from the first contradicting checkpoint until the last custodian has both and stops serving. *recover*:
    from the end of the fault until every custodian serves again."""
    log = LogSigner.generate(f"drill-{drill.order.drill_id}/ledger")
    now = int(drill.tools.clock())
    histories = [
        log.sign(1, leaf_hash(f"history {number} of drill {drill.order.drill_id}".encode()), now) for number in (1, 2)
    ]
    for name in drill.ids:
        await drill.inject(name, "split-view", log_key=log.keys.encode())
    drill.mark()
    proven = await asyncio.gather(
        *(_show_both(drill, name, log, histories[:: 1 if at % 2 else -1]) for at, name in enumerate(drill.ids))
    )
    if all(proven):
        drill.detected("every custodian has both signed histories")
    drill.check(
        "every custodian has the proof: two contradicting checkpoints that the log signed",
        all(proven),
        expected=f"both from {', '.join(drill.ids)}",
        actual=", ".join(name for name, each in zip(drill.ids, proven, strict=True) if each) or "none",
    )
    found = await drill.probe()
    drill.check(
        "every custodian stops serving the canary because of it",
        _reasons(found.failed, drill.ids) == {str(Reason.LEDGER_FORK)} and not found.served,
        expected=f"{Reason.LEDGER_FORK} from {', '.join(drill.ids)}",
        actual=found.words(),
    )
    unwell = await _not_quiet(drill)
    drill.check(
        "the cluster's own ledger caused no alarm, and its releases continue",
        not unwell,
        expected="every custodian accepts the ledger's newest checkpoint",
        actual=unwell or "no alarm",
    )
    await drill.lift()


async def _show_both(drill: Rehearsal, name: str, log: LogSigner, histories: list[SignedCheckpoint]) -> bool:
    """Show a custodian one history, then the other. Returns whether it has both checkpoints as the log signed them."""
    canary = drill.tools.fanout.links[name].canary
    answer = pb.ShowCheckpointResponse()
    for each in histories:
        update = custodian_pb2.CheckpointUpdate(checkpoint=each.encode(), old_size=0)
        request = pb.ShowCheckpointRequest(drill_id=drill.order.drill_id, key_id=drill.key_id, update=update)
        try:
            answer = await canary.Show(request, timeout=_SHOWN_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, name) from None
        drill.say("inject", "a history was shown", name)
    try:
        both = [open_checkpoint(note, log.keys).checkpoint for note in (answer.known, answer.shown)]
    except KeyquorumError:
        return False
    return both[0].size == both[1].size and both[0].root != both[1].root


async def _not_quiet(drill: Rehearsal) -> str:
    """Custodians with an alarm about the cluster's own log, or "" if there are none."""
    await drill.tools.fanout.probe_all()
    alarmed = []
    for name, link in sorted(drill.tools.fanout.links.items()):
        try:
            described = await link.stub.Describe(custodian_pb2.DescribeRequest(), timeout=_SHOWN_SECONDS)
        except grpc.aio.AioRpcError as error:
            alarmed.append(f"{name}: {from_rpc_error(error, name).reason}")
            continue
        if described.ledger_alarms:
            alarmed.append(f"{name}: {described.ledger_alarms} alarms")
    return ", ".join(alarmed)


def check_documents(current: Revocations, revoke: Revocations, lift: Revocations, fingerprint: str) -> None:
    """Check the operators' two documents for a *revocation* drill.

    ``revoke`` must only add the owner with this fingerprint to the revocations, and ``lift`` must only remove it.
    Raises :class:`RefusedError` (``BULLETIN``) if they change anything else."""
    name = ("owner", fingerprint)
    others = dict(current.revoked)
    wanted = (
        ("the first document's version", current.version + 1, revoke.version),
        ("the second document's version", current.version + 2, lift.version),
        ("whether the first document revokes the drill's owner", True, name in revoke.revoked),
        ("what else the first document revokes", others, {k: v for k, v in revoke.revoked.items() if k != name}),
        ("what is revoked after the second document", others, dict(lift.revoked)),
        ("whether the drill's owner is already revoked", False, name in current.revoked),
    )
    for what, expected, actual in wanted:
        if expected != actual:
            raise RefusedError(
                Reason.BULLETIN,
                f"the documents for this drill are wrong: {what}",
                expected=str(expected)[:200],
                actual=str(actual)[:200],
                next_step="Run the drill again: the client then makes both documents from the revocations in force",
            )


def missing_documents() -> RefusedError:
    """The error for a revocation drill without the operators' documents."""
    return RefusedError(
        Reason.SIGNATURE_MISSING,
        "a revocation drill needs two documents that operators have signed",
        expected="documents that revoke the drill's owner and lift the revocation",
        next_step="Run `keyquorum drill run revocation`. If several operators must sign, begin with `drill prepare`",
    )
