"""Finding, choosing and dividing GPUs, with files that imitate the driver's."""

import os
import subprocess
import sys
import tempfile
from dataclasses import replace

import pytest

from keyquorum.jobs.folders.settings import read_settings
from keyquorum.jobs.submit import resources_of
from keyquorum_coordinator.jobs.dispatching.matching import JobRequirements, WorkerCapacity, WorkerMachine, why_not
from keyquorum_core.datasets.review import Reviewer
from keyquorum_core.errors import MalformedError, RefusedError
from keyquorum_core.job.gpu_choice import GPU_FEATURES, GpuSpec
from keyquorum_core.job.manifest import Resources, peek_manifest
from keyquorum_core.policy.facts import JobFacts
from keyquorum_gpu_worker.machine.gpus import Gpu, find_gpus, take_gpus
from keyquorum_gpu_worker.machine.shares import MachinePart
from keyquorum_gpu_worker.sandbox.gpu_usage import driver_memory, may_use_gpu
from keyquorum_gpu_worker.sharing.held_results import HeldResultWriter, held_output_mib
from tests.support.fakes.nvidia_driver import build_driver
from tests.support.scenes.coordinator import Owner


@pytest.fixture
def root(tmp_path):
    """Four GPUs whose numbers are not in PCI order. The device of number 1 cannot be opened."""
    (tmp_path / "dev" / "nvidia1").mkdir(parents=True)
    for name in ("nvidia0", "nvidia2", "nvidia3", "nvidiactl", "nvidia-uvm"):
        (tmp_path / "dev" / name).touch()
    for bus, minor in enumerate((2, 1, 3, 0)):
        folder = tmp_path / f"proc/driver/nvidia/gpus/0000:0{bus}:00.0"
        folder.mkdir(parents=True)
        (folder / "information").write_text(f"Model: \t\t H100\nGPU UUID: \t GPU-{minor}f\nDevice Minor: \t {minor}\n")
    return tmp_path


@pytest.mark.parametrize(
    ("visible", "minors"),
    [("2,0", [0, 2]), ("GPU-3", [3]), ("", []), ("NoDevFiles", []), ("0,-1,1", [2]), ("GPU-1f", []), ("0,0", [2])],
)
def test_the_worker_uses_only_the_gpus_that_it_was_given(root, visible, minors):
    assert [gpu.minor for gpu in find_gpus(root, {"CUDA_VISIBLE_DEVICES": visible})] == minors


def test_jobs_share_no_gpu_and_get_no_more_than_they_ask_for(root):
    machine = MachinePart(find_gpus(root, {}), (0, 1, 2), 1000)
    assert take_gpus(machine.gpus, Resources(gpus=2)) == {2: "GPU-2f", 3: "GPU-3f"}
    resources = Resources(cpus=1, gpus=2, memory_mib=400)
    second = machine.without([machine.part_for(resources)]).part_for(resources)
    assert (take_gpus(second.gpus, Resources(gpus=1)), second.cpus) == ({0: "GPU-0f"}, (1,))
    with pytest.raises(RefusedError, match="too few GPUs"):
        take_gpus(second.gpus, resources)


GPUS = (Gpu(0, "a", "NVIDIA H200", 150), Gpu(1, "b", "NVIDIA A100-SXM4-40GB", 42), Gpu(2, "c", "NVIDIA A10", 24))
MACHINE = MachinePart(GPUS, tuple(range(24)), 300_000, 120_000)


def signed(**resources):
    return peek_manifest(Owner().manifest(resources=Resources(**resources))[1])


def limits(resources, machine=MACHINE):
    given = machine.limits_for(resources)
    return given.cpus, given.memory_mib, given.output_mib


def test_a_job_gets_its_gpus_share_of_what_it_has_not_set(tmp_path):
    assert limits(signed().resources) == (1, 1024, 256)
    assert limits(signed(gpus=1).resources) == (8, 90_000, 10_000)
    assert limits(signed(gpus=3, cpus=1, output_mib=256).resources) == (1, 270_000, 256)
    assert limits(Resources(gpus=1), MachinePart(GPUS, (0,), 2000, 64)) == (1, 1024, 256)
    (tmp_path / "job.toml").write_text("[resources]\nmemory_mib = 1024\n")
    written = read_settings(tmp_path).resources
    assert limits(resources_of({"gpus": 1}, written)) == (8, 1024, 10_000)
    assert resources_of({"gpus": 0}, Resources(gpus=1)) == Resources()


def test_jobs_that_run_together_get_equal_shares():
    resources, parts = Resources(gpus=1), []
    for _ in GPUS:
        parts.append(MACHINE.without(parts).part_for(resources))
    assert [limits(resources, part) for part in parts] == [limits(resources)] * 3
    assert MACHINE.without(parts) == MachinePart()


def test_policies_see_the_most_of_a_share_and_the_queue_the_least():
    manifest = signed(gpus=1)
    assert JobFacts.of(manifest).cpus >= len(MACHINE.cpus)
    assert JobFacts.of(manifest).memory_mib >= MACHINE.memory_mib
    needs, earlier = JobRequirements.of(manifest), WorkerMachine(gpus=1, cpus=1, memory_mib=1024)
    assert why_not(needs, replace(earlier, features=GPU_FEATURES)) is None
    assert "upgrade the worker, or set `cpus`" in why_not(needs, earlier).text
    assert why_not(JobRequirements.of(signed(gpus=1, cpus=1, memory_mib=512, output_mib=1)), earlier) is None


@pytest.mark.parametrize(
    ("choice", "names"),
    [({}, "c"), ({"gpu_model": "a100"}, "b"), ({"gpu_model": "A10"}, "c"), ({"gpu_memory_gb": 40}, "b")],
)
def test_a_job_gets_the_smallest_gpu_that_it_accepts(choice, names):
    assert list(take_gpus(GPUS, signed(gpus=1, **choice).resources).values()) == [names]


def test_a_waiting_job_says_which_gpu_is_missing():
    manifest = signed(gpus=1, gpu_model="A100", gpu_memory_gb=80)
    needs, specs = JobRequirements.of(manifest), (GPUS[1].spec,) * 2
    assert why_not(needs, WorkerMachine(gpus=2, gpu_specs=specs, features=GPU_FEATURES)).text == (
        "it has 2 NVIDIA A100-SXM4-40GB with 42 GB, and the job needs 1 of model A100 with at least 80 GB"
    )
    assert not WorkerCapacity(("other",), 2, 8, 4096, specs).fits(needs)
    assert WorkerCapacity(("other",), 1, 8, 4096, (GpuSpec("NVIDIA A100 80GB PCIe", 85),)).fits(needs)
    with pytest.raises(RefusedError, match="of model A100"):  # the coordinator has sent it all the same
        take_gpus(GPUS, manifest.resources)


@pytest.mark.parametrize("choice", [{"gpu_model": "H100"}, {"gpu_memory_gb": 80}, {"gpus": 1, "gpu_model": "-"}])
def test_a_choice_that_would_mean_nothing_is_refused(choice):
    with pytest.raises(MalformedError, match="gpu_model"):
        signed(**choice)


@pytest.mark.slow
def test_nvml_adds_the_memory(root, tmp_path):
    program = "import pathlib, sys, keyquorum_gpu_worker.machine.gpus as gpus\n"
    program += "print([gpu.memory_gb for gpu in gpus.find_gpus(pathlib.Path(sys.argv[1]), {}, sys.argv[2])])"
    assert subprocess.check_output([sys.executable, "-c", program, root, build_driver(tmp_path)]) == b"[150, 150, 0]\n"


def test_mappings_show_a_cuda_context_and_the_drivers_pinned_memory(tmp_path):
    def process(pid, pages):
        lines = {path: f"7f00-7f40 rw-s 00000000 00:05 481    {path}\n" for path in pages}
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/maps").write_text("".join(lines.values()))
        (tmp_path / f"{pid}/smaps").write_text("".join(f"{lines[p]}Rss: 9 kB\nPss: {pages[p]} kB\n" for p in pages))

    process(1, {"/dev/nvidia0": 0, "/usr/lib/libcuda.so.1": 500, "/dev/zero (deleted)": 70})
    process(2, {"/dev/nvidiactl": 4096, "/data/weights": 800, "/dev/nvidia-uvm": 2048})
    assert (may_use_gpu([1, 3], tmp_path), may_use_gpu([1, 2], tmp_path)) == (False, True)
    assert driver_memory([1, 2, 3], tmp_path) == 6 << 20


def test_a_held_result_is_not_padded_to_the_largest_share(tmp_path):
    manifest = signed(gpus=1)
    reviewer = Reviewer(manifest.owner, manifest.owner_identity, manifest.owner_hpke)
    assert held_output_mib(manifest, None) == 256  # first, because the writer would reserve 1 TiB
    assert held_output_mib(manifest, {"model": 1 << 30}) >= 1024
    assert held_output_mib(signed(gpus=1, output_mib=4096), None) == 4096
    with tempfile.TemporaryFile(dir=tmp_path) as sink:
        HeldResultWriter("a" * 26, manifest, [reviewer], None, sink)
        assert sink.seek(0, os.SEEK_END) >> 20 == 259
