"""A submitted job, and how its key was opened."""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum.jobs.job import Job


@dataclass(frozen=True, slots=True)
class SubmittedJob:
    """A submitted job, with details of the custodians' answers from which its key was derived."""

    job: Job
    custodians: tuple[str, ...]
    """Custodians whose answers were valid, sorted."""
    blamed: tuple[str, ...]
    """Custodians that are proven to have signed a wrong answer."""
    suspected: tuple[str, ...]
    """Custodians whose answers contradict each other. The client cannot tell which of them is right."""
    refused: dict[str, str]
    """The custodians that refused, according to the coordinator, or whose answer was invalid, each with the reason."""
    confirmed: bool
    """Whether a quorum agrees on each contribution to the key. If so, malicious custodians cannot have altered the
    key."""
    doubt: str = ""
    """A readable explanation of why the key is unconfirmed."""
    missing: tuple[str, ...] = ()
    """Custodians whose answers could have confirmed the key."""
    repeated: bool = False
    """Whether an earlier call with the same idempotency key created the job. If so, no custodian was contacted."""

    @staticmethod
    def unasked(job: Job, *, repeated: bool = False) -> SubmittedJob:
        """Describe a job whose key did not come from the custodians in this call."""
        return SubmittedJob(job, (), (), (), {}, confirmed=True, repeated=repeated)

    def __repr__(self) -> str:
        return f"SubmittedJob({self.id}, {self.state}, key {'confirmed' if self.confirmed else 'not confirmed'})"

    @property
    def id(self) -> str:
        """The job's id."""
        return self.job.id

    @property
    def state(self) -> str:
        """The state of :attr:`job`. Reading it does not ask the coordinator again."""
        return self.job.state

    def as_dict(self) -> dict[str, object]:
        """The same data as a dictionary for JSON."""
        return {
            **self.job.as_dict(),
            "custodians_answered": list(self.custodians),
            "blamed": list(self.blamed),
            "suspected": list(self.suspected),
            "refused": dict(self.refused),
            "confirmed": self.confirmed,
            "missing": list(self.missing),
            "repeated": self.repeated,
        }
