"""A job's outputs: their labels, their unsigned headers, and the files that a worker seals."""

import asyncio
import io
import os
from dataclasses import replace

import pytest

from keyquorum.jobs.folders.settings import settings_from
from keyquorum_core.datasets.body import BLOCK_BYTES, block_digest, body_digest
from keyquorum_core.datasets.header import DataSetDescription
from keyquorum_core.datasets.outputs import InheritedLimits, UnsignedHeader, describe_output, inherit_limits
from keyquorum_core.datasets.sealing_key import sealing_context, seed_keys
from keyquorum_core.derivation import contributions
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.manifest import parse
from keyquorum_core.job.outputs import OutputRequest
from keyquorum_gpu_worker.data.outputs import seal_data_set
from keyquorum_gpu_worker.jobs.attempt.output_files import find_outputs, written_outputs
from keyquorum_gpu_worker.jobs.attempt.outputs import collect_outputs
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from scripts.vectors.vector_files import identity
from tests.support.ceremonies import refused
from tests.support.samples.bodies import decrypt_body
from tests.support.samples.signed_vectors import load
from tests.support.software import write

VECTOR = load("manifest-outputs")["vectors"][0]
JOB, JOB_ID = parse(VECTOR["payload"]), VECTOR["job_id"]
SUITE = "MLKEM768_X25519"
KEYS = seed_keys(SUITE, contributions({0: bytes(32), 1: bytes([1] * 32)}, sealing_context("demo", 1, SUITE)))
INPUT = DataSetDescription("demo", "alice", JOB.owner_identity, "cohort", JOB.classification)


@pytest.mark.parametrize("vector", load("output-header")["vectors"], ids=lambda vector: vector["name"])
def test_vectors(vector):
    def check():
        header = UnsignedHeader.parse(vector["payload"])
        header.require_of(JOB, JOB_ID, "demo")
        return header.digest, header.sha256

    if vector["expect"] == "ok":
        assert check() == (vector["digest"], vector["sha256"])
    else:
        refused(Reason(vector["expect"]), check)


@pytest.mark.parametrize(
    ("inputs", "regions", "purposes"),
    [
        ([], JOB.regions, ()),
        ([{}], (), ()),
        ([{}, {"regions": ("CH", "DE"), "purposes": ("audit",)}, {"regions": ("CH", "IS")}], ("CH",), ("audit",)),
    ],
)
def test_an_output_has_the_limits_that_its_inputs_share(inputs, regions, purposes):
    described = [replace(INPUT, **labels) for labels in inputs]
    assert inherit_limits("alice", JOB, described) == InheritedLimits(regions, purposes)


@pytest.mark.parametrize(
    ("inputs", "reason"),
    [
        ([{"purposes": ("audit",)}, {"purposes": ("training",)}], Reason.POLICY),
        ([{"regions": ("CH",)}, {"regions": ("DE",)}], Reason.POLICY),
        ([{}, {"classification": "secret"}], Reason.POLICY),
        ([{"export_control": "5A002"}], Reason.POLICY),
        ([{}, {"owner": "bob"}], Reason.GRANT),
    ],
)
def test_no_output_has_weaker_labels_than_an_input(inputs, reason):
    refused(reason, inherit_limits, "alice", JOB, [replace(INPUT, **labels) for labels in inputs])


@pytest.mark.parametrize(
    "lines", ['a = "/model"', 'a = "../model"', 'a = "."', "a = 1", 'A = "model"', 'a = "model"\nb = "model/best"']
)
def test_bad_outputs_are_refused_with_the_settings(lines):
    with pytest.raises(KeyquorumError, match="output"):
        settings_from(parse_toml(f"[outputs]\n{lines}".encode(), "job.toml"))


@pytest.fixture
def folder(tmp_path):
    with ScratchFolder(tmp_path, None) as made:
        write(made.work, {"main.py": "", "old/weights": "from a run at home"})
        made.mark_filled()
        yield made


def asking(path):
    request = OutputRequest({"tuned": path}, tuple(key.public for key in KEYS.values()))
    return replace(JOB, options=replace(JOB.options, outputs=request))


def round_trip(folder, path, target):
    """Seals the output as a worker does, signs it as an owner does, and decrypts it as the next job does."""
    job = asking(path)
    about = describe_output(job, JOB_ID, "demo", "tuned", InheritedLimits((), ()))
    with target.with_name("body").open("w+b") as file:
        sealed = asyncio.run(
            seal_data_set(find_outputs(folder, job, job.resources.output_mib)["tuned"], about, job, file.fileno())
        )
        body = file.read()
    header = sealed.header.signed(identity("alice"))
    about = header.description
    blocks = [block_digest(body[at : at + BLOCK_BYTES], about.block_hash) for at in range(0, len(body), BLOCK_BYTES)]
    assert (len(body), body_digest(blocks, about.block_hash)) == (about.body_size, about.body_sha256)
    decrypt_body(header.unwrap(header.open_parts(KEYS)), about.layout, io.BytesIO(body), target)
    return target


def test_a_folder_becomes_a_data_set_with_all_its_files_and_stays_out_of_the_result(folder, tmp_path):
    files = {"a/empty": b"", "a/shard": os.urandom(2 * BLOCK_BYTES + 5), ".hidden": b"h", "z": b"last"}
    model = write(folder.work / "model", files)
    (model / "best").symlink_to("a/shard")
    write(folder.output, {"metrics.json": "{}"})
    (folder.output / "copy").symlink_to(model / "z")

    target = round_trip(folder, "model", tmp_path / "decrypted")
    found = {path.relative_to(target).as_posix(): path.read_bytes() for path in target.rglob("*") if path.is_file()}
    assert found == {**files, "best": files["a/shard"]}
    result = collect_outputs(folder, 1 << 20, [str(model)])
    assert sorted(result.files) == ["keyquorum-notes.txt", "metrics.json"]


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES - 8 * 16 - 40, BLOCK_BYTES - 8 * 16 - 39])
def test_a_file_in_the_output_folder_becomes_a_data_set(folder, tmp_path, size):
    write(folder.output, {"table": (content := os.urandom(size))})
    assert round_trip(folder, "table", tmp_path / "decrypted").read_bytes() == content


@pytest.mark.parametrize("path", ["missing", "old", "empty", "outside"])
def test_an_output_that_the_job_has_not_written_is_refused(folder, tmp_path, path):
    (folder.work / "empty").mkdir()
    (folder.work / "outside").symlink_to(write(tmp_path / "host", {"secret": "of the worker"}))
    assert written_outputs(folder, asking(path)) == []
    assert path in refused(Reason.NOT_FOUND, find_outputs, folder, asking(path), JOB.resources.output_mib).message


def test_an_output_is_whole_or_refused(folder):
    model = write(folder.work / "model", {"weights": "w"})
    (model / "tokenizer").symlink_to("/etc/passwd")
    refused(Reason.BUNDLE, find_outputs, folder, asking("model"), JOB.resources.output_mib)
    (model / "tokenizer").unlink()
    os.truncate(model / "weights", (JOB.resources.output_mib << 20) + 1)
    refused(Reason.TOO_LARGE, find_outputs, folder, asking("model"), JOB.resources.output_mib)
