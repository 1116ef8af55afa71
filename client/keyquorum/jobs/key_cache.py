"""A cache for the keys of the owner's jobs. With it, a result can be decrypted without asking the custodians again.

The custodians no longer release a job's key when the manifest's time window has passed. Each key is stored in
``<state_dir>/jobs/<job id>.sealed``, sealed to the owner's own HPKE key. Anyone can seal to that key, so a cached key
is used only if it matches the key check in the job's opening, which the owner signed.
"""

from __future__ import annotations

import hmac
from pathlib import Path

from keyquorum_core.crypto.hpke import RecipientKey, seal
from keyquorum_core.derivation import DerivedKey, key_check
from keyquorum_core.encoding.names import JOB_ID
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, Reason, UnavailableError
from keyquorum_core.release.job_binding import JobBinding
from keyquorum_runtime.disk.atomic import replace_file

_MAX_FILE = 1 << 20


class RootCache:
    """The cached keys of one owner. The folder has mode 0700, its files 0600."""

    def __init__(self, state_dir: Path) -> None:
        self._folder = state_dir / "jobs"

    def _path(self, job: JobBinding) -> Path:
        return self._folder / f"{job.job_id}.sealed"

    @staticmethod
    def _info(job: JobBinding, public: bytes) -> bytes:
        return H("keyquorum/v1/owner-cache", job.job_id.encode(), job.context(), public)

    def store(self, job: JobBinding, key: DerivedKey, owner: RecipientKey) -> None:
        """Store the job's key. Raises :class:`UnavailableError` (``STORAGE``)."""
        sealed = seal(owner.public, key.root, self._info(job, owner.public))
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE,
                "the job's key can't be stored on this machine",
                expected=f"a writable folder {self._folder}",
                actual=error.strerror,
                next_step="Check that folder, or change state_dir in the profile.",
            ) from None
        replace_file(self._path(job), sealed, mode=0o600)

    def forget(self, job_id: str) -> None:
        """Delete the job's key, if it is cached. Raises :class:`UnavailableError` (``STORAGE``)."""
        try:
            if JOB_ID.fullmatch(job_id):
                (self._folder / f"{job_id}.sealed").unlink(missing_ok=True)
        except OSError as error:
            raise UnavailableError(
                Reason.STORAGE, f"the job's key can't be deleted from {self._folder}", actual=error.strerror
            ) from None

    def load(self, job: JobBinding, owner: RecipientKey, expected_check: bytes) -> DerivedKey | None:
        """The job's key, or ``None`` if it is not cached or does not match ``expected_check``."""
        try:
            with self._path(job).open("rb") as file:
                root = owner.open(file.read(_MAX_FILE), self._info(job, owner.public))
            check = key_check(root, job.context())
        except (OSError, KeyquorumError):
            return None
        return DerivedKey(job.context(), root, check) if hmac.compare_digest(check, expected_check) else None
