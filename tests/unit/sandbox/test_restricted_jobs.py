"""Which workers may run a job whose grant limits its outputs."""

from types import SimpleNamespace

import pytest

from keyquorum_core.errors import RefusedError
from keyquorum_gpu_worker.data.data_sets import JobData


def job_data(limits, *, beside_others, own_proc):
    provider = SimpleNamespace(layers={"landlock": 4, "own_root": own_proc, "own_proc": own_proc})
    data = JobData(SimpleNamespace(provider=provider, beside_others=beside_others))
    data.limits = limits
    return data


def test_only_a_job_under_limits_is_refused_and_only_where_other_jobs_can_see_it():
    job_data(None, beside_others=True, own_proc=False).require_sandbox()
    job_data({"mean": 8}, beside_others=False, own_proc=False).require_sandbox()
    for own_proc in (False, True):
        with pytest.raises(RefusedError, match="several jobs that can signal to each other"):
            job_data({"mean": 8}, beside_others=True, own_proc=own_proc).require_sandbox()
