"""A running cluster of release 0.5 is upgraded node by node, and serves the clients of both releases meanwhile."""

import pytest

from tests.support import releases
from tests.support.processes.mixed import KEY, mixed_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_jobs_and_secrets_work_after_each_step(tmp_path):
    """In this order, each release's coordinator calls custodians of both releases."""
    with mixed_cluster(tmp_path, releases.FIFTH) as mixed:
        for number, name in enumerate(("ch-1", "gpu-1", "coordinator", "de-1", "is-1")):
            mixed.upgrade(name)
            old = number % 2 == 0
            mixed.run_job(old=old)
            mixed.exchange_secret(old_encrypts=old)
            if name in ("ch-1", "coordinator"):  # under "2 of 3", a rotation needs every custodian
                assert mixed.ask("key", "rotate", KEY, old=name == "coordinator")["absent"] == []
        assert [each.name for each in mixed.cluster.processes if '"traceback"' in each.log.read_text()] == []
