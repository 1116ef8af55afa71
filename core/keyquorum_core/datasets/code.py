"""The code digest: what a data's owner reviewed, as one value that a grant can name (docs/spec/grant.md).

It covers every member of a manifest, except those in :data:`NOT_COVERED`. A new option is covered without a change
here.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.record_fields import write_given, write_members
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.manifest import PRIVATE_ENTRYPOINT, Manifest, Resources, Subject
from keyquorum_core.job.options import JobOptions
from keyquorum_core.job.private import GRANT_SALT, split_private

_MARK: Final = "c0de02"
_WHEEL: Final = re.compile(r"([\w.]+)-[\w.+!-]+/[\w.+!-]+\.whl", re.ASCII)
"""The grantee spells these names. After a semicolon, pip would read a condition under which it skips the wheel."""

NOT_COVERED: Final = {
    "key_id": "the data set's header fixes it",
    "epoch": "it changes with each rotation, and selects only the job's own key",
    "classification": "policies also judge the data set's own classification, which its header fixes",
    "export_control": "policies also judge the data set's own class, which its header fixes",
    "regions": "the grant and the data set's header limit them",
    "owner": "the grant names it",
    "owner_identity": "the grant names it",
    "delegate": "it only says who signs for the owner that the grant names",
    "owner_hpke": "it receives only the job's own key",
    "version": "it only says how custodians answer",
    "not_before": "it differs for each run, and the grant has its own end",
    "not_after": "it differs for each run, and the grant has its own end",
    "issued_at": "it differs for each run",
    "nonce": "it differs for each run",
    "provenance": "it is a claim about files that are covered, and the job does not get it",
    "no_review": "it only makes custodians refuse a grant with a review, and the job does not get it",
    "files": "it only repeats the subjects' names, which the worker checks",
    "sealed_key": "it only carries the key of a packed job",
    "apart": "it only says where the files are stored; the worker checks them against the subjects",
    "blocks": "it only says where the software is stored; the worker checks it against the subjects",
    "sources": "it only says where the software comes from; the worker checks it against the subjects",
    "folder_of": "it only says where the files are stored; the worker checks them against the subjects",
}
"""The members and options of a manifest that the digest leaves out, each with the reason."""

NOT_COVERED_BY_V1: Final = "file modes, resources, evidence types and purposes"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobCode:
    """The choices of a job's owner that the digest covers. With ``options.pins``, ``subjects`` has no wheels."""

    entrypoint: tuple[str, ...]
    subjects: tuple[Subject, ...]
    resources: Resources
    evidence_types: tuple[str, ...]
    purposes: tuple[str, ...]
    options: JobOptions

    @staticmethod
    def of(manifest: Manifest) -> JobCode:
        """Raises :class:`RefusedError` (``GRANT``) if the manifest's wheels are not those of its pins."""
        return JobCode(
            entrypoint=manifest.entrypoint,
            subjects=_without_pinned(manifest.subjects, manifest.options),
            resources=manifest.resources,
            evidence_types=manifest.evidence_types,
            purposes=manifest.purposes,
            options=manifest.options,
        )

    def concealed(self) -> JobCode:
        """The same code in a private manifest. The subject of its private part covers all that it no longer shows."""
        subjects, options, _ = split_private(self.entrypoint, self.subjects, self.options, GRANT_SALT, frozenset())
        return replace(self, entrypoint=PRIVATE_ENTRYPOINT, subjects=subjects, options=options)

    def digest(self, data_sha256: str) -> str:
        """The ``entrypoint_sha256`` for a grant of this data set."""
        covered = {
            "entrypoint": list(self.entrypoint),
            "subjects": _files(self.subjects),
            "resources": write_members(self.resources),
            "evidence_types": sorted(self.evidence_types),
            "purposes": sorted(self.purposes),
            "options": _options(self.options, data_sha256),
        }
        return _MARK + H("keyquorum/v2/code", jcs.dumps(covered)).hex()[len(_MARK) :]


def is_complete(digest: str) -> bool:
    """Whether this is a digest of :meth:`JobCode.digest`, and not one of :func:`code_digest`."""
    return digest.startswith(_MARK)


def code_digest(entrypoint: Sequence[str], subjects: Sequence[Subject], options: JobOptions, data_sha256: str) -> str:
    """The digest of release 0.2. It does not cover :data:`NOT_COVERED_BY_V1`."""
    given = _options(replace(options, executables="", pins={}), data_sha256)
    return H("keyquorum/v1/code", jcs.dumps([list(entrypoint), _files(subjects), given])).hex()


def executables_digest(names: Iterable[str]) -> str:
    """The option ``executables`` for a bundle in which exactly these files are executable."""
    listed = sorted(names)
    return H("keyquorum/v1/executables", jcs.dumps(listed)).hex() if listed else ""


def package_name(name: str) -> str:
    """The normal form of a Python package's name (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


def _files(subjects: Sequence[Subject]) -> list[list[str]]:
    return [[each.name, each.digest] for each in sorted(subjects)]


def _options(options: JobOptions, data_sha256: str) -> dict[str, object]:
    given = {name: value for name, value in write_given(options).items() if name not in NOT_COVERED}
    given["data"] = {mount: "" if each == data_sha256 else each for mount, each in options.data.items()}
    return given


def _without_pinned(subjects: tuple[Subject, ...], options: JobOptions) -> tuple[Subject, ...]:
    """The subjects other than wheels, if the wheels are exactly one allowed file of each pinned package."""
    if not options.pins:
        return subjects
    missing = dict(options.pins)
    for each in subjects:
        if not each.name.startswith(SOFTWARE):
            continue
        found = _WHEEL.fullmatch(each.name.removeprefix(SOFTWARE))
        allowed = missing.pop(package_name(found[1]), "") if found else ""
        # An added, repeated or exchanged wheel would be code that no one reviewed.
        if each.digest not in allowed.split():
            raise RefusedError(Reason.GRANT, "the job has a wheel that its pins do not allow", actual=each.name)
    # Without a package, the job would import the worker's version of it, or skip a step.
    if missing:
        raise RefusedError(Reason.GRANT, "the job lacks a pinned package", expected=", ".join(sorted(missing))[:200])
    return tuple(each for each in subjects if not each.name.startswith(SOFTWARE))
