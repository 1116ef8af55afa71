"""While a restored coordinator looks for the ledger's list, liars delay no revocation and bring no old list back."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keyquorum_coordinator.admin.revocations import RevocationsInForce
from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.contents import ChangeContents
from keyquorum_core.changes.statement import Question
from keyquorum_core.errors import Reason
from tests.support.bed.cluster import connect, fails, running_cluster, scene
from tests.support.restores.data import next_list

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


async def hang(*_, **__):
    await asyncio.Event().wait()


@pytest.fixture
async def restored(scene, monkeypatch):
    """The ledger has the lists ``old`` and ``lift``. The coordinator has neither, and has not asked yet."""
    backup = scene.backup()
    async with connect(scene) as client:
        await client.revoke(old := await next_list(scene, client, "a" * 64))
        await client.revoke(lift := await next_list(scene, client, "a" * 64, lift=True))
        new = await next_list(scene, client, "b" * 64)
    monkeypatch.setattr(RevocationsInForce, "relay", lambda _: asyncio.Event().wait())
    await scene.restore(backup)
    server = scene.running.server
    await server.changes.take_offers(decide=True)
    return SimpleNamespace(old=old, lift=lift, new=new, revocations=server.revocations)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("call", ["State", "Read"])
async def test_a_hanging_custodian_delays_no_revocation(scene, restored, call):
    scene.wire.rewrite_requests(f"LedgerCopies/{call}", hang, at="ch-1")
    async with asyncio.timeout(4):
        await restored.revocations.accept(restored.new)


async def test_an_old_list_is_refused_although_the_newest_cannot_be_fetched(restored, monkeypatch):
    fetched = []

    async def unusable(_, digest, *__, **___):
        fetched.append(digest)
        yield b"{}"

    await restored.revocations.authority.current(sure=True)
    monkeypatch.setattr(ChangeContents, "candidates", unusable)
    await restored.revocations._follow_ledger()
    assert fetched
    await fails(Reason.ROLLBACK, restored.revocations.accept(restored.old))
    await restored.revocations.accept(restored.new)


async def test_an_ordinary_revocation_waits_for_no_question(restored, monkeypatch):
    await restored.revocations._follow_ledger(sure=True)
    assert await restored.revocations.document() == restored.lift
    monkeypatch.delattr(ChangeRecorder, "ask")
    await restored.revocations.accept(restored.new)


async def test_copies_of_a_certificate_do_not_share_a_slow_line(scene, monkeypatch):
    asked = []

    async def fetch(_, digest, link, **__):
        asked.append(link)
        return await asyncio.sleep(0.4, SimpleNamespace(content=b"large"))

    monkeypatch.setattr(ChangeContents, "_fetch", fetch)
    assert await anext(scene.running.server.changes.contents.candidates("a" * 64)) == b"large"
    assert len(asked) == 1


async def test_a_liar_that_holds_a_change_back_cuts_off_no_slow_custodian(scene, monkeypatch):
    changes, question = scene.running.server.changes, Question("0" * 32, changes=("a" * 64,))
    statements = changes.verified(question, answer := await changes.ask(question))
    honest, liar, _ = statements.current
    stated = replace(statements.current[honest], applied=question.changes)
    monkeypatch.setattr(changes, "verified", lambda *_: statements)
    for held_back, is_enough in (("b" * 64, True), ("a" * 64, False)):
        statements.current = {honest: stated, liar: replace(stated, held_back=(held_back,))}
        assert await changes._is_enough(question, answer) is is_enough
