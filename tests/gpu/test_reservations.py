"""A job has the GPU and the memory that it has reserved, and no more."""

import subprocess

import pytest

import keyquorum
from keyquorum_core.job.gpu_choice import UNUSED_GPUS
from tests.gpu.harness import GPUS, RESOURCES, SECONDS, needs_gpu, reported
from tests.support.cluster import eventually

HELD_MIB = 2048 if GPUS else 64


def ask_gpus(column):
    command = ["nvidia-smi", f"--query-gpu={column}", "--format=csv,noheader,nounits"]
    return subprocess.check_output(command, text=True).splitlines()


def test_a_job_without_gpus_cannot_use_one(harness):
    command = harness.command("find_devices")
    assert (reported(harness.directly(command))["cuda_devices"] > 0) == bool(GPUS)
    job = harness.as_job(command, resources={})
    assert (job["cuda_devices"], job["device_files"]) == (0, [])


def test_a_cancelled_job_frees_its_gpu(harness):
    def used_mib():
        return sum(map(int, ask_gpus("memory.used"))) if GPUS else 0

    harness.require("torch")
    before, job = used_mib(), harness.submit(harness.command("hold_memory", "device", HELD_MIB, SECONDS))
    eventually(lambda: harness.client.job(job).state == "running", "the job runs", 120)
    eventually(lambda: used_mib() >= before + GPUS * HELD_MIB, "the job holds the GPU's memory", 120)
    harness.client.cancel(job)
    eventually(lambda: used_mib() < before + HELD_MIB // 8, "the GPU's memory is free", 60)
    assert harness.as_job(harness.command("hold_memory", "device", HELD_MIB, 0))["held_mib"] == HELD_MIB
    assert harness.client.job(job).state == "cancelled"


@pytest.mark.parametrize("kind", ["pinned", pytest.param("write-combined", marks=needs_gpu)])
def test_pinned_memory_counts_toward_the_limit(harness, kind):
    harness.require("torch")
    limit_mib = 3072 if GPUS else 1024
    with pytest.raises(keyquorum.JobFailedError, match="out-of-memory"):
        harness.as_job(
            harness.command("hold_memory", kind, limit_mib + 256, 10), resources=RESOURCES | {"memory_mib": limit_mib}
        )


@needs_gpu
def test_the_memory_of_the_gpu_does_not_count_toward_the_limit(harness):
    job = harness.submit(harness.command("hold_memory", "device", 4096, 3), resources=RESOURCES | {"memory_mib": 3072})
    with harness.result(job) as result:
        assert reported(result.log)["held_mib"] == 4096
        assert UNUSED_GPUS not in result.log


@needs_gpu
def test_the_owner_learns_that_a_job_has_only_looked_at_its_gpu(harness, caplog):
    assert harness.as_job(harness.command("find_devices", 3))["cuda_devices"] == 1
    assert "never seen to use CUDA" in caplog.text


@needs_gpu
def test_a_job_chooses_its_gpu(harness):
    command, model = harness.command("find_devices"), ask_gpus("name")[0]
    choice = {"gpu_model": model, "gpu_memory_gb": int(ask_gpus("memory.total")[0]) // 1024}
    with harness.result(harness.submit(command, resources=RESOURCES | choice)) as result:
        assert result.gpus == keyquorum.JobGpus(1, model, verified=False)
    job = harness.submit(command, resources=RESOURCES | {"gpu_memory_gb": 9999})
    eventually(lambda: "with at least 9999 GB" in harness.client.job(job).waits_for, "the job says what it lacks")
    assert model in harness.client.job(job).waits_for
    harness.client.cancel(job)
