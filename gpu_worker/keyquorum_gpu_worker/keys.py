"""The worker's keys for one job. They exist only in memory and only for this job, and the worker's evidence binds them.

They are never written, sent or logged. :class:`~keyquorum_core.crypto.hpke.RecipientKey` and
:class:`~keyquorum_core.crypto.signing.Identity` cannot be pickled or copied. Python cannot guarantee that keys are
overwritten: ``bytes`` and OpenSSL's key objects are only freed, and the interpreter may have copied them before. An
enclave's memory is encrypted, however. The process writes no core dump, and only a process with CAP_SYS_PTRACE can read
its memory. Data that can be wiped (the job's log and artifact buffers) is in bytearrays and is overwritten.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.signing import Identity


@dataclass(frozen=True, slots=True)
class JobKeys:
    """The keys of one job. ``recipient`` opens the custodians' shares, ``identity`` signs the result statement."""

    recipient: RecipientKey = field(repr=False)
    identity: Identity = field(repr=False)

    @classmethod
    def generate(cls, suite: str) -> JobKeys:
        """Make new keys for one job, with the same HPKE suite as the owner's key.

        Raises :class:`RefusedError` or :class:`UnavailableError` (``UNSUPPORTED``) if this machine does not support the
        suite.
        """
        return cls(RecipientKey.generate(suite), Identity.generate())


def wipe(data: bytearray) -> None:
    """Overwrite ``data`` with zeros, then empty it."""
    data[:] = bytes(len(data))
    data.clear()
