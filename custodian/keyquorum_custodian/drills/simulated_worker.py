"""Judges the simulated worker of the drill *firmware* (docs/guides/operator/drills.md).

A drill cannot make a real vendor sign outdated firmware, so it brings its own vendor. The coordinator chooses that
root, so it must never reach the gate. The code for appraisals, leases and quarantine runs here on an empty keystore in
memory, with this custodian's minimum TCB and images. It can run in any thread.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keyquorum_core.attestation.appraisal import Appraisal, appraise
from keyquorum_core.attestation.development import DEVELOPMENT_TCB
from keyquorum_core.attestation.evidence import EvidenceDocument
from keyquorum_core.attestation.inventory import HardwareId, Inventory, InventoryMachine
from keyquorum_core.attestation.reference import ReferenceValues
from keyquorum_core.attestation.sev_snp.products import Product
from keyquorum_core.attestation.sev_snp.reference import SnpImage, SnpReferenceValues
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide.release.leases import Lease
from keyquorum_custodian.keystore.schema import migrate
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.leases import Leases
from keyquorum_custodian.release.quarantine import Quarantine

_WITHOUT_SNP: Final = {Product.MILAN: {name: DEVELOPMENT_TCB[name] for name in Product.MILAN.layout}}


def oldest_firmware(reference: ReferenceValues, now: int) -> tuple[Product, dict[str, int]]:
    """The product with the weakest minimum TCB, and its lowest accepted levels. Grace periods count."""
    own: SnpReferenceValues | None = reference.sections.get("sev-snp")
    lowest = {product: dict(levels) for product, levels in (own.minimum_tcb if own else _WITHOUT_SNP).items()}
    for grace in own.tcb_grace if own else ():
        if now <= grace.until:
            lowest[grace.product] = {name: min(at, grace.minimum[name]) for name, at in lowest[grace.product].items()}
    return min(lowest.items(), key=lambda each: sum(each[1].values()))


@dataclass(frozen=True, slots=True)
class SimulatedWorker:
    """A worker with this vendor ``root``, chip and image, as ``custodian`` sees it with its ``reference`` values."""

    root: str
    chip_id: bytes
    measurement: bytes
    custodian: str
    reference: ReferenceValues
    nonces: Mapping[int, bytes]

    def judge(
        self, job_id: str, shown: Sequence[tuple[bytes, bytes]], policy: KeyPolicy, revoked: Revocations, now: int
    ) -> list[KeyquorumError | None]:
        """Returns the refusal of each pair of evidence and presentation, or ``None`` where it is accepted."""
        verdicts: list[KeyquorumError | None] = []
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as memory:
            migrate(memory, "drill")
            store = Keystore(Path("drill"), self.custodian, memory, AESGCM(AESGCM.generate_key(256)))
            leases = Leases(store, self, Quarantine(store))
            for evidence, presentation in shown:
                try:
                    worker = hashlib.sha256(EvidenceDocument.parse(evidence).hpke_key).hexdigest()
                    appraisal = leases.appraise(
                        evidence,
                        hashlib.sha256(evidence).digest(),
                        ("sev-snp",),
                        now,
                        job_id=job_id,
                        recipient_sha256=worker,
                        policy=policy,
                        presentation=presentation,
                        revocations=revoked,
                    )
                except KeyquorumError as error:
                    verdicts.append(error)
                    continue
                with store.joined():
                    leases.grant(Lease(job_id, worker, "drill", 1, now, now + policy.lease_seconds, 0, ""), appraisal)
                verdicts.append(None)
        return verdicts

    def appraise(self, document: bytes, digest: bytes, required_types: Collection[str], now: int) -> Appraisal:
        own: SnpReferenceValues | None = self.reference.sections.get("sev-snp")
        no_key = frozenset({bytes(48)})
        image = SnpImage("drill", self.measurement, frozenset({bytes(32)}), no_key, no_key, 0, None)
        section = SnpReferenceValues(
            roots=frozenset(),
            development_roots=frozenset({self.root}),
            images=(image, *(own.images if own else ())),
            minimum_tcb=own.minimum_tcb if own else _WITHOUT_SNP,
            tcb_grace=own.tcb_grace if own else (),
            vmpl=frozenset({0}),
            platform_required=0,
            platform_allowed=1,
            require_revocation=False,
            max_revocation_age=3600,
        )
        machine = InventoryMachine("drill", "drill", "drill", "simulated", "drill")
        return appraise(
            document,
            replace(self.reference, sections={**self.reference.sections, "sev-snp": section}),
            Inventory(1, bytes(32).hex(), {HardwareId("sev-snp", self.chip_id.hex()): machine}),
            required_types=required_types,
            now=now,
            own_id=self.custodian,
            current_nonces=self.nonces,
        )

    def rules_changed(self, before: Appraisal, now: int) -> bool:
        """The simulated vendor's documents never change."""
        return False

    def drop(self, hardware: Collection[str]) -> Iterator[None]:
        """No appraisal is kept, so none must be deleted."""
        return iter(())
