"""A job inherits only the descriptors that are kept for it, also where the kernel refuses close_range."""

import subprocess
import sys

import pytest

PROGRAM = """
import os
from keyquorum_gpu_worker.sandbox import kernel
{change}
for number in (3, 4, 5, 6, 9, 10, 1000):
    os.dup2(1, number)
kernel.close_descriptors(9, 3, 4)
print(*(number for number in range(1024) if os.path.lexists(f"/proc/self/fd/{{number}}")))
"""


@pytest.mark.parametrize("change", ["del os.closerange", "kernel._SYS_CLOSE_RANGE = -1"], ids=["at once", "old kernel"])
def test_all_other_descriptors_are_closed(change):
    command = [sys.executable, "-c", PROGRAM.format(change=change)]
    assert subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True) == "0 1 2 3 4 9\n"
