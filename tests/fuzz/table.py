"""All targets, by name."""

from __future__ import annotations

from collections.abc import Mapping

from tests.fuzz.changes import CHANGES
from tests.fuzz.collateral import COLLATERAL
from tests.fuzz.data_sets import DATA_SETS, RECORDS
from tests.fuzz.documents import DOCUMENTS
from tests.fuzz.evidence import EVIDENCE
from tests.fuzz.gateway import GATEWAY
from tests.fuzz.guest import GUEST
from tests.fuzz.inputs import INPUTS
from tests.fuzz.job_environment import JOB_ENVIRONMENT
from tests.fuzz.joining import JOINING
from tests.fuzz.long_jobs import LONG_JOBS
from tests.fuzz.recovery.targets import RECOVERY
from tests.fuzz.results import RESULTS
from tests.fuzz.reviews import REVIEWS
from tests.fuzz.services import SERVICES
from tests.fuzz.small_secrets import SMALL_SECRETS
from tests.fuzz.target import Target
from tests.fuzz.teams import TEAMS

__all__ = ["TARGETS"]

TARGETS: Mapping[str, Target] = {
    each.name: each
    for each in (
        *EVIDENCE,
        *COLLATERAL,
        *DOCUMENTS,
        *DATA_SETS,
        *RECOVERY,
        *REVIEWS,
        *RECORDS,
        *CHANGES,
        *GATEWAY,
        *GUEST,
        *INPUTS,
        *JOB_ENVIRONMENT,
        *JOINING,
        *LONG_JOBS,
        *SERVICES,
        *RESULTS,
        *SMALL_SECRETS,
        *TEAMS,
    )
}
