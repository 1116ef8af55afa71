"""The coordinator's drill identity: the keys with which it asks for canary keys as an owner, and signs drill reports.

``drill-key.json`` has the private keys, with mode 0600. Custodians' admins add ``drill.pub.json`` with
``keyquorum-custodian owner add --canary``, and client profiles pin it. No other key on a coordinator can open shares.
Custodians only give it shares of canary keys, which protect nothing.
"""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Final

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_core.joining.request import DRILL_OWNER
from keyquorum_runtime.disk.atomic import publish, write_staged
from keyquorum_runtime.disk.files import read_private

DRILL_KEY: Final = "drill-key.json"
DRILL_PUBLIC: Final = "drill.pub.json"
_WHAT = "the drill identity"


def generate_drill_key() -> LoadedKeys:
    """New random keys."""
    return LoadedKeys(DRILL_OWNER, "owner", Identity.generate(), RecipientKey.generate())


def encode_drill_key(keys: LoadedKeys) -> bytes:
    """The content of ``drill-key.json``."""
    ed25519, ml_dsa_65 = keys.identity.seeds()
    recipient = base64.b64encode(keys.recipient.to_seed_bytes()).decode()
    return jcs.dumps({"ed25519": ed25519.hex(), "ml_dsa_65": ml_dsa_65.hex(), "recipient": recipient})


def encode_drill_public(keys: LoadedKeys) -> bytes:
    """The content of ``drill.pub.json``, which has the same format as an owner's ``NAME.pub.json``."""
    return jcs.dumps(
        {
            "hpke": base64.b64encode(keys.recipient.public).decode(),
            "identity": base64.b64encode(keys.identity.public.to_bytes()).decode(),
            "name": keys.name,
            "role": keys.role,
        }
    )


def load_drill_key(directory: Path) -> LoadedKeys | None:
    """Read the drill identity. None if the coordinator has none.

    Raises ``STORAGE``, :class:`MalformedError`, and ``ROLE`` if other users can read the file."""
    path = directory / DRILL_KEY
    if not path.exists():
        return None
    data = read_private(path, _WHAT, 64 << 10, "sign drill reports")
    fields = Fields(loads(data, _WHAT, max_depth=1), _WHAT)
    keys = LoadedKeys(
        DRILL_OWNER,
        "owner",
        Identity.from_seeds(fields.hex("ed25519", 32), fields.hex("ml_dsa_65", 32)),
        RecipientKey.from_seed_bytes(fields.base64("recipient", max_bytes=4096)),
    )
    fields.done()
    return keys


def create_drill_key(directory: Path) -> LoadedKeys:
    """Create a drill identity in a coordinator's folder, for a coordinator that was created without one.

    If only the public file is missing, it is written again. Raises ``EXISTS``, ``STORAGE``."""
    keys = load_drill_key(directory)
    if keys is not None and (directory / DRILL_PUBLIC).exists():
        raise StateError(
            Reason.EXISTS,
            f"{directory} already has a drill identity; it was not changed",
            actual=keys.identity.public.fingerprint,
            next_step=f"Give {directory / DRILL_PUBLIC} to the custodians' admins",
        )
    keys = keys or generate_drill_key()
    try:
        if not (directory / DRILL_KEY).exists():
            _write(directory / DRILL_KEY, encode_drill_key(keys), 0o600)
        _write(directory / DRILL_PUBLIC, encode_drill_public(keys), 0o644)
    except OSError as error:
        raise UnavailableError(
            Reason.STORAGE, f"could not write {_WHAT} to {directory}", actual=error.strerror
        ) from None
    return keys


def _write(path: Path, data: bytes, mode: int) -> None:
    """Write a new file completely or not at all. Raises :class:`FileExistsError` if it exists."""
    partial = path.with_name(f".{path.name}.partial")
    partial.unlink(missing_ok=True)
    write_staged(partial, data, mode=mode)
    publish(partial, path, move="link")
