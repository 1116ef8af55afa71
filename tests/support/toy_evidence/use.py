"""Takes the toy's evidence from a worker's configuration to a custodian's verdict, and prints what each part saw."""

import json
import sys
from pathlib import Path

from keyquorum_core.attestation.appraisal import appraise
from keyquorum_core.attestation.evidence import WindowNonce
from keyquorum_core.attestation.identities import identities_in
from keyquorum_core.attestation.inventory import Inventory
from keyquorum_core.attestation.reference import ReferenceValues
from keyquorum_core.attestation.registers import registers_of
from keyquorum_core.attestation.unverified_hardware import UnverifiedEvidence, claims_development
from keyquorum_core.collateral.bundle import CollateralBundle
from keyquorum_core.collateral.objections import check_against
from keyquorum_core.errors import RefusedError
from keyquorum_core.operators.bulletin import Bulletin
from keyquorum_core.revocations import TARGETS

CHIP, NONCE = b"toy chip".hex(), bytes(32)
machine = {"name": "m", "region": "eu", "provider": "p", "model": "t", "owner": "o", "hardware": {"toy": [CHIP]}}
inventory = Inventory.read(Bulletin("demo", "inventory", 1, 0, 60, {"machines": [machine]}))
body = {"max_evidence_age": 60, "toy": {"measurement": (b"m" * 16).hex()}}
reference = ReferenceValues.read(Bulletin("demo", "reference-values", 1, 0, 60, body))
loaded = [name.split(".")[2] for name in sys.modules if name.endswith(".evidence_type") and name.count(".") == 3]

from keyquorum_gpu_worker.config import load_config, load_sources  # noqa: E402
from keyquorum_gpu_worker.evidence.inspection import shown  # noqa: E402

document = load_sources(load_config(Path.cwd())).document([WindowNonce("ch-1", 0, NONCE)], b"key", bytes(1984))
sent = document.to_bytes()
appraisal = appraise(
    sent, reference, inventory, required_types=["toy"], now=1, own_id="ch-1", current_nonces={0: NONCE}
)
objection = None
try:
    check_against(CollateralBundle("custodians", "", (1, 1), {"recall": b"toy chip"}, {}, 60), sent, reference, 1)
except RefusedError as error:
    objection = error.reason.name
seen = {
    "loaded": loaded,
    "warnings": reference.warnings(),
    "development": [reference.trusts_development, appraisal.development, claims_development(document)],
    "accepted": [appraisal.machine.name, *appraisal.images],
    "objection": objection,
    "registers": sorted(registers_of(sent, appraisal)),
    "identities": [str(each) for each in identities_in(sent)],
    "revocable": [
        bool(TARGETS["hardware"].fullmatch(f"toy:{CHIP}")),
        UnverifiedEvidence(document).hardware("toy", CHIP),
    ],
    "inspected": shown(document, development=True)["items"][0]["measurement"],
}
json.dump(seen, sys.stdout)
