"""Tests that an unusable output does not affect the other outputs, and that the result names it."""

import io
import os
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keyquorum_gpu_worker.jobs.attempt.outputs import NOTES, collect_outputs
from keyquorum_gpu_worker.jobs.plaintext import seal_output
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder, choose_base
from tests.support.software import write


@pytest.fixture
def folder(tmp_path):
    with ScratchFolder(tmp_path, None) as made:
        yield made


def result(folder):
    outputs = collect_outputs(folder, 1 << 20)
    seal_output(bytes(32), outputs.files, b"", io.BytesIO())
    assert sum(size for _, size, _ in outputs.files.values()) <= 1 << 20
    return outputs, {name: path.read_text() for name, (path, _, _) in outputs.files.items()}


def test_links_inside_the_jobs_folders_are_copied(folder):
    write(folder.output, {"run/9.pt": "w"})
    write(folder.tmp, {"t": "w"})
    for name, target in {"latest": "run/9.pt", "best": folder.output / "run", "t": "/keyquorum/tmp/t"}.items():
        (folder.output / name).symlink_to(target)
    os.link(folder.output / "run/9.pt", folder.output / "hard")
    outputs, files = result(folder)
    assert (files, outputs.summary) == (dict.fromkeys(["run/9.pt", "latest", "best/9.pt", "t", "hard"], "w"), "")


def test_other_links_and_special_files_are_named_but_not_to_the_coordinator(folder, tmp_path):
    write(tmp_path, {"key": "the worker's"})
    write(folder.path, {"secrets/TOKEN": "secret", "output/good": "good", f"output/{NOTES}": "its own"})
    links = {
        "x1": tmp_path / "key",
        "x2": "../secrets/TOKEN",
        "x3": "x3",
        "x4": ".",
        "x5": "no",
        "x6": "../..",
        "x7": "x6/key",
    }
    for name, target in links.items():
        (folder.output / name).symlink_to(target)
    os.mkfifo(folder.output / "x8")
    outputs, files = result(folder)
    notes = files.pop(NOTES)
    assert sorted(files.values()) == ["good", "its own"]
    for name in (*links, "x8"):
        assert f"'{name}': left out" in notes
        assert name not in outputs.summary
    assert "6 left out: a link to nothing" in outputs.summary


PARTS = st.sampled_from(["a", "A", "é", "e\u0301", "x" * 200, "new\nline", "b\\c", "c:", "\udcff", "renamed"])


@pytest.mark.slow
@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.sets(st.lists(PARTS, min_size=1, max_size=3).map(lambda parts: "/".join(parts) + ".pt"), max_size=12))
def test_every_file_arrives_under_some_name(names):
    with ScratchFolder(choose_base(None), None) as folder:
        write(folder.output, {name: ascii(name) for name in names})
        _, files = result(folder)
    notes = files.pop(NOTES, "")
    assert sorted(files.values()) == sorted(map(ascii, names))
    assert all(name in files or repr(name) in notes for name in names)


def test_new_files_of_the_working_directory_arrive_within_the_limit(folder):
    write(folder.work, {"main.py": "input", "table": "old"})
    folder.mark_filled()
    time.sleep(0.02)
    write(folder.work, {"table": "new", "big": "x" * 600_000, ".token": "t", ".cache/x": "", "__pycache__/x": ""})
    write(folder.output, {"model": "x" * 600_000})
    outputs, files = result(folder)
    assert (sorted(files), outputs.too_large) == ([NOTES, "model", "workdir/table"], False)
    assert "'workdir/big': left out: over the limit `output_mib`" in files[NOTES]
    assert "'workdir/.token'" in files[NOTES]
    write(folder.output, {"huge": "x" * (2 << 20)})
    outputs, files = result(folder)
    assert outputs.too_large
    assert "model" in files
