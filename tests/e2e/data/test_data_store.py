"""Tests uploading and downloading data sets, also when transfers are interrupted or blocks are lost or changed."""

import asyncio
import io
import json
import resource
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import typer

from keyquorum import aio
from keyquorum.cli import run
from keyquorum.cli.commands.data.store import rewrap_stored
from keyquorum.data.sealed.file import read_sealed
from keyquorum.data.store import Store, StoredDataSet
from keyquorum_core.datasets.body import BLOCK_BYTES, MAGIC
from keyquorum_core.errors import KeyquorumError
from tests.support.processes.data_store import sealed_file

pytestmark = pytest.mark.slow

SIZE = 2 * BLOCK_BYTES + 1000


@pytest.fixture(scope="module")
def client(running):
    with running.connect() as connected:
        yield connected


def reason(call, *arguments, **options):
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments, **options)
    return caught.value.reason


def blocks(running, header):
    """The files of a data set on the coordinator's disk, and when each was written."""
    folder = running.layout.coordinator / "artifacts" / "data" / header.digest
    return {path: path.stat().st_mtime_ns for path in sorted(folder.glob("*/*"))}


def flip(path, at=100):
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 1]))


def test_rewrapping_all_does_not_pass_off_a_removed_data_set_as_the_present_one(client, tmp_path, capsys, monkeypatch):
    client.key_create("attic")
    (tmp_path / "plain").write_text("patients")

    def pushed(file):
        client.encrypt("attic", tmp_path / "plain", tmp_path / file, classification="research", name="maps")
        return client.data_push(tmp_path / file)

    removed = pushed("first.kqs")
    header = read_sealed(tmp_path / "first.kqs")
    client.data_remove("maps")
    present = pushed("second.kqs")
    client.key_rotate("attic")
    with monkeypatch.context() as lying:
        lying.setattr(type(client), "data_sets", lambda _: (removed,))
        for stored in (Store.get, AsyncMock(return_value=StoredDataSet(header, removed))):
            lying.setattr(Store, "get", stored)
            with pytest.raises(typer.Exit):
                rewrap_stored(client, "attic", 0, None, as_json=True)
            said = json.loads(capsys.readouterr().out)
            assert (said["rewrapped"], [each["error"]["reason"] for each in said["failed"]]) == ([], ["DIGEST"])
    rewrap_stored(client, "attic", 0, None, as_json=False)
    assert "The coordinator lists 1 under key attic." in capsys.readouterr().out
    moved = client.data_remove("maps")
    assert (moved.digest, moved.epoch) == (present.digest, 2)


def test_a_data_set_is_pushed_rewrapped_pulled_and_removed(running, client, tmp_path, capsys):
    access = ["--profile", str(running.layout.profile), "--passphrase-file", str(running.layout.owner_passphrase)]

    def said(*arguments):
        assert run([*map(str, arguments), *access]) == 0
        return capsys.readouterr()

    client.key_create("shelf")
    plain, file = tmp_path / "plain", tmp_path / "atlas.kqs"
    plain.write_text("patients")
    header = sealed_file(running.layout, client, "shelf", file, plain)
    assert json.loads(said("data", "push", file, "--json").out)["complete"]
    assert "atlas" in said("data", "list").out
    assert header.digest in said("data", "show", "atlas").out
    stored = blocks(running, header)

    client.key_rotate("shelf")
    assert "in the store: atlas" in said("key", "destroy", "shelf", "--epoch", 1, "--out", tmp_path / "order").err
    assert "1 rewrapped, 0 failed" in said("data", "rewrap", "--all", "--key", "shelf", "--epoch", 1).out
    assert client.data_push(file).epoch == 2, "an old copy does not undo the rewrap"
    assert [(each.epoch, each.files) for each in client.key_dependents("shelf")] == [(2, 1)]
    assert blocks(running, header) == stored

    said("data", "pull", header.digest, tmp_path / "copy.kqs")
    assert client.decrypt(tmp_path / "copy.kqs", tmp_path / "back").header.epoch == 2
    assert (tmp_path / "back").read_text() == "patients"
    assert reason(client.data_pull, "atlas", plain) == "EXISTS"
    sealed_file(running.layout, client, "shelf", tmp_path / "atlas.other", plain)
    assert reason(client.data_push, tmp_path / "atlas.other") == "EXISTS"
    said("data", "remove", "atlas", "--yes")
    assert (blocks(running, header), client.key_dependents("shelf")) == ({}, ())
    assert reason(client.data_set, "atlas") == "NOT_FOUND"


def test_one_command_pushes_several_files_although_one_fails(running, client, tmp_path, capsys):
    access = ["--profile", str(running.layout.profile), "--passphrase-file", str(running.layout.owner_passphrase)]
    small, missing, large = (tmp_path / f"batch-{name}.kqs" for name in ("small", "missing", "large"))
    digests = [sealed_file(running.layout, client, running.key, *given).digest for given in ((small, 9), (large, SIZE))]
    assert run(["data", "push", str(small), str(missing), str(large), "--json", *access]) == 1
    said = json.loads(capsys.readouterr().out)
    assert [(each["digest"], each["complete"]) for each in said["pushed"]] == [(digest, True) for digest in digests]
    assert [(each["file"], each["error"]["reason"]) for each in said["failed"]] == [(str(missing), "NOT_FOUND")]
    assert run(["data", "push", str(small), str(large), *access]) == 0
    assert "batch-large" in capsys.readouterr().out
    for digest in digests:
        client.data_remove(digest)


def test_lost_changed_and_damaged_blocks_are_found_and_replaced(running, client, tmp_path):
    file, copy = tmp_path / "faults.kqs", tmp_path / "copy.kqs"
    header = sealed_file(running.layout, client, running.key, file, SIZE)
    flip(file)
    assert reason(client.data_push, file) == "DIGEST"
    assert not client.data_set("faults").complete
    begun = blocks(running, header)
    flip(file)
    client.data_push(file)
    stored = blocks(running, header)
    assert (len(stored), len(begun.items() & stored.items())) == (4, 2), "the good blocks are not sent again"

    flip(file)
    assert reason(client.data_push, file) == "DIGEST"
    assert blocks(running, header) == stored, "a damaged copy replaces nothing"
    flip(file)

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (BLOCK_BYTES, limits[1]))  # like a full disk
    try:
        assert reason(client.data_pull, "faults", copy) == "STORAGE"
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    first, second, third, _ = stored
    second.unlink()
    assert reason(client.data_pull, "faults", copy, connections=1) == "NOT_FOUND"
    client.data_push(file)
    flip(third)
    assert reason(client.data_pull, "faults", copy, connections=1) == "DIGEST"
    assert not copy.exists()
    client.data_push(file, verify=True)
    # The third block starts when the first or the second has arrived. That one is not downloaded again.
    partial, whole = tmp_path / ".copy.kqs.download", file.read_bytes()
    kept, block = partial.read_bytes(), slice(len(MAGIC), len(MAGIC) + BLOCK_BYTES)
    (first if kept[block] == whole[block] else second).unlink()
    partial.write_bytes(kept + whole[len(kept) :])
    flip(partial, 2 * BLOCK_BYTES + 100)
    client.data_pull("faults", copy)
    assert copy.read_bytes() == file.read_bytes()
    assert sorted(tmp_path.iterdir()) == [copy, file]
    client.data_remove("faults")


def test_a_data_key_still_opens_and_rewraps_what_the_client_encrypts(running, client, tmp_path):
    file, about = tmp_path / "file", {"classification": "research", "name": "home"}
    client.key_create("home")
    made = client.encrypt("home", io.BytesIO(b"patients"), file, **about)
    assert made.sealed

    def read(key, source=file):
        key.decrypt(source, out := io.BytesIO())
        return out.getvalue()

    with client.data_key("home", key_check=bytes.fromhex(made.header.key_check), **about) as old:
        stream = SimpleNamespace(read=io.BytesIO(file.read_bytes()).read)
        assert read(old) == read(old, stream) == b"patients"
        client.key_rotate("home")
        with client.data_key("home", **about) as new, client.data_key("home", classification="research") as other:
            assert reason(old.rewrap, file, other) == "UNKNOWN_KEY"
            assert old.rewrap(file, new).header.epoch == 2
            assert (reason(read, old), reason(read, other)) == ("EPOCH", "UNKNOWN_KEY")

    async def in_the_event_loop():
        async with aio.connect(client.profile, passphrase=running.layout.owner_passphrase.read_text()) as second:
            key = await second.data_key("home", **about)
            assert read(key) == b"patients"
        return key

    with asyncio.run(in_the_event_loop()) as without_its_client:
        assert read(without_its_client) == b"patients"
