"""Tests that an epoch which owners still need is not erased on schedule, and that everyone is told."""

import asyncio
import time
from dataclasses import replace

import pytest

import keyquorum.aio
from keyquorum.admin.keys.orders import peek_order
from keyquorum.cli import run
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.plan import OrderedBy, unsigned_plan
from keyquorum_core.errors import KeyquorumError
from keyquorum_protos.v1 import coordinator_pb2 as pb
from keyquorum_protos.v1.changes_pb2 import EnterChangeRequest
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def connect(running):
    return keyquorum.aio.connect(running.layout.profile, passphrase=running.layout.owner_passphrase.read_text())


def test_an_epoch_stays_until_its_last_file_is_rewrapped(running, tmp_path, capsys):
    access = ["--profile", str(running.layout.profile), "--passphrase-file", str(running.layout.owner_passphrase)]
    where = ["--key", "needed", "--epoch", "1"]

    def said(*arguments):
        assert run([*map(str, arguments), *access]) == 0
        return "".join(capsys.readouterr())

    async def erase_on_schedule(order):
        """Ask the custodians to erase the epoch, like a coordinator that ignores the notices."""
        plan = unsigned_plan(replace(peek_order(order), ordered_by=OrderedBy.POLICY))
        async with connect(running) as client:
            call = client._session.connection("operator").keys.RunCeremony(pb.RunCeremonyRequest(plan=plan))
            with pytest.raises(Exception, match="owners still depend"):
                _ = [event async for event in call]

    plain, sealed = tmp_path / "plain", tmp_path / "sealed"
    plain.write_text("patients")
    with running.connect() as client:
        client.key_create("needed", policy=KeyPolicy(retain_seconds=0))
        client.encrypt("needed", plain, sealed, classification="research")
        said("data", "register", "--digest", "ab" * 32, *where)
        assert "because it is needed: 2 files of" in said("key", "rotate", "needed")
        (finding,) = (each for each in client.status().findings if each.about == "needed epoch 1")
        assert "2 files of" in finding.text
        assert "still under this epoch: 2 files" in said(
            "key", "destroy", "needed", "--epoch", 1, "--out", tmp_path / "o"
        )
        asyncio.run(erase_on_schedule((tmp_path / "o").read_bytes()))

        said("data", "postpone", *where, "--expires", "2d")
        client.rewrap(sealed)
        old, new = client.key_dependents("needed")
        assert (old.epoch, old.files, new.epoch, new.files) == (1, 1, 2, 1)
        assert old.keep_until > time.time() + 86400

        # A custodian that misses these notices would keep the epoch permanently, unless it gets them later.
        absent = running.cluster.custodians["jp-1"]
        absent.stop()
        try:
            said("data", "deregister", "--all", *where)
            client.data_postpone("needed", 1, 0)
        finally:
            running.cluster.start([absent])
        eventually(lambda: client.key("needed", 1).state == "destroyed", "the epoch is erased", 120)
        client.decrypt(sealed, tmp_path / "back")
        with pytest.raises(KeyquorumError) as late:
            client.data_register("needed", 1, ["ab" * 32])
        assert late.value.reason == "KEY_STATE"


def test_a_damaged_copy_ends_nothing_and_an_unknown_id_gets_a_warning(running, tmp_path, caplog):
    real, copy = tmp_path / "real", tmp_path / "copy"
    with running.connect() as client:
        client.key_create("copied")
        with client.data_key("copied", classification="research") as key:
            file_id = key.encrypt(b"patients", real).file_id
        client.data_register("copied", 1, [file_id])
        client.data_deregister("copied", 1, [keyquorum.derived_key_id("data", "files")])
        client.key_rotate("copied")
        copy.write_bytes(real.read_bytes()[:-1])
        client.rewrap(copy)
        assert [each.epoch for each in client.key_dependents("copied")] == [1, 2]
        client.rewrap(real)
        eventually(lambda: [each.epoch for each in client.key_dependents("copied")] == [2], "epoch 1 is free")
        client.data_deregister("copied", 2, [file_id, "ab" * 32])
        assert f"nothing was registered under key copied epoch 2 as {'ab' * 32}." in caplog.text


async def test_statements_about_another_notice_do_not_count(running):
    async with connect(running) as client:
        connection, answers = client._session.connection("owner"), []
        honest = connection.unary

        async def replaying(method, request, **options):
            if not isinstance(request, EnterChangeRequest):
                return await honest(method, request, **options)
            answers.append(answers[0] if answers else await honest(method, request, **options))
            return answers[0]

        connection.unary = replaying
        await client.data_postpone(running.key, 1, 0)
        with pytest.raises(KeyquorumError) as caught:
            await client.data_register(running.key, 1, ["cd" * 32])
    assert caught.value.reason == "NO_QUORUM"
    assert caught.value.details.pop("outcome") == "not known yet"
    assert set(caught.value.details.values()) == {"its statement answers an earlier question"}
