"""The drill *firmware*: a worker that holds a lease changes. Every custodian must refuse and quarantine it."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from dataclasses import dataclass, replace

import grpc.aio

from keyquorum_coordinator.admin.drills.defences import current_nonces
from keyquorum_coordinator.admin.drills.rehearsal import Rehearsal
from keyquorum_core.attestation.development import DevelopmentChip, DevelopmentVendor
from keyquorum_core.attestation.evidence import EvidenceDocument, EvidenceItem
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.job.manifest import job_id
from keyquorum_core.release.presentation import sign_presentation
from keyquorum_protos.v1 import firmware_drill_pb2 as pb
from keyquorum_protos.v1.firmware_drill_pb2_grpc import FirmwareDrillStub
from keyquorum_runtime.rpc.errors import from_rpc_error, from_status

_SECONDS = 20.0
_CHANGES = {
    Reason.TCB: "outdated firmware",
    Reason.MEASUREMENT: "a forged measurement",
    Reason.REVOKED: "a revoked vendor key",
}
_Verdicts = list[KeyquorumError | None]


@dataclass(frozen=True, slots=True)
class _Machine:
    chip: DevelopmentChip
    measurement: bytes
    lists: tuple[bytes, ...] = ()


async def firmware(drill: Rehearsal) -> None:
    """For each change, a worker attests three times: sound, changed, and sound again.

    *detect*: until the last custodian has refused the last change. *recover*: nothing fails in this drill, so this is
    the time until the canary is served."""
    vendor = await asyncio.to_thread(DevelopmentVendor.create, now=int(drill.tools.clock()) - 600)
    drill.mark()
    answers = {name: await _ask(drill, name, vendor) for name in drill.ids}
    passed = []
    for reason, change in _CHANGES.items():
        for step, (what, wanted) in enumerate(
            (
                (f"accepts the worker before it shows {change}", None),
                (f"refuses {change}, and names the cause", reason),
                (f"keeps the worker in quarantine after {change}", Reason.QUARANTINED),
            )
        ):
            said = {name: verdicts[reason][step] for name, verdicts in answers.items()}
            wrong = {name: error for name, error in said.items() if (error.reason if error else None) is not wanted}
            actual = "; ".join(f"{name} {_words(error)}" for name, error in (wrong or said).items())
            passed.append(
                drill.check(f"every custodian {what}", not wrong, expected=wanted or "accepted", actual=actual)
            )
    if all(passed):
        drill.detected("every custodian refused and quarantined each changed worker")
    drill.mark()
    if drill.right(await drill.probe()):
        drill.recovered("the canary is served")


def _words(error: KeyquorumError | None) -> str:
    return "accepted" if error is None else f"{error.reason}: {error.message}"


def _machines(
    vendor: DevelopmentVendor, oldest: pb.OldestFirmware, now: int
) -> tuple[str, _Machine, dict[Reason, _Machine]]:
    """Returns a root, a sound machine, and that machine after each change. Its firmware is just one level too old."""
    if oldest.product not in list(Product):
        raise MalformedError(Reason.UNSUPPORTED, "a custodian names an unknown product", actual=oldest.product[:40])
    product = Product(oldest.product)
    vendor = DevelopmentVendor.create(now=now, product=product, ark_key=vendor.ark_key, ask_key=vendor.ask_key)
    newest, identity = dict.fromkeys(product.layout, 255), secrets.token_bytes(product.hardware_id_bytes)
    component = max(product.layout, key=oldest.tcb.__getitem__)
    outdated = {**newest, component: min(max(oldest.tcb[component] - 1, 0), 255)}
    sound = _Machine(vendor.chip(now=now, tcb=newest, hardware_id=identity), secrets.token_bytes(48))
    changed = {
        Reason.TCB: replace(sound, chip=vendor.chip(now=now, tcb=outdated, hardware_id=identity)),
        Reason.MEASUREMENT: replace(sound, measurement=secrets.token_bytes(48)),
        Reason.REVOKED: replace(sound, lists=(vendor.revocation_list(vendor.ask, now=now),)),
    }
    return vendor.root, sound, changed


async def _ask(drill: Rehearsal, name: str, vendor: DevelopmentVendor) -> dict[Reason, _Verdicts]:
    stub = FirmwareDrillStub(drill.tools.fanout.links[name].channel)
    job, signing, empty = job_id(drill.order.drill_id.encode()), Identity.generate(), EvidenceItem("sev-snp", b"-", ())
    draft = EvidenceDocument(
        await current_nonces(drill), RecipientKey.generate().public, signing.public.to_bytes(), (empty,)
    )

    def attest(machine: _Machine) -> pb.DrillAttestation:
        report = machine.chip.sign_report(draft.report_data(), machine.measurement)
        item = EvidenceItem("sev-snp", report, (*machine.chip.endorsements, *machine.lists))
        evidence = replace(draft, items=(item,)).to_bytes()
        presentation = sign_presentation(signing, job, hashlib.sha256(evidence).hexdigest())
        return pb.DrillAttestation(evidence=evidence, presentation=presentation)

    found = {}
    try:
        oldest = await stub.GetOldest(pb.GetOldestFirmwareRequest(key_id=drill.key_id), timeout=_SECONDS)
        root, sound, changed = await asyncio.to_thread(_machines, vendor, oldest, int(drill.tools.clock()) - 600)
        for reason, machine in changed.items():
            drill.say("inject", f"a worker with {_CHANGES[reason]}", name)
            request = pb.JudgeWorkerRequest(
                key_id=drill.key_id,
                job_id=job,
                root=root,
                chip_id=sound.chip.chip_id,
                measurement=sound.measurement,
                attestations=map(attest, (sound, machine, sound)),
            )
            verdicts = (await stub.Judge(request, timeout=_SECONDS)).verdicts
            if len(verdicts) != len(request.attestations):
                raise MalformedError(Reason.MALFORMED, f"custodian {name} did not judge every attestation")
            found[reason] = [from_status(each) if each.code else None for each in verdicts]
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error, name) from None
    return found
