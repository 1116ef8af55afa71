"""A client does not go back behind what it has verified, and the console signs what it has shown."""

import asyncio
import re
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from keyquorum.cluster.files.closed_epochs import EndedEpochs
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_custodian.server.calls import ledger_copies, release_stream, services
from tests.support.bed.cluster import ABOUT, connect, fails, running_cluster, scene
from tests.support.board import PASSPHRASE
from tests.support.boards.lying_board import founded, made
from tests.support.jobs.ciphers import LIARS, five, hidden_from_one
from tests.support.logs.rewriting import before_next_answer
from tests.support.processes.console import console_of

__all__ = ["five", "founded", "made", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@asynccontextmanager
async def delayed(scene, call):
    """The coordinator holds back the first statements for this call until the block ends."""
    held, free = asyncio.Event(), asyncio.Event()

    async def wait():
        held.set()
        await free.wait()

    before_next_answer(scene, "Changes/State", wait)
    task = asyncio.create_task(call)
    await held.wait()
    yield
    free.set()
    with suppress(KeyquorumError):
        await task


async def test_false_histories_do_not_keep_a_client_at_a_retired_epoch(five, monkeypatch):
    state = ledger_copies.state

    def lie(node, question):
        return replace(state(node, question), history="ab" * 32) if node.config.id in LIARS else state(node, question)

    async with connect(five) as client:
        cipher = client.cipher("key-2", **ABOUT)
        old = await cipher.encrypt(b"before")
        await cipher.prepare()
        for module in (ledger_copies, release_stream, services):
            monkeypatch.setattr(module, "state", lie)
        async with hidden_from_one(five):
            assert (await client.key_rotate("key-2")).epoch == 2
        made = [*await cipher.encrypt_many([b"after"]), *await cipher.rewrap_many([old])]
        assert [epoch_of(each) for each in made if isinstance(each, bytes)] == []
        async with connect(five) as later:
            await fails(Reason.EPOCH, later.key("key-2"))
            status = await later.status()
            assert [key.verified for key in status.keys if (key.key_id, key.epoch) == ("key-2", 1)] == [False]
            assert [each.about for each in status.findings if "out of date" in each.text] == ["key-2 epoch 1"]
        await fails(Reason.EPOCH, client.data_key("key-2", **ABOUT))


async def test_a_delayed_answer_does_not_bring_back_an_older_history(scene):
    async with connect(scene) as client:
        changes = client._session.changes("owner")
        await scene.generate("key-2")
        async with delayed(scene, client.key("key-1")):
            await client.key_rotate("key-1")
            newest = changes._history()
        assert changes._history() == newest


async def test_a_delayed_check_does_not_bring_back_a_kept_key(scene):
    (first,) = await scene.epochs()
    async with connect(scene) as client:
        cipher, other = (client.cipher("key-1", name=name, reuse="1d", **ABOUT) for name in ("a", "b"))
        await cipher.encrypt(b"before")
        await other.prepare()
        async with delayed(scene, other.prepare()):
            await scene.run(await scene.plan(CeremonyKind.ROTATE))
            scene.wire.rewrite("Keys/Get", lambda answer: answer.CopyFrom(first))
            await fails(Reason.EPOCH, cipher.prepare())
        await fails(Reason.EPOCH, cipher.encrypt(b"after"))


async def test_a_kept_key_ends_when_the_state_shows_its_epoch_destroyed(scene):
    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        erasure = asyncio.create_task(scene.run(await scene.plan(CeremonyKind.DESTROY)))
        while not erasure.done():
            scene.approve()
            await asyncio.sleep(0.1)
        await erasure
        assert [each.state for each in (await cipher.state()).epochs] == ["destroyed"]
        await fails(Reason.KEY_STATE, cipher.encrypt(b"no one could open this"))


async def test_the_console_replaces_no_owner_that_its_page_did_not_show(founded):
    scene, olga = founded, founded.inbox("olga")
    await asyncio.to_thread(scene.join, "owner", "bob")
    real = scene.request("bob")
    olga.view()
    async with console_of(scene.root / "olga/profile.toml", PASSPHRASE) as console:
        await asyncio.to_thread(scene.join, "owner", "bob", folder="second")
        second = scene.request("second")
        listed = olga.sign(real.digest, real.words)
        before = set(scene.board.truth.values())
        assert scene.inbox("per").sign(listed.digest).state == "complete"
        scene.board.lie = lambda _: list(before)
        page = await console.text(f"inbox/{second.digest}")
        scene.board.lie = list
        with pytest.raises(KeyquorumError, match="would replace a member"):
            olga.sign(second.digest, second.words, may_replace=False)
        form = dict(re.findall(r'type="hidden" name="(\w+)" value="(\w*)"', page))
        form |= {"decision": "sign", "words": second.words}
        await console.http.post(f"/view/inbox/{second.digest}", params=form)
    signed = [each.body["owner bob"] for each in olga.view().signed("members")]
    assert "- the current owner bob" in page
    assert second.digest in signed


async def test_a_kept_key_ends_whichever_error_hides_the_rotation(scene, monkeypatch):
    """The coordinator sends the old certificate, and stops answering once a quorum has stated the new one."""
    monkeypatch.setattr("keyquorum.cluster.keys._RETRIES", 4)  # the fixture has removed them
    left = list(await scene.epochs())

    def edit(answer):
        if not left:
            raise RefusedError(Reason.STATE, "busy")
        answer.CopyFrom(left.pop())

    async with connect(scene) as client:
        cipher = client.cipher("key-1", reuse="1d", **ABOUT)
        await cipher.encrypt(b"before")
        await scene.run(await scene.plan(CeremonyKind.ROTATE))
        scene.wire.rewrite("Keys/Get", edit)
        await fails(Reason.STATE, cipher.prepare())
        await fails(Reason.STATE, cipher.encrypt(b"after"))


def test_the_last_ended_epoch_never_falls_and_belongs_to_one_roster(tmp_path):
    (tmp_path / "file").touch()
    first, second, read_only = EndedEpochs(tmp_path), EndedEpochs(tmp_path), EndedEpochs(tmp_path / "file")
    for memory, epoch in ((first, 2), (second, 10), (first, 9), (read_only, 4), (read_only, 3)):
        memory.note("roster", "key", epoch)
    assert [each.read("roster", "key") for each in (first, EndedEpochs(tmp_path), read_only)] == [10, 10, 4]
    assert (first.read("next roster", "key"), first.read("roster", "other key")) == (0, 0)
    assert [each.name for each in tmp_path.glob("ended-epochs/*/*")] == ["10"]


def test_a_request_does_not_replace_itself(founded):
    founded.join("owner", "bob")
    olga, request = founded.inbox("olga"), founded.request("bob")
    olga.refuse(olga.sign(request.digest, request.words).digest, "too early")
    assert not olga.item(request.digest).replaces_member
