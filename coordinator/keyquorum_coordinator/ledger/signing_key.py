"""The ledger's signing keys on disk. ``init`` creates them; the server only reads them.

``log-key.json`` has the origin and both private keys. ``log.vkey`` has the two public verifier keys in one line, for
the roster. With the private keys, an attacker can sign forks of the log. The custodians make a fork visible, because
they only cosign checkpoints that extend what they have seen.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_runtime.disk.files import read_private

LOG_VKEY: Final = "log.vkey"


def log_origin(cluster: str) -> str:
    """The default name of a cluster's ledger. ``init`` can set another one."""
    return f"{cluster}/ledger"


def encode_log_key(signer: LogSigner) -> bytes:
    """The content of ``log-key.json``."""
    ed25519, ml_dsa_44 = signer.seeds()
    return jcs.dumps({"origin": signer.origin, "ed25519": ed25519.hex(), "ml_dsa_44": ml_dsa_44.hex()})


def load_log_key(path: Path) -> LogSigner:
    """Read the signing keys. Raises ``NOT_FOUND``, ``STORAGE``, :class:`MalformedError`, and ``ROLE`` if other users
    can read the file."""
    what = "the ledger's signing keys"
    data = read_private(path, what, 4096, "sign a fork of the log")
    fields = Fields(loads(data, what, max_depth=1), what)
    signer = LogSigner.from_seeds(fields.text("origin"), fields.hex("ed25519", 32), fields.hex("ml_dsa_44", 32))
    fields.done()
    return signer
