"""Real frameworks in the jail, each with its own requirements.txt. They need a package index and several minutes."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from keyquorum.jobs.outcomes.logs import NEXT_ATTEMPT
from keyquorum.jobs.outcomes.results import JobFailedError
from tests.support.jobs.ranks import KEY, second
from tests.support.software import write

__all__ = ["second"]
pytestmark = [
    pytest.mark.release_check,
    pytest.mark.timeout(1800),
]

EXAMPLES = Path(__file__).parents[3] / "examples"
TORCH = """
    import torch, torch.distributed as group
    if __name__ == "__main__":  # each process of the loader imports this file
        group.init_process_group("gloo")
        total = sum(batch.sum() for batch in torch.utils.data.DataLoader(torch.arange(7), 2, num_workers=2))
        group.all_reduce(total)
        print(f"answer {total.item()}")
        group.destroy_process_group()
    """
MPI = """
    import numpy
    from mpi4py.MPI import COMM_WORLD as world
    total = numpy.empty(1 << 20, int)  # large messages take another path than small ones
    world.Allreduce(numpy.full(1 << 20, 21), total)
    print(f"answer {total[-1]}")
    """
JUPYTER = """
    from jupyter_client.manager import run_kernel
    with run_kernel() as kernel:
        kernel.execute_interactive("!echo answer {6 * 7}")
    """
WORKLOADS = {
    "torch": ("torch==2.16.0", "torchrun --standalone --nproc-per-node=2 main.py", TORCH),
    "mpich": ("mpi4py\nmpich", "mpiexec -n 2 python main.py", MPI),
    "openmpi": ("mpi4py\nopenmpi", "mpiexec --oversubscribe -n 2 python main.py", MPI),
    "jupyter": ("ipykernel", "python main.py", JUPYTER),
}


@pytest.mark.parametrize("name", WORKLOADS)
def test_the_framework_runs(running, tmp_path, name):
    requirements, entrypoint, code = WORKLOADS[name]
    settings = f'entrypoint = "{entrypoint}"\n[resources]\ncpus = 2\nmemory_mib = 2048\nwall_seconds = 240'
    write(tmp_path, {"requirements.txt": requirements, "main.py": code, "job.toml": settings})
    with running.connect() as client:
        job = client.submit(tmp_path, key=running.key, classification="research", regions=[running.region])
        try:
            result = client.result(job.id)
        except JobFailedError as error:
            pytest.fail(f"{error}\n{error.result.log.decode()}")
        with result:
            assert b"answer 42" in result.log


def test_the_values_of_scientific_libraries_come_back(tmp_path):
    packages = ["torch==2.16.0", "qiskit", "pennylane"]
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", tmp_path, *packages], check=True)
    script = Path(__file__).parents[2] / "support/samples/scientific_results.py"
    subprocess.run([sys.executable, script], env={**os.environ, "PYTHONPATH": str(tmp_path)}, check=True)


def outcome(client, job):
    try:
        result = client.result(job)
    except JobFailedError as error:
        pytest.fail(f"{error}\n{error.result.log.decode()}")
    with result:
        return json.loads(result.files["result.json"]), set(result.files)


def test_the_trainer_resumes_after_its_worker_is_killed(running, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", "300")  # its HTTP library fails on a very large value
    example = shutil.copytree(EXAMPLES / "trainer_fine_tuning", tmp_path / "example")
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "-t", example, "huggingface_hub"], check=True)
    subprocess.run([sys.executable, example / "download_model.py"], check=True)
    with running.connect() as client:
        job = client.submit(example / "job", key=running.key, regions=running.region)
        with closing(client.watch(job)) as events:
            assert any("checkpoint 1 saved" in event.detail for event in events), outcome(client, job)
        running.cluster.worker.kill()
        running.cluster.start([running.cluster.worker])
        result, files = outcome(client, job)
        assert NEXT_ATTEMPT in b"".join(client.logs(job))
    assert result["resumed_from"].startswith("checkpoint-")
    assert result["steps"] == 200
    assert result["accuracy"] > 0.95
    assert "model/model.safetensors" in files


def test_dask_spreads_a_matrix_over_two_machines(running, second):
    with running.connect() as client:
        result, _ = outcome(client, client.submit(EXAMPLES / "dask_cluster", key=KEY, regions=running.region))
    assert result["machines"] == ["rank-0", "rank-1"]
    assert result["mean_variance"] == pytest.approx(1, abs=0.01)
    assert min(result["blocks_on_each_machine"]) > 0
