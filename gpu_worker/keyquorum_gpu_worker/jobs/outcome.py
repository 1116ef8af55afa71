"""Records how a job ended, for the signed result statement, the worker's log and ``--json``."""

from __future__ import annotations

from dataclasses import dataclass, field

from keyquorum_core.errors import KeyquorumError, Reason, printable
from keyquorum_core.job.manifest import ArtifactDigest, ResultStatement, sign_result
from keyquorum_gpu_worker.keys import JobKeys, wipe
from keyquorum_gpu_worker.sandbox.runner import JobRun

NOT_RUN = 126
"""Exit code of a job that was not run, as a shell uses it for "cannot execute"."""

LAPSED = "lapsed"
"""Outcome of a job whose lease ended before the job did. Such a job has no result statement."""


@dataclass(frozen=True, slots=True)
class JobEnd:
    """The end of a job on this worker, for the log and for ``--json``."""

    job_id: str
    outcome: str
    """One of the manifest module's OUTCOMES, or :data:`LAPSED`. It is also ``refused`` if the worker gave up before it
    had the key."""
    reason: str = ""
    exit_code: int = 0
    custodians: tuple[str, ...] = ()
    blamed: tuple[str, ...] = ()
    layers: dict[str, object] = field(default_factory=dict)
    seconds: float = 0.0

    def as_dict(self) -> dict[str, object]:
        return {
            "job_id": self.job_id,
            "outcome": self.outcome,
            "reason": self.reason,
            "exit_code": self.exit_code,
            "custodians": list(self.custodians),
            "blamed": list(self.blamed),
            "layers": self.layers,
            "seconds": round(self.seconds, 3),
        }


class JobOutcome:
    """Collects the contents of the result statement and signs it."""

    def __init__(self, job: str, keys: JobKeys, started_at: int, ranks: tuple[str, ...] = ()) -> None:
        self._job = job
        self._keys = keys
        self._started_at = started_at
        self._ranks = ranks
        self.outcome = "refused"
        self.exit_code = NOT_RUN
        self.reason = ""
        self.layers: dict[str, object] = {}
        self.log = bytearray()
        self.artifacts: dict[str, ArtifactDigest] = {}
        self.outputs: dict[str, str] = {}
        self.statement = b""

    @property
    def maker(self) -> bytes:
        """The worker's encoded public identity. Its artifacts are bound to it."""
        return self._keys.identity.public.to_bytes()

    def take(self, run: JobRun) -> None:
        self.outcome, self.exit_code, self.reason = run.outcome, run.exit_code, run.reason
        self.layers, self.log = run.layers, run.log

    def take_outputs(self, summary: str, *, too_large: bool) -> None:
        """Record what the result lacks."""
        if too_large and self.outcome == "completed":
            self.outcome = "output-too-large"
        self.reason = "; ".join(filter(None, (self.reason, summary)))

    def refuse(self, error: KeyquorumError) -> None:
        """Record that the job could not be run, or that its output could not be used."""
        if error.reason is Reason.TOO_LARGE:
            self.outcome = "output-too-large"
        elif self.outcome == "completed":
            self.outcome = "failed"
        self.reason = "; ".join(filter(None, (self.reason, str(error))))

    def sign(self, finished_at: int) -> None:
        text = printable(self.reason).replace("\n", " ")[:1024]
        statement = ResultStatement(
            job_id=self._job,
            worker=self._keys.identity.public.fingerprint,
            exit_code=self.exit_code,
            outcome=self.outcome,
            reason=text,
            artifacts=self.artifacts,
            started_at=self._started_at,
            finished_at=max(finished_at, self._started_at),
            ranks=self._ranks,
            outputs=self.outputs,
        )
        self.statement = sign_result(statement, self._keys.identity)

    def forget(self) -> None:
        wipe(self.log)
