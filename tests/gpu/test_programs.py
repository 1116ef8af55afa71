"""Ordinary programs compute the same as jobs as they do directly."""

import json
import shutil
from pathlib import Path

import array_api_compat
import pytest

from tests.gpu.harness import DEVICE, GPUS, needs_gpu, reported

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize(
    ("package", "program"),
    [
        ("torch", "torch_loader"),
        ("torch", "torch_compile"),
        ("torch", "torch_nccl"),
        ("torch", "torch_ipc"),
        pytest.param("torch", "torch_ipc expandable", marks=needs_gpu),
        ("torch", "torch_profiler"),
        ("jax", "jax_gradient"),
        ("cupy" if GPUS else "numpy", "cupy_arrays"),
    ],
)
def test_a_program_gives_the_same_result_as_a_job(harness, package, program):
    harness.require(package)
    command = harness.command(*program.split())
    direct, job = reported(harness.directly(command)), harness.as_job(command)
    assert direct["device"] == job["device"] == DEVICE
    assert job["values"] == pytest.approx(direct["values"], rel=1e-4)


@pytest.mark.parametrize(
    ("example", "figure", "tolerance"),
    [("h2_vqe", "energy_hartree", 1e-6), ("basket_option", "price", 1e-6), ("torch_training", "accuracy", 0.05)],
)
def test_an_example_gives_the_same_result_as_a_job(harness, example, figure, tolerance):
    harness.require("torch" if example == "torch_training" else "cupy" if GPUS else "numpy")
    here, there, command = (
        harness.copy(EXAMPLES / example),
        harness.copy(EXAMPLES / example),
        [harness.python, "main.py"],
    )
    for folder in (here, there):  # workers have this package, but the Python with the frameworks may not
        library = Path(array_api_compat.__file__).parent
        shutil.copytree(library, folder / library.name, ignore=shutil.ignore_patterns("__pycache__"))
    harness.directly(command, here)
    direct = json.loads((here / "result.json").read_text())
    with harness.result(harness.submit(command, there, packages=False)) as result:
        job = json.loads(result.files["result.json"])
        assert not [name for name in result.files if name.startswith(".")], "a cache has come back as a result"
    assert job["device"] == direct["device"]
    assert job["device"].startswith(("gpu", "cuda")) == bool(GPUS)
    assert job[figure] == pytest.approx(direct[figure], rel=tolerance)
