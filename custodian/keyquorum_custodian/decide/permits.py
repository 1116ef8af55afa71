"""The permits that the checks give to :mod:`keyquorum_custodian.keys.seeds`, the only module that uses seeds.

Invariants:

- Only this package issues a permit. :meth:`Checks.permit` runs all checks of a release. The other two permits come from
  the last check of their action, and each such function names the checks that its caller must run first.
- A permit names everything that may be computed. It is used at once, and is never stored.
"""

from __future__ import annotations

from dataclasses import dataclass

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.ceremony.plan import CeremonyPlan
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_custodian.decide.records import EpochWithSeeds


@dataclass(frozen=True, slots=True)
class Data:
    """The verified data sets of a request, each with its grant. ``digest`` is that of their exact bytes."""

    digest: bytes
    sets: tuple[tuple[DataSetHeader, Grant | None], ...]


@dataclass(frozen=True, slots=True)
class ReleasePermit:
    """The share for ``context``, and the parts of ``data``, may be sealed to the key ``recipient``."""

    signed: Manifest | KeyRequest
    subject: bytes
    """The digest of ``signed``."""
    context: bytes
    epoch: EpochWithSeeds
    data: Data
    recipient: bytes
    appraisal: Appraisal | None
    """The appraisal of the worker's evidence, or None if the recipient is the owner."""
    leaf: ReleaseEntry
    leaf_hash: bytes
    decision: CedarDecision
    is_counted: bool
    """Whether the release counts towards the owner's quota."""
    now: int
    gives_contributions: bool = True
    """False if the recipient may decrypt ``data``, but may not have the key for ``context``."""


@dataclass(frozen=True, slots=True)
class EndorsementPermit:
    """The public sealing keys of this epoch may be endorsed, for new data until the unix time ``not_after``."""

    epoch: EpochWithSeeds
    not_after: int


@dataclass(frozen=True, slots=True)
class StepPermit:
    """The next step of this ceremony may use the seeds of its key."""

    plan: CeremonyPlan
