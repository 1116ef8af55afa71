"""A running cluster of release 0.5 is upgraded node by node, and serves the clients of both releases meanwhile."""

import os

import pytest

from keyquorum.jobs.separate_inputs import APART_BYTES
from keyquorum_core.errors import RefusedError
from keyquorum_gpu_worker.sandbox import namespaces
from keyquorum_local.layout import REGION
from tests.support import releases
from tests.support.agents import Agent, describe
from tests.support.processes.mixed import KEY, mixed_cluster
from tests.support.software import wheel, write

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


MAIN = "import bulky\nprint(bulky.TEXT, flush=True)\n"


def send_large_packages(mixed, folder):
    """Today's client uses the forms that nodes of release 0.5 know, and still uploads the wheels only once."""
    settings = f'entrypoint = "python main.py"\nclassification = "research"\nregions = ["{REGION}"]\n'
    job = write(folder / "job", {"job.toml": settings, "main.py": MAIN})
    wheel(job / "wheels", "bulky", {"bulky.py": "TEXT = 'job'", "bulky.bin": os.urandom(APART_BYTES)})
    service = describe(
        folder / "service", "model", 'entrypoint = "python main.py"\nlogs = true', files={"main.py": MAIN}
    )
    wheel(service / "wheels", "bulky", {"bulky.py": "TEXT = 'service'", "bulky.bin": os.urandom(3 << 20)})
    with mixed.connect() as client:
        first, second = client.submit(job, key=KEY), client.submit(job, key=KEY)
        assert second.job.manifest.options.apart == {"software": first.id}
        with client.result(second, timeout=120) as result:
            assert result.log == b"job\n"
        with pytest.raises(RefusedError, match="`public_sources` needs the minimum cluster version"):
            client.submit(job, key=KEY, public_sources="http://127.0.0.1:1/simple")

        client.service_create(service, key=KEY, until="1h")
        client.service_update(service)
        assert [stored.name[:9] for stored in client.data_sets()] == ["packages-"]
    if namespaces.allowed():
        with Agent(mixed.cluster.layout, "exec", "alice/model", PYTHONPATH=mixed.old) as agent:
            agent.ends(0, "service\n")


def test_jobs_and_secrets_work_after_each_step(tmp_path):
    """In this order, each release's coordinator calls custodians of both releases."""
    with mixed_cluster(tmp_path, releases.FIFTH) as mixed:
        send_large_packages(mixed, tmp_path)
        for number, name in enumerate(("ch-1", "gpu-1", "coordinator", "de-1", "is-1")):
            mixed.upgrade(name)
            old = number % 2 == 0
            mixed.run_job(old=old)
            mixed.exchange_secret(old_encrypts=old)
            if name in ("ch-1", "coordinator"):  # under "2 of 3", a rotation needs every custodian
                assert mixed.ask("key", "rotate", KEY, old=name == "coordinator")["absent"] == []
        assert [each.name for each in mixed.cluster.processes if '"traceback"' in each.log.read_text()] == []
