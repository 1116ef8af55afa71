"""Measures what the sandbox and the encryption cost. The tests check the results, and only report the times."""

import os
import shutil
import statistics

import pytest

from tests.gpu.harness import GPUS, reported
from tests.support.cluster import KEY

WEIGHTS_MIB = int(os.environ.get("KEYQUORUM_GPU_WEIGHTS_MIB") or (8192 if GPUS else 128))
ROUNDS = 2 if GPUS else 1


def test_a_training_step_in_the_sandbox(harness, figures):
    harness.require("torch")
    command, outside, inside = harness.command("training_step"), [], []
    for _ in range(ROUNDS):  # in turns, because a GPU gets slower as it warms up
        outside.append(reported(harness.directly(command)))
        inside.append(harness.as_job(command))
        assert inside[-1]["loss"] == pytest.approx(outside[-1]["loss"], rel=0.02)
    outside_ms, inside_ms = (statistics.median(run["step_ms"] for run in runs) for runs in (outside, inside))
    figures["training_step"] = {"outside_ms": outside_ms, "sandbox_ms": inside_ms, "ratio": inside_ms / outside_ms}


def test_weights_into_the_memory_of_the_gpu(harness, figures, tmp_path):
    """Neither side is charged for starting Python and CUDA."""
    harness.require("safetensors")
    model, encrypted = tmp_path / "model", tmp_path / "model.tensors"
    checksum = reported(harness.directly(harness.command("weights", "write", model, WEIGHTS_MIB)))["checksum"]
    row = figures["weights"] = {"mib": WEIGHTS_MIB, "cores": os.process_cpu_count(), "tensorizer_s": None}
    if harness.has("tensorizer"):
        peer = reported(harness.directly(harness.command("weights", "tensorizer", model, encrypted)))
        assert peer["checksum"] == pytest.approx(checksum)
        row["tensorizer_s"] = peer["seconds"]
        encrypted.unlink()
    harness.client.data_push(model, key=KEY, name="model", classification="research")
    shutil.rmtree(model)
    os.sync()

    def seconds(expected, **options):
        job = harness.as_job(harness.command("weights", "load", "/data/model"), **options)
        assert job["checksum"] == pytest.approx(expected)
        return job["loaded_at"] - job["began"]

    empty = min(seconds(0) for _ in range(ROUNDS))
    for name in ("first_job", "cached"):
        row[f"{name}_s"] = seconds(checksum, data={"model": "/data/model"}) - empty
        row[f"{name}_ratio"] = row["tensorizer_s"] and row[f"{name}_s"] / row["tensorizer_s"]
