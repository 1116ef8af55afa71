"""The exceptions of all keyquorum packages, and their reason codes.

Every exception is a :class:`KeyquorumError`. Its class says how a caller can react:

- :class:`MalformedError`: the input is invalid. Correct it.
- :class:`RefusedError`: a check failed. Trying again does not help until something has changed.
- :class:`UnavailableError`: the check could not be made. Trying again can help.
- :class:`StateError`: the request does not fit the current state, for example because something already exists.

``reason`` names the check that failed. Over gRPC, the class becomes the status code and the other fields become a
``google.rpc.ErrorInfo`` (``keyquorum_runtime.rpc.errors``).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from types import TracebackType
from typing import ClassVar, Final

from keyquorum_core.refusal_causes import details_for_people

__all__ = [
    "RETRY_AFTER",
    "TECHNICAL",
    "KeyquorumError",
    "MalformedError",
    "Reason",
    "RefusedError",
    "StateError",
    "UnavailableError",
    "failure",
    "printable",
]

RETRY_AFTER: Final = "retry_after"
"""The detail behind :attr:`KeyquorumError.retry_after`."""
TECHNICAL: Final = "technical"
"""The detail with a library's own description of the failure. Commands show it only with ``--verbose``."""
_VERBOSE_DETAILS: Final = {
    TECHNICAL,
    "decision_sha256",
    "policy_sha256",
    "policy_version",
    "field",
    "outcome",
    "exit_code",
}
"""The details that help a developer or an auditor, but not the person who must act on a refusal."""
_FRAMES: Final = 30  # of each exception: a deep recursion must not fill the log


def printable(text: str) -> str:
    """Make ``text`` safe for a terminal, because parts of it can come from others.

    Control characters can begin escape sequences and become U+FFFD. Line feeds and tabs are kept.
    """
    return "".join(c if c.isprintable() or c in "\n\t" else "\N{REPLACEMENT CHARACTER}" for c in text)


class Reason(StrEnum):
    """Stable codes that tell programs which check failed. They are part of the API: messages change, codes do not."""

    # input
    MALFORMED = "MALFORMED"  # the format or a value is invalid
    TOO_LARGE = "TOO_LARGE"  # the input is over a size limit
    UNSUPPORTED = "UNSUPPORTED"  # this installation does not support the version, algorithm or feature
    # signatures and identities
    SIGNATURE = "SIGNATURE"  # a signature is wrong
    SIGNATURE_MISSING = "SIGNATURE_MISSING"  # a required signature is missing
    SIGNATURE_EXTRA = "SIGNATURE_EXTRA"  # there are more signatures than allowed
    UNKNOWN_OWNER = "UNKNOWN_OWNER"  # the owner is unknown, or not the expected one
    UNKNOWN_CUSTODIAN = "UNKNOWN_CUSTODIAN"  # the roster does not contain the custodian
    UNKNOWN_OPERATOR = "UNKNOWN_OPERATOR"  # the roster does not contain the operator
    ROSTER = "ROSTER"  # the roster is invalid, or not the expected one
    BULLETIN = "BULLETIN"  # a document of the operators is not the expected one
    ROLLBACK = "ROLLBACK"  # a document is older than the last accepted one
    ROLE = "ROLE"  # the caller or a key has the wrong role
    # manifest and job
    NOT_YET_VALID = "NOT_YET_VALID"  # the validity period has not begun
    EXPIRED = "EXPIRED"  # the validity period has ended
    WRONG_JOB = "WRONG_JOB"  # a document belongs to another job
    DIGEST = "DIGEST"  # the content does not match its digest or size
    LEAF = "LEAF"  # a leaf of the ledger does not match the facts
    BUNDLE = "BUNDLE"  # the files of the job are not acceptable
    # keys and epochs
    UNKNOWN_KEY = "UNKNOWN_KEY"  # the key does not exist
    KEY_STATE = "KEY_STATE"  # the state of the key's epoch does not allow this
    EPOCH = "EPOCH"  # the key has no such epoch, or it is not the expected one
    QUORUM_RULE = "QUORUM_RULE"  # the quorum rule is invalid, or not the expected one
    NO_QUORUM = "NO_QUORUM"  # too few custodians answered or agreed
    BLAME = "BLAME"  # the answers of custodians contradict each other or the key check
    CEREMONY = "CEREMONY"  # a step of a ceremony is wrong
    APPROVAL = "APPROVAL"  # the approval of an admin, or of the people whom a policy names, is missing or was refused
    CANARY = "CANARY"  # canary keys are only for drills, and drills only use canary keys
    # sealing and artifacts
    UNSEAL = "UNSEAL"  # an encrypted message or file cannot be decrypted
    ARTIFACT = "ARTIFACT"  # an encrypted file is damaged or incomplete
    PASSPHRASE = "PASSPHRASE"  # noqa: S105 - the passphrase is missing, wrong or unusable
    # recipient and evidence
    RECIPIENT = "RECIPIENT"  # the recipient's key is not acceptable
    EVIDENCE_TYPE = "EVIDENCE_TYPE"  # a required type of evidence is missing, or a type is not accepted
    CHAIN = "CHAIN"  # a certificate chain is invalid
    ROOT_NOT_PINNED = "ROOT_NOT_PINNED"  # a certificate chain ends in a root that is not trusted
    TCB = "TCB"  # a firmware version is too old or not allowed
    CHIP_ID = "CHIP_ID"  # the report and the certificate are from different chips
    DEBUG_ENABLED = "DEBUG_ENABLED"  # the hardware or the guest allows debugging
    VMPL = "VMPL"  # the report was requested at a privilege level that is not allowed
    PLATFORM = "PLATFORM"  # a setting of the platform is not acceptable
    MEASUREMENT = "MEASUREMENT"  # the software is not an allowed image
    BINDING = "BINDING"  # the evidence is not for these keys or this challenge
    STALE = "STALE"  # evidence or another statement is too old
    PROVENANCE = "PROVENANCE"  # the origin of data or hardware is unknown or wrong
    REGION = "REGION"  # the hardware is not in an allowed region
    REVOKED = "REVOKED"  # the operators or a vendor revoked it
    POLICY = "POLICY"  # a policy denies the request, or is missing or invalid
    GRANT = "GRANT"  # the data's owner has not granted this use
    # service
    DELEGATION = "DELEGATION"  # the owner has not delegated this to the signer
    TOKEN = "TOKEN"  # noqa: S105 - the token of a workload is missing or not acceptable
    QUOTA = "QUOTA"  # a limit is reached
    SEALED = "SEALED"  # the keystore is sealed
    ATTEMPTS = "ATTEMPTS"  # too many wrong attempts to unseal; wait before the next one
    RESTORED = "RESTORED"  # the custodian was restored and does not serve yet
    STATE = "STATE"  # the current state does not allow this
    NOT_FOUND = "NOT_FOUND"  # the object does not exist
    EXISTS = "EXISTS"  # the object already exists
    UNAVAILABLE = "UNAVAILABLE"  # a service cannot be reached or used
    TIMEOUT = "TIMEOUT"  # the answer took too long
    STORAGE = "STORAGE"  # a file cannot be read or written
    SANDBOX = "SANDBOX"  # a process cannot be isolated or protected
    JOB_FAILED = "JOB_FAILED"  # the job ended without a result
    LEASE = "LEASE"  # the worker's lease has ended or was revoked
    QUARANTINED = "QUARANTINED"  # the worker is in quarantine
    INTERNAL = "INTERNAL"  # an unexpected error
    # ledger
    LEDGER_ORIGIN = "LEDGER_ORIGIN"  # this is another log, or the roster names no log
    LEDGER_PROOF = "LEDGER_PROOF"  # a proof or tile of the ledger is wrong
    LEDGER_FORK = "LEDGER_FORK"  # the log has signed two different histories
    LEDGER_ROLLBACK = "LEDGER_ROLLBACK"  # the log shows an older state than before
    LEDGER_CONFLICT = "LEDGER_CONFLICT"  # the witness has seen another size of the log
    LEDGER_UNWITNESSED = "LEDGER_UNWITNESSED"  # too few custodians or witnesses have cosigned the ledger


_LASTING: Final = frozenset({Reason.JOB_FAILED, Reason.NOT_FOUND, Reason.SANDBOX, Reason.UNSUPPORTED})
"""No wait ends these, even in an :class:`UnavailableError`."""


class KeyquorumError(Exception):
    """The base class of all errors that keyquorum packages raise deliberately.

    ``message`` says what is wrong. ``next_step`` says what the reader should do, and can be empty. ``expected`` and
    ``actual`` are strings, which are empty if there is nothing to compare. ``details`` holds further facts by name. All
    of these are shown to users and written to logs, so they must not contain secrets.
    """

    kind: ClassVar[str] = "error"
    """The error's class as a string: ``malformed``, ``refused``, ``unavailable`` or ``state``."""

    def __init__(
        self,
        reason: Reason,
        message: str,
        *,
        expected: object = None,
        actual: object = None,
        next_step: str = "",
        details: Mapping[str, str] | None = None,
    ) -> None:
        self.reason = reason
        self.message = message
        self.expected = "" if expected is None else str(expected)
        self.actual = "" if actual is None else str(actual)
        self.next_step = next_step
        self.details: dict[str, str] = dict(details or {})
        super().__init__(str(self))

    def __str__(self) -> str:
        text = f"{self.reason}: {self.message}"
        if self.expected:
            text += f" (expected {self.expected}, got {self.actual or 'nothing'})"
        elif self.actual:
            text += f" (got {self.actual})"
        if self.next_step:
            text += f". {self.next_step}"
        return text

    def __reduce__(self) -> tuple[object, ...]:
        # Subclasses have other constructors, so the copy is made without calling one.
        return type(self).__new__, (type(self), *self.args), self.__getstate__()

    @property
    def retry_after(self) -> int:
        """How many seconds to wait until a busy service accepts a retry, or a quota has room again. 0 if unknown."""
        said = self.details.get(RETRY_AFTER, "")
        return int(said) if said.isascii() and said.isdigit() and len(said) <= 6 else 0

    @property
    def retryable(self) -> bool:
        """Whether the same call can succeed later without any change by the caller. See also :attr:`retry_after`."""
        return self.retry_after > 0 or (isinstance(self, UnavailableError) and self.reason not in _LASTING)

    def for_people(self, *, verbose: bool = False, next_step: str = "") -> str:
        """Return the error as text for a terminal: the message, then each other field on its own line.

        Unless ``verbose`` is set, technical details and those that repeat the message are left out. ``next_step`` is
        shown if the error has none of its own.
        """
        parts = [("expected", self.expected), ("got", self.actual), ("next step", self.next_step or next_step)]
        if verbose:
            parts += sorted(self.details.items())
        else:
            shown = {name: text for name, text in self.details.items() if name not in _VERBOSE_DETAILS}
            parts += details_for_people(self.message, shown)
        label = "failed" if self.reason is Reason.JOB_FAILED else "refused"  # no one has refused a program with a bug
        lines = [f"{label}: {self.reason}: {self.message}"]
        lines += [f"  {label}: {text}" for label, text in parts if text]
        return printable("\n".join(lines))

    def as_dict(self) -> dict[str, object]:
        """The error as JSON values, for ``--json`` output and structured logs."""
        return {
            "kind": self.kind,
            "reason": str(self.reason),
            "message": self.message,
            "expected": self.expected,
            "actual": self.actual,
            "next_step": self.next_step,
            "details": self.details,
            "retryable": self.retryable,
            "retry_after": self.retry_after,
        }


class MalformedError(KeyquorumError):
    """The input is invalid: it does not have the required format, or a value is out of bounds."""

    kind = "malformed"


class RefusedError(KeyquorumError):
    """The request or its data failed a check, such as that of a policy or a signature."""

    kind = "refused"


class UnavailableError(KeyquorumError):
    """A check or an operation could not be carried out, for example because a service did not answer.

    A retry may succeed.
    """

    kind = "unavailable"


class StateError(KeyquorumError):
    """The request is valid and allowed, but does not fit the current state.

    For example, something is missing, already exists, or is not ready yet.
    """

    kind = "state"


def failure(error: BaseException) -> dict[str, object]:
    """The members of a log line about an unexpected exception: its type, and the traceback as a list of lines.

    Each exception of the chain has the lines of its frames, then one with its type. Values of variables and the texts
    of exceptions are left out, because they could contain secrets. Only a :class:`KeyquorumError` has its text.
    """
    return {"error": type(error).__name__, "traceback": _lines(error)}


def _lines(error: BaseException) -> list[str]:
    chain: list[BaseException] = []
    following: BaseException | None = error
    while following is not None and len(chain) < 8 and not any(following is each for each in chain):
        chain.append(following)
        following = following.__cause__ or (None if following.__suppress_context__ else following.__context__)
    lines = []
    for each in reversed(chain):
        lines += _places(each.__traceback__)[-_FRAMES:]
        lines.append(f"{type(each).__name__}: {each}" if isinstance(each, KeyquorumError) else type(each).__name__)
        if isinstance(each, BaseExceptionGroup):
            lines += [line for member in each.exceptions[:8] for line in _lines(member)]
    return lines


def _places(trace: TracebackType | None) -> list[str]:
    out = []
    while trace is not None:
        code = trace.tb_frame.f_code
        out.append(f"{'/'.join(code.co_filename.rsplit('/', 3)[1:])}:{trace.tb_lineno} {code.co_qualname}")
        trace = trace.tb_next
    return out
