"""Bulk bytes arrive in the file, whether or not the kernel's cache can be passed."""

import errno
import os
import sys

import pytest

from keyquorum_runtime.disk.uncached import PAGE, aligned_memory, write_uncached

DATA = os.urandom((1 << 20) + PAGE + 7)


@pytest.mark.parametrize("in_file", [0, 20, PAGE])
@pytest.mark.parametrize("in_memory", [0, 3])
def test_every_position_works(tmp_path, in_file, in_memory):
    memory = aligned_memory(len(DATA) + in_memory)[in_memory:]
    memory[:] = DATA
    with (tmp_path / "file").open("wb") as file:
        file.write(b"a" * in_file)
        write_uncached(file, memory)
        file.write(b"end")
    assert (tmp_path / "file").read_bytes() == b"a" * in_file + DATA + b"end"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems use the cache")
def test_a_full_disk_is_reported(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr("fcntl.fcntl", lambda *_: 0)  # not every file system can pass the cache
    monkeypatch.setattr(os, "pwrite", full)
    with (tmp_path / "file").open("wb") as file, pytest.raises(OSError, match="full"):
        write_uncached(file, DATA)
