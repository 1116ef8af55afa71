"""The grantee changes what reviewed code does, without changing the text that was reviewed."""

import hashlib
import io
import os
import tempfile
import time
from dataclasses import fields, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from keyquorum.jobs.folders.attachments.file import FolderFile
from keyquorum.jobs.folders.attachments.pins import parse_pins
from keyquorum.jobs.folders.attachments.target import Target
from keyquorum.jobs.folders.code import code_of, exactly
from keyquorum.jobs.folders.folder import read_folder
from keyquorum.jobs.folders.foreign import read_foreign_folder
from keyquorum.jobs.submit import prepare
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.code import NOT_COVERED, JobCode, code_digest
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.errors import Reason
from keyquorum_core.job.artifact import EncryptingWriter
from keyquorum_core.job.attachments import SOFTWARE
from keyquorum_core.job.bundle import write_bundle
from keyquorum_core.job.manifest import Manifest, Resources, Subject
from keyquorum_core.job.options import JobOptions
from keyquorum_gpu_worker.data.data_sets import JobData
from keyquorum_gpu_worker.jobs.attempt.outputs import JobOutputs, collect_outputs
from keyquorum_gpu_worker.jobs.plaintext import FileWriter, Unpacking, unpack
from keyquorum_gpu_worker.sandbox.runner import JobRun
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from tests.support.ceremonies import refused

DATA = "d" * 64
LAB = LoadedKeys(role="owner", name="lab", identity=Identity.generate(), recipient=RecipientKey.generate())
WHEELS = {"a_b-1.0": b"first", "c-2": b"second"}
A, C = (hashlib.sha256(each).hexdigest() for each in WHEELS.values())
PINNED = f"""--index-url https://index.example/simple
A.B==1.0 \\
    --hash=sha256:{"0" * 64} \\
    --hash=sha256:{A}
    # via c
c[fast]==2 --hash=sha256:{C}  # direct
colorama==0.4 ; sys_platform == "win32" --hash=sha256:{"1" * 64}
"""


@pytest.fixture
def folder(tmp_path):
    (path := tmp_path / "job").mkdir()
    (path / "job.toml").write_text('entrypoint = "sh run.sh"\nclassification = "research"\nregions = ["eu"]\n')
    (path / "run.sh").write_text("set -e\npython count.py\n./suppress.py\n")
    (path / "suppress.py").write_text("#!/usr/bin/env python\n")
    (path / "suppress.py").chmod(0o755)
    return path


def submitted(folder, wheels=WHEELS):
    """The grantee's manifest, after it has downloaded ``wheels``."""
    files = [FolderFile.of(f"{SOFTWARE}{name}/py3-none-any.whl", data) for name, data in wheels.items()]
    found = read_folder(folder, lambda *_: files)
    settings = exactly(found, found.settings)
    job = prepare(LAB, settings, found.subjects(), key_id="k", epoch=1, now=1000, not_before=None, not_after=None)
    return job.manifest


def granted(folder):
    code = code_of(read_foreign_folder(folder)).digest(DATA)
    return Grant(DATA, "lab", 0, 1, "00" * 16, code, to_identity=LAB.identity.public.fingerprint)


def test_every_member_of_a_manifest_is_covered_or_has_a_reason():
    members, options, covered = ({each.name for each in fields(kind)} for kind in (Manifest, JobOptions, JobCode))
    assert members - covered == NOT_COVERED.keys() - options
    assert covered <= members
    assert NOT_COVERED.keys() & options == {
        "sealed_key",
        "apart",
        "blocks",
        "sources",
        "files",
        "folder_of",
        "delegate",
        "no_review",
        "version",
    }
    assert all(NOT_COVERED.values())


def test_the_digest_is_pinned(folder):
    assert granted(folder).entrypoint_sha256 == "c0de02df7fd04afa7b9bae5735f68f63389eaa090ec721d7e02bb6e9b4843197"


@pytest.mark.parametrize(("name", "mode"), [("suppress.py", 0o644), ("run.sh", 0o755)])
def test_chmod_changes_the_digest(folder, name, mode):
    grant = granted(folder)
    grant.require_job(submitted(folder))
    (folder / name).chmod(mode)
    refused(Reason.GRANT, grant.require_job, submitted(folder))


@pytest.mark.parametrize(
    "change",
    [
        *(
            {"resources": replace(Resources(), **{field.name: 17})}
            for field in fields(Resources)
            if not field.name.startswith("gpu_")
        ),
        {"evidence_types": ("tpm2",)},
        {"purposes": ("marketing",)},
        {"entrypoint": ("sh", "-x", "run.sh")},
    ],
    ids=str,
)
def test_other_choices_change_the_digest(folder, change):
    refused(Reason.GRANT, granted(folder).require_job, replace(submitted(folder), **change))


def test_the_choice_of_a_gpu_changes_the_digest(folder):
    choices = Resources(gpus=1), Resources(gpus=1, gpu_model="H100"), Resources(gpus=1, gpu_memory_gb=17)
    jobs = [replace(submitted(folder), resources=resources) for resources in choices]
    assert len({JobCode.of(job).digest(DATA) for job in jobs}) == len(jobs)


@pytest.mark.parametrize("version_2", [False, True])
def test_a_digest_of_the_last_release_still_allows_its_job(folder, version_2):
    job = submitted(folder)
    old = code_digest(job.entrypoint, job.subjects, JobOptions(), DATA)
    grant = Grant(DATA, "lab", 0, 1, "00" * 16, old, to_identity=job.owner_identity.fingerprint * version_2)
    grant.require_job(job)
    assert "file modes" in grant.gaps[-1]
    refused(Reason.GRANT, grant.require_job, replace(job, subjects=(*job.subjects, Subject("json.py", DATA))))


@pytest.mark.parametrize(
    ("stated", "actual", "allowed"),
    [(0o755, {"suppress.py"}, True), (0o755, set(), False), (0o755, {"run.sh"}, False), (0o644, {"run.sh"}, False)],
)
def test_the_worker_refuses_a_bundle_with_other_modes_than_the_manifest(folder, tmp_path, stated, actual, allowed):
    (folder / "suppress.py").chmod(stated)
    sink, files = io.BytesIO(), [(each.name, each.size, each.open) for each in read_folder(folder).files]
    with EncryptingWriter(bytes(32), sink, b"") as writer:
        write_bundle(files, writer, executable=actual)
    (tmp_path / "work").mkdir()
    scratch = SimpleNamespace(path=tmp_path, work=tmp_path / "work", free_bytes=lambda: 1 << 40, mark_filled=int)

    def run():
        unpack(bytes(32), io.BytesIO(sink.getvalue()), b"", scratch, submitted(folder), None, fixed_modes=True)

    if allowed:
        run()
        assert (tmp_path / "work" / "suppress.py").stat().st_mode & 0o100
    else:
        assert "executable" in refused(Reason.DIGEST, run).message


def test_the_reviewed_files_do_not_enter_the_result_as_if_the_job_had_written_them(folder, tmp_path, monkeypatch):
    put_in_order = FileWriter.put_in_order
    monkeypatch.setattr(FileWriter, "put_in_order", lambda self: (time.sleep(0.05), put_in_order(self)))
    sink, files = io.BytesIO(), [(each.name, each.size, each.open) for each in read_folder(folder).files]
    with EncryptingWriter(bytes(32), sink, b"") as writer:
        write_bundle(files, writer, executable={"suppress.py"})
    with ScratchFolder(tmp_path, None) as scratch:
        unpack(bytes(32), io.BytesIO(sink.getvalue()), b"", scratch, submitted(folder), None, fixed_modes=True)
        assert collect_outputs(scratch, 1 << 20).files == {}


@pytest.mark.parametrize(("outcome", "code"), [("completed", 0), ("failed", 126), ("cancelled", -9), ("timeout", -9)])
def test_under_output_limits_only_a_completed_job_delivers(tmp_path, outcome, code):
    data = JobData(None)
    data.limits = {"table.csv": 10}
    data.screen(JobRun(outcome, code, "", bytearray(), {}, 0.0))
    delivered = data.allowed(JobOutputs({"table.csv": (tmp_path, 5, False)}, "", too_large=False)).files
    assert bool(delivered) is (outcome == "completed")


def test_pinned_packages_give_both_parties_one_digest_and_allow_only_their_files(folder, caplog):
    (folder / "requirements.txt").write_text(PINNED)
    grant = granted(folder)
    assert 'python = "3.' in caplog.text
    assert "several hashes" in caplog.text
    grant.require_job(submitted(folder))
    for other in (
        {**WHEELS, "c-2": b"evil"},
        {**WHEELS, "d-1": b"first"},
        {**WHEELS, "c-3": b"second"},
        {"c-2": b"second"},
    ):
        refused(Reason.GRANT, grant.require_job, submitted(folder, other))


def test_a_folder_of_wheels_is_covered_byte_by_byte(folder):
    (folder / "wheels").mkdir()
    (folder / "wheels" / "c-2-py3-none-any.whl").write_bytes(b"second")
    granted(folder).require_job(submitted(folder, {"c-2": b"second"}))
    refused(Reason.GRANT, granted(folder).require_job, submitted(folder, {"c-2": b"evil"}))


@pytest.mark.parametrize("line", ["numpy", "numpy>=2", "numpy==2.*", "numpy==2.1"])
def test_an_unpinned_requirement_is_named(line):
    error = refused(Reason.BUNDLE, parse_pins, f"{PINNED}{line}\n".encode(), "requirements.txt", Target())
    assert f"'{line}'" in error.message


def test_files_that_are_stored_apart_do_not_change_the_order_of_a_listing(folder):
    names = ["steps/1-suppress", "steps/2-publish", "steps/3-clean"]
    (folder / "steps").mkdir()
    for name in names:
        (folder / name).write_text(name)
    files = [(each.name, each.size, each.open) for each in read_folder(folder).files]

    def listed(apart):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as top:  # a tmpfs lists files by their order of creation
            (work := Path(top, "work")).mkdir()
            scratch = SimpleNamespace(path=Path(top), work=work, free_bytes=lambda: 1 << 40, mark_filled=int)
            unpacking = Unpacking(scratch, submitted(folder), None, skip_software=False)
            for later in (False, True):
                part, sink = [each for each in files if (each[0] in apart) is later], io.BytesIO()
                with EncryptingWriter(bytes(32), sink, b"") as writer:
                    write_bundle(part, writer, executable={"suppress.py"} & {each[0] for each in part})
                unpacking.read(bytes(32), io.BytesIO(sink.getvalue()), b"")
            unpacking.finish(fixed_modes=True)
            assert [(work / name).read_text() for name in names] == names
            return os.listdir(work), os.listdir(work / "steps")

    assert listed(names[:1]) == listed(names[2:]) == listed(["run.sh"])


@pytest.mark.parametrize("name", ["c-2;os_name=='nt'", "c-2[x]", "c-2 x"])
def test_the_name_of_a_pinned_wheel_gives_the_installer_no_instruction(folder, name):
    (folder / "requirements.txt").write_text(PINNED)
    grant = granted(folder)
    grant.require_job(submitted(folder, {"a_b-1.0": b"first", "c-1!2+cu12": b"second"}))
    refused(Reason.GRANT, grant.require_job, submitted(folder, {"a_b-1.0": b"first", name: b"second"}))
