"""A stamp stands for a file's bytes only while nothing can change them unnoticed."""

import mmap
import os

import pytest

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.selection.select import SelectionRules, select_files
from keyquorum.jobs.folders.stamps import stamp_of


@pytest.fixture
def file(tmp_path):
    (tmp_path / "input").write_bytes(b"before")
    (found,) = select_files(tmp_path, SelectionRules()).sent
    if not stamp_of(found):
        pytest.skip("the temporary folder's file system gives no stamps")
    return found


def test_a_change_shows_although_size_and_time_are_restored(file, tmp_path):
    path, stamp = tmp_path / "input", stamp_of(file)
    assert stamp_of(file) == stamp
    times = path.stat()
    path.write_bytes(b"after!")
    os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))
    assert stamp_of(file) not in ("", stamp)


def test_a_file_that_a_program_has_mapped_has_no_stamp(file, tmp_path):
    with (tmp_path / "input").open("r+b") as opened, mmap.mmap(opened.fileno(), 0):
        assert stamp_of(file) == ""


def test_bytes_in_memory_have_no_stamp():
    assert stamp_of(FolderFile.of("a", b"b")) == ""
