"""The failures that the product still has. Delete an entry with its fix: a test demands that its story fails.

An entry excuses only the violations that follow from its cause.
"""

from collections.abc import Callable
from typing import NamedTuple

from tests.simulation.model import Invariant


class Known(NamedTuple):
    story: str
    explains: Callable
    ends_story: bool = False


def _is_rolled_back(violation):
    return violation.thing is not None and violation.thing.is_rolled_back


def _lost_with_the_database(violation, history):
    return violation.invariant in (Invariant.DONE, Invariant.OPENS) and _is_rolled_back(violation)


def _cancelled_job_runs(violation, history):
    return "for the cancelled job" in str(violation) and _is_rolled_back(violation)


FAILURES = {
    "lost-push": Known("2-of-3; back_up_coordinator; push alice k0 d1; restore_coordinator 0", _lost_with_the_database),
    "cancelled-job-runs": Known(
        "2-of-3; submit alice k0 later j1; back_up_coordinator; cancel j1; restore_coordinator 0", _cancelled_job_runs
    ),
}


def name_of(violation, history):
    return next((name for name, failure in FAILURES.items() if failure.explains(violation, history)), "")
