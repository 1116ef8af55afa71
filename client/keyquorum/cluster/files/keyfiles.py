"""Key files of owners and operators: ``NAME.key.json``, encrypted with a passphrase, and ``NAME.pub.json``.

A private key file is never replaced, because its keys cannot be created a second time. An owner who loses the file
loses every result that was sealed to it.
"""

from __future__ import annotations

import base64
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from keyquorum_core.crypto.hpke import RecipientKey, Suite, check_public
from keyquorum_core.crypto.signing import PUBLIC_IDENTITY_SIZE, Identity, PublicIdentity
from keyquorum_core.crypto.suite_choice import require_not_withdrawn
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError, UnavailableError
from keyquorum_runtime.disk import atomic
from keyquorum_runtime.disk.files import read_bytes

if TYPE_CHECKING:
    from keyquorum_core.crypto.keywrap import LoadedKeys

PASSPHRASE_ENVIRONMENT = "KEYQUORUM_PASSPHRASE"  # noqa: S105 - the name of a variable
ROLES = ("owner", "operator")

PassphraseSource = str | Callable[[Path], str] | None
"""A passphrase, or a function that returns the passphrase for a key file's path, or ``None`` for the environment
variable ``KEYQUORUM_PASSPHRASE``, and then for what ``keyquorum unlock`` has unlocked."""


class Prompt:
    """A source of passphrases that asks a person. It is not asked for a key file that is unlocked."""

    def __init__(self, ask: Callable[[Path], str]) -> None:
        self._ask = ask

    def __call__(self, key_file: Path) -> str:
        return self._ask(key_file)


@dataclass(frozen=True, slots=True)
class PublicKeys:
    """The public keys of an owner or operator, as in ``NAME.pub.json``."""

    name: str
    role: str
    identity: PublicIdentity
    hpke: bytes

    def to_bytes(self) -> bytes:
        """Encode as canonical JSON (RFC 8785)."""
        return jcs.dumps(
            {
                "name": self.name,
                "role": self.role,
                "identity": base64.b64encode(self.identity.to_bytes()).decode(),
                "hpke": base64.b64encode(self.hpke).decode(),
            }
        )


def read_public_keys(path: Path) -> PublicKeys:
    """Read a public key file. Raises :class:`MalformedError`."""
    what = "public key file"
    fields = Fields(loads(read_bytes(path, what), what), what)
    out = PublicKeys(
        fields.text("name", max_length=64),
        fields.text("role", max_length=16),
        PublicIdentity.from_bytes(
            fields.base64("identity", min_bytes=PUBLIC_IDENTITY_SIZE, max_bytes=PUBLIC_IDENTITY_SIZE)
        ),
        fields.base64("hpke"),
    )
    fields.done()
    check_public(out.hpke)
    return out


def write_new(path: Path, data: bytes, *, private: bool) -> None:
    """Write a new file, completely or not at all. Its mode is 0600 if ``private``, else 0644.

    Raises :class:`StateError` (``EXISTS``), :class:`UnavailableError` (``STORAGE``).
    """
    atomic.write_new(path, data, mode=0o600 if private else 0o644)


def create_keys(
    directory: Path, name: str, role: str, passphrase: str, *, suite: str = Suite.MLKEM768_X25519, stretch: bool = True
) -> PublicKeys:
    """Create the keys of an owner or operator, and write both files to ``directory``.

    If ``directory`` is missing, it is created with mode 0700. Raises :class:`StateError` (``EXISTS``) if one of the
    files exists, and :class:`MalformedError` for an invalid name or role. Without ``stretch``, Argon2id has its
    lowest cost, which is safe only for a random passphrase of at least 128 bits.
    """
    from keyquorum_core.crypto.keywrap import MIN_MEMLIMIT, save_keys

    if role not in ROLES:
        raise MalformedError(Reason.ROLE, "no such role", expected=" or ".join(ROLES), actual=role[:32])
    check(PRINCIPAL, name, "name")
    require_not_withdrawn(suite)
    if not passphrase:
        raise RefusedError(Reason.PASSPHRASE, "the passphrase is empty")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{directory} can't be created", actual=error.strerror) from None
    private, public = directory / f"{name}.key.json", directory / f"{name}.pub.json"
    for path in (private, public):
        if path.exists():
            raise StateError(
                Reason.EXISTS, f"{path} exists; it was not changed", next_step="Choose another name or folder."
            )
    identity, recipient = Identity.generate(), RecipientKey.generate(suite)
    keys = PublicKeys(name, role, identity.public, recipient.public)
    save = save_keys if stretch else partial(save_keys, opslimit=1, memlimit=MIN_MEMLIMIT)
    write_new(private, save(identity, recipient, passphrase, role=role, name=name), private=True)
    write_new(public, keys.to_bytes(), private=False)
    return keys


def passphrase_for(path: Path, passphrase: PassphraseSource) -> str:
    """The passphrase of the key file ``path``. Raises :class:`RefusedError` (``PASSPHRASE``) if it is missing or
    empty."""
    secret = passphrase(path) if callable(passphrase) else passphrase
    if secret is None:
        secret = os.environ.get(PASSPHRASE_ENVIRONMENT)
    if not secret:
        raise RefusedError(
            Reason.PASSPHRASE,
            f"{path.name} needs its passphrase",
            next_step=f"Set {PASSPHRASE_ENVIRONMENT}, pass the passphrase, or run `keyquorum unlock`.",
        )
    return secret


def _kept(blob: bytes, passphrase: PassphraseSource) -> LoadedKeys | None:
    # A passphrase that is given comes first, so that a server does not stop when someone's keeper ends.
    is_given = not (passphrase is None or isinstance(passphrase, Prompt)) or os.environ.get(PASSPHRASE_ENVIRONMENT)
    if is_given or sys.platform != "linux":
        return None
    from keyquorum.cluster.files.key_agent.calls import kept

    return kept(blob)


def unlock(path: Path, role: str, name: str | None, passphrase: PassphraseSource) -> LoadedKeys:
    """Open a private key file. This takes about a second, because of Argon2id.

    If no passphrase is given and `keyquorum unlock` has unlocked the file, its keeper signs and opens instead.

    Raises :class:`RefusedError` (``PASSPHRASE``) for a wrong or missing passphrase, :class:`UnavailableError`
    (``NOT_FOUND``) for a missing file, and :class:`RefusedError` (``ROLE``) if the keys have another role or name.
    """
    from keyquorum_core.crypto.keywrap import load_keys

    try:
        blob = read_bytes(path, f"{role}'s key file")
    except UnavailableError as error:
        if error.reason is Reason.NOT_FOUND:
            error.next_step = (
                "Restore your recovery copy with `keyquorum identity restore`. Without it, the results of earlier jobs"
                " can't be decrypted. "
                "`keyquorum identity create` makes new keys for new jobs."
            )
        raise
    keys = _kept(blob, passphrase) or load_keys(blob, passphrase_for(path, passphrase))
    if keys.role != role or (name is not None and keys.name != name):
        raise RefusedError(
            Reason.ROLE,
            f"{path.name} does not contain the expected keys",
            expected=f"{role} {name or ''}".strip(),
            actual=f"{keys.role} {keys.name}",
        )
    return keys
