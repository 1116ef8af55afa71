"""Makes a key file and a profile from a recovery copy.

Invariants: no existing file is replaced. The key file is written last, so an interrupted restore can be repeated.
"""

from __future__ import annotations

import time
from pathlib import Path

from keyquorum.admin.proposals.joining import catch_up, use_certificate
from keyquorum.admin.recovery_copies.writing import PROFILE
from keyquorum.cluster.profile import load_profile
from keyquorum_core.crypto.keywrap import KEYS_PURPOSE, LoadedKeys, keys_from, wrap
from keyquorum_core.crypto.recovery_copy import RecoveryCopy
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.errors import Reason, StateError, UnavailableError
from keyquorum_core.joining.recertification import sign_recertification
from keyquorum_runtime.disk.atomic import write_new
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.memory import JoiningStore


class ProfileRestore:
    """A verified copy, and the profile that it becomes. ``keys`` is the decrypted content of its key file.

    Raises ``DIGEST`` for a damaged copy, and ``EXISTS`` if the folder has another profile."""

    def __init__(self, copy: RecoveryCopy, keys: bytes, profile: Path) -> None:
        self._copy = copy
        self._keys = keys
        self._profile = profile
        self._files = {
            profile if name == PROFILE else profile.parent / name: content for name, content in copy.files(keys).items()
        }
        self.keys: LoadedKeys = keys_from(keys)
        check(PRINCIPAL, self.keys.name, "name")
        self.key_file = profile.parent / f"{self.keys.name}.key.json"
        self._require_room()

    def _require_room(self) -> None:
        # The state of an earlier profile could be a copy, whose key slots another machine uses too.
        for path in dict.fromkeys([self.key_file, self._profile, self._profile.parent / "state", *self._files]):
            if path.exists() and not (path.is_file() and path.read_bytes() == self._files.get(path)):
                raise StateError(
                    Reason.EXISTS,
                    f"{path} exists; nothing was changed",
                    next_step="Restore into a new profile with --profile NAME, or move that folder away first.",
                )

    def write(self, new_passphrase: str = "") -> None:
        """Without a new passphrase, the key file keeps its own. Raises ``STORAGE``."""
        key_file = wrap(self._keys, new_passphrase, purpose=KEYS_PURPOSE) if new_passphrase else self._copy.key_file
        for path, content in {**self._files, self.key_file: key_file}.items():
            try:
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                message = f"{path.parent} can't be created"
                raise UnavailableError(Reason.STORAGE, message, actual=error.strerror) from None
            if path == self.key_file or not path.exists():
                write_new(path, content)

    def bring_up_to_date(self) -> None:
        """Get the rosters since the copy was made, and a new TLS certificate if its own has expired.

        A copy from before the member's admission gets its profile here. Raises :class:`KeyquorumError` if the profile
        cannot connect as it is."""
        has_joined = JoiningStore(self._profile.parent).begun
        if has_joined:
            catch_up(self._profile)
        if has_joined and self._profile.exists() and self._has_expired_certificate():
            member = Member(self._profile.parent)
            use_certificate(self._profile, member, sign_recertification(self.keys.identity, member.request))
        if self._profile.exists():
            for expiry in load_profile(self._profile).own_expiries():
                expiry.check(int(time.time()))

    def _has_expired_certificate(self) -> bool:
        expiries = load_profile(self._profile, expired=True).own_expiries()
        return any(expiry.expires_at <= time.time() for expiry in expiries)
