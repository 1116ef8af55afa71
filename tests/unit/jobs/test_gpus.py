"""Finding and dividing GPUs, with files that imitate the driver's."""

import pytest

from keyquorum_core.errors import RefusedError
from keyquorum_core.job.manifest import Resources
from keyquorum_gpu_worker.machine.gpus import find_gpus, take_gpus
from keyquorum_gpu_worker.machine.shares import MachinePart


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
    assert take_gpus(machine.gpus, 2) == {2: "GPU-2f", 3: "GPU-3f"}
    resources = Resources(cpus=1, gpus=2, memory_mib=400)
    second = machine.without([machine.part_for(resources)]).part_for(resources)
    assert (take_gpus(second.gpus, 1), second.cpus) == ({0: "GPU-0f"}, (1,))
    with pytest.raises(RefusedError, match="too few GPUs"):
        take_gpus(second.gpus, 2)
