"""Huge pages for a data set's files in memory."""

import os
import subprocess
import sys
import tempfile

import pytest

from keyquorum_gpu_worker.data.huge_pages import HUGE_PAGE, prefer_huge_pages


@pytest.mark.parametrize("written", [0, 5, HUGE_PAGE + 5, 3 * HUGE_PAGE + 1])
@pytest.mark.parametrize(("start", "stop", "allocated_until"), [(0, 1, 1), (1, HUGE_PAGE, 0), (1, 4 * HUGE_PAGE, 3)])
def test_a_file_keeps_its_bytes_and_never_outgrows_its_size(written, start, stop, allocated_until):
    content = os.urandom(written)
    with tempfile.NamedTemporaryFile(dir="/dev/shm", buffering=0) as file:
        file.write(content)
        prefer_huge_pages(file.name, start, stop, 3 * HUGE_PAGE + 1)
        file.seek(0)
        assert file.read() == content.ljust(allocated_until * HUGE_PAGE, b"\0")


def test_nothing_is_written_to_a_file_system_that_cannot_allocate(tmp_path):
    """A zero in place of an allocation could overwrite the byte that another thread has just decrypted."""
    advise = f"from {prefer_huge_pages.__module__} import *; prefer_huge_pages('data', 0, HUGE_PAGE, HUGE_PAGE)"
    script = 'mount -t ramfs none "$0" && cd "$0" && touch data && "$@" && wc -c <data'
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, tmp_path, sys.executable, "-c", advise]
    assert int(subprocess.check_output(command, timeout=60)) == 0
