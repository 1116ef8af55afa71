"""Prometheus's own evaluator runs the query with which KEDA scales a pool of workers."""

import pytest
import yaml

from tests.support.outside.deployment import DEPLOY, tool

pytestmark = pytest.mark.slow

(TRIGGER,) = yaml.safe_load((DEPLOY / "monitoring" / "keda.yaml").read_text())["spec"]["triggers"]


def coordinator(instance, waiting, states):
    waiting, states = {"any-worker": 0, "free-worker": 0} | waiting, {"running": 0} | states
    return [
        {"series": f'keyquorum_coordinator_{name}{{instance="{instance}",{label}="{value}"}}', "values": str(count)}
        for name, label, counts in (("jobs_waiting", "reason", waiting), ("jobs", "state", states))
        for value, count in counts.items()
    ]


def test_the_pool_has_a_worker_for_each_job_that_one_can_run(tmp_path):
    busy = {"running": 2, "uploading": 1, "ready": 4, "completed": 50}
    cases = [
        (coordinator("a", {"start-time": 3, "custodians": 1, "region": 2}, {"ready": 6, "failed": 9}), [0]),
        (coordinator("a", {"gpus": 2}, {"ready": 2}), [2]),  # only a worker without GPUs is connected
        (coordinator("a", {"any-worker": 5}, {"ready": 5}), [5]),
        (coordinator("a", {"free-worker": 4}, busy) + coordinator("b", {"any-worker": 4}, busy), [7]),
        ([], []),  # an error for KEDA, which then leaves the pool as it is
    ]
    tests = [
        {
            "input_series": series,
            "promql_expr_test": [
                {"expr": TRIGGER["metadata"]["query"], "exp_samples": [{"labels": "{}", "value": n} for n in expected]}
            ],
        }
        for series, expected in cases
    ]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"tests": tests}))
    assert "SUCCESS" in tool("promtool", "test", "rules", tmp_path / "tests.yaml").stdout
    assert TRIGGER["metadata"]["ignoreNullValues"] == "false"
