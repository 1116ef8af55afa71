"""Remembers the epochs whose certificates were verified, so that each `keyquorum status` does not verify all again.

The file is in the profile's ``state_dir``. It is only used to show the status, never to accept a key. It counts only as
long as the profile has the same roster, because that is what the certificates were verified against.
"""

from __future__ import annotations

import json
import logging
from functools import cache
from typing import Any, Final

from keyquorum.admin.status.keys import KeysStatus
from keyquorum.cluster.keys import KeyRecord
from keyquorum.cluster.profile import Profile
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.quorum import Custodian, Quorum
from keyquorum_runtime.disk.atomic import make_folder, replace_file

_LOG = logging.getLogger("keyquorum")
_FORMAT: Final = 1
_TUPLES: Final = ("custodians", "absent", "stale")


class VerifiedEpochs(dict[str, KeyRecord]):
    """The verified epochs by the digest of their certificate. Call :meth:`save` after adding some."""

    def __init__(self, profile: Profile) -> None:
        super().__init__()
        self._file = profile.state_dir / "verified-epochs.json"
        self._roster = profile.roster.digest
        self.last = KeysStatus()
        """The epochs in the last status. They are not saved."""
        self._load()
        self._saved = len(self)

    def follow(self, roster_digest: str) -> None:
        """Forget what was verified under another roster. Its quorum could have invented a certificate."""
        if roster_digest != self._roster:
            self.clear()
            self._roster, self._saved = roster_digest, 0

    def _load(self) -> None:
        try:
            found = json.loads(self._file.read_bytes())
            if (found["format"], found["roster"]) == (_FORMAT, self._roster):
                quorum = cache(_quorum)  # almost all epochs have the same
                for members in found["epochs"]:
                    record = _record(members, quorum(members["quorum"]))
                    self[record.certificate_sha256] = record
        except FileNotFoundError:
            return
        except (OSError, KeyquorumError, ValueError, KeyError, TypeError) as error:
            _LOG.warning("%s can't be read, so all certificates are verified again: %s", self._file, error)
            self.clear()

    def save(self) -> None:
        """Write the file, if epochs were added since the last time. If that fails, this is logged."""
        if len(self) == self._saved:
            return
        text = json.dumps(
            {"format": _FORMAT, "roster": self._roster, "epochs": [_members(each) for each in self.values()]}
        )
        try:
            make_folder(self._file.parent)
            replace_file(self._file, text.encode())
            self._saved = len(self)
        except KeyquorumError as error:
            _LOG.warning("%s can't be written: %s", self._file, error)


def _members(record: KeyRecord) -> dict[str, object]:
    committee = [(each.id, each.jurisdiction) for each in record.quorum.committee]
    members = {name: getattr(record, name) for name in record.__slots__}
    return members | {"policy": record.policy.as_dict(), "quorum": json.dumps([record.quorum.rule, committee])}


def _record(members: dict[str, Any], quorum: Quorum) -> KeyRecord:
    converted: dict[str, Any] = {name: tuple(members[name]) for name in _TUPLES}
    converted.update(policy=KeyPolicy.from_dict(members["policy"]), quorum=quorum)
    return KeyRecord(**(members | converted))


def _quorum(text: str) -> Quorum:
    rule, committee = json.loads(text)
    return Quorum(rule, [Custodian(*each) for each in committee])
