"""Fixed manifests and requests for the tests of formats."""

from __future__ import annotations

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.release.key_request import KeyRequest

START = 1_800_000_000
OWNER = Identity.from_seeds(b"\x01" * 32, b"\x02" * 32)
HPKE = RecipientKey.from_seed_bytes(b"\x00\x0fMLKEM768_X25519" + b"\x05" * 32)
REQUEST = KeyRequest(
    key_id="chem-2027",
    epoch=3,
    purpose="tokenize",
    name="patients",
    classification="personal",
    export_control="",
    owner="alice",
    owner_identity=OWNER.public,
    owner_hpke=HPKE.public,
    not_before=START,
    not_after=START + 600,
    issued_at=START,
    nonce="0f" * 16,
)
