"""The revocations of a cluster: a signed list of jobs, owners, workers and more that are no longer trusted.

The operators sign each version as a bulletin (docs/spec/revocations.md). A version lists everything that is revoked. To
restore an entry, the operators must move it to the ``lifted`` list and give a reason. An entry that is missing from
both lists is an error (:func:`check_follows`), so no entry can be restored by accident.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from types import MappingProxyType
from typing import Final

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.inventory import HARDWARE
from keyquorum_core.encoding.names import JOB_ID, SHA256_HEX, check, is_printable
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind
from keyquorum_core.times import moment

_WHAT = "revocations"
_MAX_ENTRIES = 65536
_MAX_REASON = 400
_HARDWARE = re.compile(
    "|".join(rf"{kind}:(?:{pattern.pattern})" for kind, pattern in sorted(HARDWARE.items())), re.ASCII
)
_MEASUREMENT = re.compile(r"[a-z0-9][a-z0-9-]{0,31}:(?:[0-9a-f]{2}){16,64}", re.ASCII)
_MEASURED_TYPES: Final = ("az-snp-vtpm", "az-tdx-vtpm", "nitro", "nitro-tpm", "sev-snp", "tdx")
_MEASUREMENT_DIGITS: Final = 96

TARGETS: Final[Mapping[str, re.Pattern[str]]] = MappingProxyType(
    {
        "job": JOB_ID,
        "owner": SHA256_HEX,
        "worker": SHA256_HEX,
        "hardware": _HARDWARE,
        "measurement": _MEASUREMENT,
        "policy": SHA256_HEX,
        "roster": SHA256_HEX,
    }
)
"""The kinds of targets that can be revoked, each with the pattern of its subjects.

- ``job``: the id of the job
- ``owner``: the fingerprint of the owner's identity
- ``worker``: the SHA-256 digest of the worker's encoded recipient key, as in leaves
- ``hardware``: ``kind:id``, as in the hardware inventory
- ``measurement``: ``evidence type:hex``
- ``policy``: the digest of a policy bundle
- ``roster``: the digest of a roster version
"""


@dataclass(frozen=True, slots=True)
class Revocation:
    """One revoked target.

    ``at`` is the time of the revocation in Unix seconds. It is only information: an entry takes effect as soon as it is
    listed. The only personal data is what operators write into ``reason``.
    """

    target: str
    subject: str
    reason: str
    at: int

    @property
    def name(self) -> tuple[str, str]:
        return self.target, self.subject

    def as_json(self) -> dict[str, object]:
        return {"at": self.at, "reason": self.reason, "subject": self.subject, "target": self.target}


@dataclass(frozen=True, slots=True)
class Revocations:
    """One version of the revocations. :meth:`read` loads and checks it.

    Every ``require_…`` method raises :class:`RefusedError` (``REVOKED``) for a revoked target.
    """

    version: int
    digest: str
    """The SHA-256 digest of the bulletin's payload in hex. Empty for :data:`NOTHING`."""
    revoked: Mapping[tuple[str, str], Revocation]
    lifted: Mapping[tuple[str, str], Revocation]

    @classmethod
    def read(cls, bulletin: Bulletin) -> Revocations:
        """Read the body of a bulletin: ``{"revoked": [entry, …], "lifted": [entry, …]}``.

        An entry has the fields ``target``, ``subject``, ``reason`` and ``at``. Raises :class:`MalformedError` if the
        body is invalid or lists a subject twice.
        """
        fields = Fields(bulletin.body, _WHAT)
        revoked = [_entry(each) for each in fields.list("revoked", max_items=_MAX_ENTRIES)]
        lifted = [_entry(each) for each in fields.list("lifted", max_items=_MAX_ENTRIES)]
        fields.done()
        names = [entry.name for entry in (*revoked, *lifted)]
        if len(set(names)) != len(names):
            repeated = next(name for name, count in Counter(names).items() if count > 1)
            raise MalformedError(
                Reason.MALFORMED,
                f"{_WHAT}: duplicate entry",
                expected="each subject only once, as revoked or as lifted",
                actual=" ".join(repeated)[:200],
            )
        return cls(
            bulletin.version,
            bulletin.digest,
            MappingProxyType({entry.name: entry for entry in revoked}),
            MappingProxyType({entry.name: entry for entry in lifted}),
        )

    def find(self, target: str, subject: str) -> Revocation | None:
        """The revocation of this subject, or None. ``target`` is its kind, such as ``job`` or ``owner``."""
        return self.revoked.get((target, subject))

    def require_standing(self, target: str, subject: str) -> None:
        """Check that ``subject`` is not revoked."""
        entry = self.revoked.get((target, subject))
        if entry is not None:
            raise self._refusal(entry)

    def require_asker(self, *, job_id: str, owner: str, roster: str) -> None:
        """Check that the job, its owner (a fingerprint) and the current roster (a digest) are not revoked."""
        self.require_standing("roster", roster)
        self.require_standing("owner", owner)
        self.require_standing("job", job_id)

    def require_worker(self, appraisal: Appraisal, recipient_sha256: str) -> None:
        """Check that the worker's key, its hardware and its measurements are not revoked."""
        for name in names_of_worker(appraisal, recipient_sha256) if self.revoked else ():
            self.require_standing(*name)

    def of(self, target: str) -> tuple[Revocation, ...]:
        """All revoked entries of one kind of target."""
        return tuple(entry for entry in self.revoked.values() if entry.target == target)

    def _refusal(self, entry: Revocation) -> RefusedError:
        return RefusedError(
            Reason.REVOKED,
            f"the operators revoked this {entry.target}: {entry.reason}",
            expected=f"{'an' if entry.target == 'owner' else 'a'} {entry.target} that is not revoked",
            actual=f"{entry.subject}, revoked at {moment(entry.at)}",
            next_step="If this is a mistake, ask the operators to lift the revocation in the next version of the list.",
            details={"target": entry.target, "revocations_version": str(self.version)},
        )


def names_of_worker(appraisal: Appraisal, recipient_sha256: str) -> Iterator[tuple[str, str]]:
    """The names, as in :attr:`Revocation.name`, of a worker's key, its hardware and its measurements."""
    yield "worker", recipient_sha256
    for hardware in appraisal.hardware:
        yield "hardware", str(hardware)
    for item in appraisal.items:
        if item.measurement:
            yield "measurement", f"{item.type}:{item.measurement}"


NOTHING: Final = Revocations(0, "", MappingProxyType({}), MappingProxyType({}))
"""The revocations before any document was accepted: no entries."""


def check_follows(previous: Revocations, following: Revocations) -> None:
    """Check that ``following`` lists every revoked entry of ``previous``, as revoked or as lifted.

    Raises :class:`RefusedError` (``ROLLBACK``) if an entry is missing, or if its lift is older than the entry.
    """
    missing = [name for name in previous.revoked if name not in following.revoked and name not in following.lifted]
    if missing:
        raise RefusedError(
            Reason.ROLLBACK,
            f"version {following.version} of the revocations lacks entries of version {previous.version}",
            expected="every earlier entry, as revoked or as lifted",
            actual=f"missing: {_some(missing)}",
            next_step="Sign a version with all earlier entries. `keyquorum revoke` makes it from the previous version.",
        )
    # Lists keep their lifts. So one that is built on an old version would end a later revocation of the same subject.
    old = [name for name, lift in following.lifted.items() if lift.at < previous.revoked.get(name, lift).at]
    if old:
        raise RefusedError(
            Reason.ROLLBACK,
            f"version {following.version} of the revocations lifts what was lifted before, and revoked again since",
            expected=f"reinstatements that are not older than the entries of version {previous.version}",
            actual=f"older: {_some(old)}",
            next_step="Revoke these subjects again with `keyquorum revoke`. You can lift them afterwards.",
        )


def check_dates(listed: Revocations, latest: int) -> None:
    """Check, before signing, that no entry is dated after ``latest``. Raises :class:`RefusedError` (``NOT_YET_VALID``).

    A lift with a date in the future would end a later revocation of its subject, and such a revocation would resist
    its lift. Custodians do not check this, because a list that they refuse revokes nothing.
    """
    ahead = [each.name for each in (*listed.revoked.values(), *listed.lifted.values()) if each.at > latest]
    if ahead:
        raise RefusedError(
            Reason.NOT_YET_VALID,
            f"version {listed.version} of the revocations has entries with a date in the future",
            actual=_some(ahead),
            next_step="Check your clock. If it is right, refuse the list, and make another with `keyquorum revoke`.",
        )


def require_revocable(target: str, subject: str) -> None:
    """For a signer. Raises :class:`MalformedError` for a subject that has the list's form, but can never match.

    Custodians do not check this, because a list that they refuse revokes nothing."""
    if problem := _why_unmatchable(target, subject):
        raise MalformedError(Reason.MALFORMED, f"this {target} can never match: {problem}", actual=subject[:200])


def ineffective_revocations(listed: Revocations, hardware: Iterable[str] = ()) -> list[str]:
    """A sentence for each revocation that stops nothing. ``hardware`` has the inventory's subjects."""
    spellings = {subject.lower(): subject for subject in hardware}
    sentences = []
    for target, subject in sorted(listed.revoked):
        problem, spelling = _why_unmatchable(target, subject), spellings.get(subject.lower(), subject)
        if target == "hardware" and listed.find(target, spelling) is None:
            problem = f"the inventory spells it {spelling}"
        if problem:
            sentences.append(f"the revocation of {target} {subject[:64]} has no effect: {problem}")
    return sentences


def _why_unmatchable(target: str, subject: str) -> str:
    kind, _, value = subject.partition(":")
    if target == "measurement" and kind not in _MEASURED_TYPES:
        return f"only evidence of these types has a measurement: {', '.join(_MEASURED_TYPES)}"
    if target == "measurement" and len(value) != _MEASUREMENT_DIGITS:
        return f"a measurement has {_MEASUREMENT_DIGITS} hexadecimal digits"
    if target == "hardware" and not value.strip("0"):
        return "no inventory accepts an id that has only zeros"
    return ""


def changes(previous: Revocations, following: Revocations) -> tuple[str, ...]:
    """The changes in the later version, as lines to show to people.

    Each line is ``revoke TARGET SUBJECT: REASON`` or ``lift TARGET SUBJECT: REASON``.
    """
    before = previous.revoked
    return (
        *(f"revoke {_line(entry)}" for name, entry in sorted(following.revoked.items()) if name not in before),
        *(f"lift {_line(entry)}" for name, entry in sorted(following.lifted.items()) if name in before),
    )


def _line(entry: Revocation) -> str:
    return f"{entry.target} {entry.subject}: {entry.reason}"


def _some(names: Iterable[tuple[str, str]]) -> str:
    listed = sorted(f"{target} {subject[:64]}" for target, subject in names)
    return ", ".join(listed[:4]) + (f" and {len(listed) - 4} more" if len(listed) > 4 else "")


def _entry(value: object) -> Revocation:
    if isinstance(value, dict):
        try:
            return _read_entry_once(**value)
        except TypeError:  # a member is a list or an object
            pass
    return _read_entry(value)


@lru_cache(maxsize=16_384, typed=True)  # each version repeats all earlier entries, and a node reads it several times
def _read_entry_once(**members: object) -> Revocation:
    return _read_entry(members)


def _read_entry(value: object) -> Revocation:
    fields = Fields(value, f"{_WHAT} entry")
    entry = Revocation(
        target=fields.text("target", max_length=16),
        subject=fields.text("subject", max_length=256),
        reason=fields.text("reason", max_length=_MAX_REASON),
        at=fields.integer("at"),
    )
    fields.done()
    pattern = TARGETS.get(entry.target)
    if pattern is None:
        raise MalformedError(
            Reason.MALFORMED,
            f"{_WHAT}: unknown kind of target",
            expected=", ".join(TARGETS),
            actual=ascii(entry.target),
        )
    check(pattern, entry.subject, f"subject of a revoked {entry.target}")
    if not is_printable(entry.reason) or not entry.reason.strip():
        raise MalformedError(
            Reason.MALFORMED, f"{_WHAT}: an entry has no reason", expected=f"1…{_MAX_REASON} printable characters"
        )
    return entry


REVOCATIONS: Final = BulletinKind("revocations", Revocations.read, check_follows)
