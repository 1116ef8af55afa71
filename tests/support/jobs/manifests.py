"""A fixed manifest."""

from __future__ import annotations

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.job import manifest as m
from keyquorum_core.job.provenance import Provenance

NOW = 1_800_000_000
OWNER = Identity.from_seeds(b"\x01" * 32, b"\x02" * 32)
HPKE = RecipientKey.from_seed_bytes(b"\x00\x0fMLKEM768_X25519" + b"\x05" * 32)
MANIFEST = m.Manifest(
    subjects=(m.Subject("main.py", "11" * 32), m.Subject("data/h2.json", "22" * 32)),
    key_id="chem-2027",
    epoch=3,
    classification="internal",
    export_control="",
    regions=("eu-central-1", "CH"),
    evidence_types=("sev-snp", "nvidia-gpu"),
    resources=m.Resources(cpus=2, memory_mib=2048, gpus=1, wall_seconds=600, output_mib=64),
    owner="alice",
    owner_identity=OWNER.public,
    owner_hpke=HPKE.public,
    entrypoint=("python", "main.py"),
    not_before=NOW,
    not_after=NOW + 3600,
    issued_at=NOW - 5,
    nonce="0f" * 16,
    purposes=("research", "chemistry"),
    provenance=(Provenance("data/h2.json", "44" * 32, "55" * 32, ("zip3", "age"), 250_000),),
)
