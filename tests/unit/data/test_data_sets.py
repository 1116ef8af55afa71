"""The formats of data sets, and sealing without a network."""

import errno
import io
import os
from dataclasses import replace

import pytest
from hypothesis import given, settings

from keyquorum.cluster.progress import silent
from keyquorum.data.sealed import sealing
from keyquorum.data.sealed.file import decrypt_sealed, read_sealed, replace_header
from keyquorum_core.crypto.hpke import Suite
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.datasets.body import (
    BLOCK_BYTES,
    MAGIC,
    block_digest,
    body_digest,
    encrypt_blocks,
    plaintext_before,
    trailer,
)
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetDescription, DataSetHeader, make_header
from keyquorum_core.datasets.listing import read_listing
from keyquorum_core.datasets.parts import DataInput, DataSetParts, encode_parts, inputs_digest
from keyquorum_core.datasets.sealing_key import SealingKey, require_sealable, sealing_context, seed_keys
from keyquorum_core.derivation import contributions
from keyquorum_core.errors import Reason
from keyquorum_core.quorum import Quorum
from tests.support.ceremonies import refused
from tests.support.samples.quorums import committee, quorums, subsets
from tests.support.samples.signed_vectors import load

SUITE = Suite.MLKEM768_X25519
DOCUMENT = load("data-set")
VALID = {each["kind"]: each["envelope"] for each in DOCUMENT["vectors"] if not each["error"]}
SEEDS = dict(enumerate(map(bytes.fromhex, DOCUMENT["seeds"])))
KEYS = seed_keys(SUITE, contributions(SEEDS, sealing_context("demo", 1, SUITE)))
TO, HEADER = SealingKey.open(VALID["key"]), DataSetHeader.open(VALID["header"])
OWNER = Identity.generate()
ABOUT = DataSetDescription("demo", "alice", OWNER.public, "cohort", "research")


def key_of(header):
    return header.unwrap(header.open_parts(KEYS))


def seal(source, out, progress=silent):
    return sealing.Sealer(ABOUT, TO, OWNER, progress).seal(source, out)


def opened(path, out):
    header = read_sealed(path)
    decrypt_sealed(key_of(header), path, out, silent)
    body = path.read_bytes()[len(MAGIC) :][: header.description.body_size]
    block_hash = header.description.block_hash
    blocks = (block_digest(body[at : at + BLOCK_BYTES], block_hash) for at in range(0, len(body), BLOCK_BYTES))
    assert body_digest(blocks, block_hash) == header.description.body_sha256
    return out


READERS = {
    "key": SealingKey.open,
    "header": lambda data: key_of(DataSetHeader.open(data)),
    "listing": lambda data: list(read_listing(io.BytesIO(data))),
    "grant": lambda data: Grant.open(data, HEADER),
}


@pytest.mark.parametrize("vector", DOCUMENT["vectors"], ids=lambda each: each["name"])
def test_vectors(vector):
    if vector["error"]:
        refused(Reason(vector["error"]), READERS[vector["kind"]], vector["envelope"])
    else:
        assert READERS[vector["kind"]](vector["envelope"])


def test_the_bytes_are_pinned():
    assert TO.publics == tuple(each.public for each in KEYS.values())
    assert (HEADER.digest, key_of(HEADER).hex()) == (DOCUMENT["digest"], DOCUMENT["body_key"])
    (body,) = encrypt_blocks(key_of(HEADER), io.BytesIO(b"a record"), [memoryview(bytearray(BLOCK_BYTES))])
    assert body.hex() == DOCUMENT["body"]
    assert trailer(b"head", 5) == b"head" + bytes(10) + b"\x19\0\0\0\x04keyquorum-sealed-v1\n"
    assert Grant.peek(VALID["grant"]).id == DOCUMENT["grant_id"]


@pytest.mark.slow
@settings(max_examples=12, deadline=None, derandomize=True)
@given(quorums(5))
def test_every_quorum_opens_and_every_other_set_lacks_a_part_that_the_key_depends_on(quorum):
    keys = seed_keys(SUITE, {index: os.urandom(32) for index in range(quorum.seed_count)})
    secret = os.urandom(32)
    header = make_header(ABOUT, secret, replace(TO, publics=[each.public for each in keys.values()]), OWNER)
    inputs, everything = [DataInput(header.encoded)], header.open_parts(keys)
    for names in subsets(quorum.ids):
        held = {index for name in names for index in quorum.indices_of(name)}
        parts = DataSetParts(inputs)
        assert parts.add(encode_parts(inputs_digest(inputs), [{index: everything[index] for index in held}])) == ""
        if quorum.is_qualified(names):
            assert parts.key(0) == secret
            continue
        assert parts.missing == ("cohort",)
        lacking = min(keys.keys() - held)
        refused(Reason.UNSEAL, header.unwrap, everything | {lacking: bytes(32)})
        for index in held:
            refused(Reason.UNSEAL, header.open_parts, {lacking: keys[index]})


@pytest.mark.slow
def test_the_largest_header_fits_and_larger_committees_are_refused():
    keys = seed_keys(Suite.MLKEM1024_P384, {0: bytes(32)})
    assert make_header(ABOUT, bytes(32), replace(TO, publics=[keys[0].public] * 128), OWNER).open_parts(keys)
    refused(Reason.UNSUPPORTED, require_sealable, Quorum({"at_least": 5}, committee(10)), SUITE)


def test_a_sealing_key_ends_and_names_its_operators():
    about = {"identity": "-", "name": "x", "classification": "x", "operators": TO.operators}
    refused(Reason.EXPIRED, lambda: sealing.seal("-", "-", to=replace(TO, not_after=1), **about))
    for wrong in ("", "ab" * 32):
        refused(Reason.UNKNOWN_OPERATOR, sealing.load_sealing_key, TO, wrong)


@pytest.mark.parametrize("size", [0, 1, (1 << 20) - 56, plaintext_before(1), plaintext_before(1) + 1])
def test_streams_of_any_length(tmp_path, size):
    data = os.urandom(size)
    seal(io.BytesIO(data), tmp_path / "x.kqs")
    assert opened(tmp_path / "x.kqs", tmp_path / "x").read_bytes() == data


def test_a_snapshot_follows_links_only_into_the_blobs_of_its_cache(tmp_path):
    model, shared = tmp_path / "hub/models--x", tmp_path / "hub/blobs"
    snapshot = model / "snapshots/abc"
    for folder in (snapshot / "pooling", model / "blobs", shared / "ab"):
        folder.mkdir(parents=True)
    (model / "blobs/1").write_text("config")
    (shared / "ab/abcd").write_text("weights")
    (model / "blobs/2").symlink_to("../../blobs/ab/abcd")
    (snapshot / "pooling/config.json").symlink_to("../../../blobs/1")
    (snapshot / "weights").symlink_to("../../blobs/2")
    refused(Reason.BUNDLE, seal, snapshot, tmp_path / "x.kqs")
    (shared / ".huggingface-shared-blobs").touch()
    seal(snapshot, tmp_path / "x.kqs")
    back = opened(tmp_path / "x.kqs", tmp_path / "back")
    assert [(back / name).read_text() for name in ("pooling/config.json", "weights")] == ["config", "weights"]

    (tmp_path / "token").write_text("secret")
    (model / "blobs/3").symlink_to("../../../token")
    for target in ("../../blobs/3", "../../blobs"):
        (snapshot / "bad").symlink_to(target)
        refused(Reason.BUNDLE, seal, snapshot, tmp_path / "y.kqs")
        (snapshot / "bad").unlink()


def test_links_are_followed_inside_the_folder_and_stored_once(tmp_path):
    model = tmp_path / "models--x"
    snapshot = model / "snapshots" / "abc"
    snapshot.mkdir(parents=True)
    (model / "blob").write_bytes(weights := os.urandom(3 << 20))
    (model / "empty").touch(mode=0o700)
    (snapshot / "weights").symlink_to("../../blob")
    (model / "main").symlink_to("snapshots/abc")
    assert seal(model, tmp_path / "x.kqs").description.body_size < 4 << 20
    back = opened(tmp_path / "x.kqs", tmp_path / "back")
    assert {(back / name).read_bytes() for name in ("blob", "main/weights", "snapshots/abc/weights")} == {weights}
    assert os.access(back / "empty", os.X_OK)
    assert "leads out" in refused(Reason.BUNDLE, seal, snapshot, tmp_path / "y.kqs").message
    refused(Reason.MALFORMED, seal, model, model / "y.kqs")
    refused(Reason.EXISTS, seal, model, tmp_path / "x.kqs")
    refused(Reason.NOT_FOUND, seal, tmp_path / "missing", tmp_path / "y.kqs")
    for target in ("..", "nowhere", "bad"):
        (snapshot / "bad").symlink_to(target)
        refused(Reason.BUNDLE, seal, model, tmp_path / "y.kqs")
        (snapshot / "bad").unlink()


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("changed", [False, True])
def test_work_continues_after_a_full_disk_unless_the_source_changed(tmp_path, monkeypatch, changed):
    monkeypatch.setattr(sealing, "_SAVE_BLOCKS", 1)
    source, out = tmp_path / "source", tmp_path / "x.kqs"
    source.mkdir()
    for name in "abc":
        (source / name).write_bytes(os.urandom(4099) * 3500)

    def full(report):
        if report.done > plaintext_before(4):
            raise OSError(errno.ENOSPC, "No space left on device")

    refused(Reason.STORAGE, seal, source, out, full)
    assert not out.exists()
    front = (tmp_path / ".x.kqs.partial").read_bytes()[:60]
    if changed:
        (source / "c").write_bytes(b"other")
    reports = []
    seal(source, out, reports.append)
    assert reports[0].done == plaintext_before(1 if changed else 3)
    assert out.read_bytes().startswith(front) is not changed
    assert sorted(os.listdir(tmp_path)) == ["source", "x.kqs"]
    back = opened(out, tmp_path / "back")
    assert all((back / name).read_bytes() == (source / name).read_bytes() for name in "abc")


def test_a_source_that_changes_meanwhile_is_refused(tmp_path):
    (source := tmp_path / "x").write_bytes(bytes(9 << 20))
    refused(Reason.DIGEST, seal, source, tmp_path / "x.kqs", lambda _: os.utime(source, (1, 1)))


@pytest.mark.parametrize("damage", [lambda d: d[:-1], lambda d: d + b"x", lambda d: d[:70] + bytes(16) + d[86:]])
def test_a_damaged_file_leaves_no_output(tmp_path, damage):
    seal(io.BytesIO(bytes(100)), path := tmp_path / "x.kqs")
    path.write_bytes(damage(path.read_bytes()))
    refused(Reason.ARTIFACT, opened, path, tmp_path / "x")
    assert os.listdir(tmp_path) == ["x.kqs"]


@pytest.mark.parametrize("seeds", [1, 3, 9])
def test_a_file_has_a_header_after_every_step_of_a_rewrap(tmp_path, monkeypatch, seeds):
    old = seal(io.BytesIO(b"data"), path := tmp_path / "x.kqs")
    body = path.read_bytes()[: len(MAGIC) + old.description.body_size]
    new = make_header(old.description, key_of(old), replace(TO, epoch=2, publics=(TO.publics * 3)[:seeds]), OWNER)
    epochs = []
    monkeypatch.setattr(os, "fsync", lambda _: epochs.append(read_sealed(path).epoch))
    replace_header(path, new)
    assert epochs == [1, 1, 2, 2, 2]
    assert path.read_bytes() == body + trailer(new.encoded, old.description.body_size)
    refused(Reason.DIGEST, replace_header, path, HEADER)
