"""Tests the packs that carry the files of a large folder, from the client's disk to the worker's."""

import hashlib
import io
import os
from dataclasses import replace

import pytest

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.packs import pack
from keyquorum.jobs.folders.selection.select import SelectionRules, select_files
from keyquorum_core.errors import Reason
from keyquorum_core.job.artifact import EncryptingWriter
from keyquorum_core.job.attachments import PACKS
from keyquorum_core.job.bundle import write_bundle
from keyquorum_core.job.manifest import Subject, parse
from keyquorum_core.job.options import JobOptions
from keyquorum_gpu_worker.jobs.plaintext import unpack
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from tests.support.ceremonies import refused
from tests.support.samples import signed_vectors
from tests.support.software import write

KEY = bytes(32)
MANIFEST = parse(signed_vectors.load("manifest-private")["vectors"][0]["payload"])
NAMED = {f"a/{number}": b"" for number in range(256)}
"""These files sort first, so the manifest names them, and all others are packed."""
PACKED = {f"b/{number}": bytes([number % 256]) * (3 * number) for number in range(300)} | {"b/large": b"xyz" * 500_000}


def bundle_of(files, executable=()):
    sink = io.BytesIO()
    write_bundle([(name, len(data), io.BytesIO(data)) for name, data in files.items()], sink, executable=executable)
    return sink.getvalue()


def only_pack(folder):
    (packed,) = (
        file for file in pack(list(select_files(folder, SelectionRules()).sent)) if file.name.startswith(PACKS)
    )
    return packed


def unpack_pack(folder, content, *, signed, user=None):
    """Unpacks a job whose only file is a pack with this content. Its manifest has the digest of ``signed``."""
    name, sink = f"{PACKS}00000", io.BytesIO()
    with EncryptingWriter(KEY, sink, b"") as writer:
        writer.write(bundle_of({name: content}))
    subjects = (Subject(name, hashlib.sha256(signed).hexdigest()),)
    manifest = replace(MANIFEST, subjects=subjects, provenance=(), options=JobOptions(packed=True))
    unpack(KEY, io.BytesIO(sink.getvalue()), b"", folder, manifest, user)


@pytest.fixture
def scratch(tmp_path):
    with ScratchFolder(tmp_path, None) as made:
        yield made


def test_a_pack_is_the_bundle_of_its_files(tmp_path):
    write(tmp_path, NAMED | PACKED)
    (tmp_path / "b/7").chmod(0o755)
    packed = only_pack(tmp_path)
    content = packed.open().read()
    assert content == bundle_of(PACKED, executable={"b/7"})
    assert packed.size == len(content)


def test_the_division_into_packs_is_pinned():
    """The code digest of a grant covers the packs, so both parties must divide a folder in the same way."""
    files = [FolderFile.of(f"{number % 3}/{number}", bytes(100)) for number in range(9000)]
    assert [(file.name, file.size) for file in pack(files)[256:]] == [
        (f"{PACKS}00000", 8192 * 1024 + 1024),
        (f"{PACKS}00001", 552 * 1024 + 1024),
    ]


@pytest.mark.parametrize(
    ("name", "size", "actual"), [("b/2", 5, "5 bytes"), ("b/2", 7, "more"), ("b/2", 0, "0 bytes"), ("b/0", 1, "more")]
)
def test_a_packed_file_that_has_changed_its_size_is_refused(tmp_path, name, size, actual):
    packed = only_pack(write(tmp_path, NAMED | PACKED))
    os.truncate(tmp_path / name, size)
    error = refused(Reason.BUNDLE, packed.open)
    assert (error.message, error.actual) == (f"the file {name} changed its size while it was read", actual)


def test_the_worker_writes_a_packs_files_with_their_modes_and_their_owner(scratch):
    user = 54321 if os.geteuid() == 0 else None
    content = bundle_of(PACKED, executable={"b/7"})
    unpack_pack(scratch, content, signed=content, user=user)
    paths = {f"b/{path.name}": path for path in (scratch.work / "b").iterdir()}
    assert {name: path.read_bytes() for name, path in paths.items()} == PACKED
    modes = {name: path.stat().st_mode & 0o777 for name, path in paths.items()}
    assert modes == dict.fromkeys(PACKED, 0o600) | {"b/7": 0o700}
    assert {path.stat().st_uid for path in paths.values()} == {user or os.geteuid()}


def test_the_worker_refuses_a_pack_with_another_digest(scratch):
    changed = bundle_of(PACKED | {"b/99": b"?" * len(PACKED["b/99"])})
    refused(Reason.DIGEST, lambda: unpack_pack(scratch, changed, signed=bundle_of(PACKED)))


@pytest.mark.parametrize(
    ("content", "message"),
    [(bundle_of({"a": b"1"}) + b"\x00", "data after the bundle's end"), (bundle_of({"a": b"1"})[:-1], "bundle ends")],
    ids=["extended", "cut off"],
)
def test_the_worker_refuses_a_malformed_pack_although_it_is_signed(scratch, content, message):
    assert message in refused(Reason.BUNDLE, lambda: unpack_pack(scratch, content, signed=content)).message
