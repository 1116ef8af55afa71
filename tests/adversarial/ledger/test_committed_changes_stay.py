"""Promise: no continuation loses a change that a custodian knows to be decided, and an honest one is accepted."""

import hashlib
import shutil
from base64 import b64decode
from dataclasses import replace
from itertools import permutations
from json import loads
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum_coordinator.ledger.changes import ChangeRecorder
from keyquorum_coordinator.ledger.restoring import lost_log, successor_ledger
from keyquorum_coordinator.ledger.restoring.lost_log import CustodianReport, in_order
from keyquorum_core.changes.owners import ServiceValue, ended
from keyquorum_core.changes.rules import MAX_CONTENT, ledger_entry_of
from keyquorum_core.changes.statement import Question
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.entries.types import ChangeEntry
from keyquorum_custodian.keystore.database import Vault
from keyquorum_custodian.server.calls.ledger_copies import LedgerCopiesService
from keyquorum_protos.v1.ledger_copies_pb2 import ReadResponse
from tests.support.bed.cluster import next_roster, running_cluster, scene
from tests.support.bed.committee import found_committee
from tests.support.keys.erasures import settled
from tests.support.logs.continuations import GRANT, committee, last, revoke, withdrawal
from tests.support.logs.live_continuations import admins_approve_everything, continue_honestly, go_on
from tests.support.scenes.restoring import all_say, approve, wreck_and_restore
from tests.support.scenes.transitions import DAY, FIVE, Clock, continue_log, knowing_decided, serving, vouch

__all__ = ["admins_approve_everything", "committee", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.quick
@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["left out", "moved"])
@pytest.mark.parametrize("undecided_log_between", [False, True])
def test_no_approval_covers_a_decided_change(committee, lie, undecided_log_between):
    committee.ledger.enter(withdrawal(committee, service="other"))
    change = revoke(committee)
    if undecided_log_between:
        continue_log(committee, last(committee.ledger), committee.ledger.contents)
        for name in committee.ids:
            assert not vouch(committee, [name])
    order = list(committee.ledger.contents)
    place = list(committee.ledger.contents.values()).index(change)
    moved = order.pop(place)
    if lie == "moved":
        order.insert(place - 1, moved)
    continue_log(committee, last(committee.ledger), order)
    assert set(vouch(committee, keys=committee.ids)) == set(committee.ids)
    assert not serving(committee)
    assert any("No approval helps" in each for each in committee.nodes["ch-1"].warnings())
    continue_honestly(committee, committee.roster_envelope)
    assert knowing_decided(committee, change) == set(committee.ids)


def test_one_custodian_protects_a_decision_that_the_others_have_missed(tmp_path):
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    committee.open_all()
    *corrupt, _absent, cosigner, knowing = committee.ids
    end, before = last(committee.ledger), dict(committee.ledger.contents)
    committee.ledger.enter(change := withdrawal(committee, ends=(GRANT,)))
    vouch(committee, [cosigner])
    vouch(committee, [knowing], [*corrupt, cosigner])
    assert knowing_decided(committee, change) == {knowing}
    continue_log(committee, end, before)
    committee.clock.now += DAY + 1
    assert set(vouch(committee)) == {knowing}
    assert not serving(committee)
    continue_honestly(committee)
    assert knowing_decided(committee, change) == set(committee.ids)
    committee.close()


def test_the_remaining_custodians_have_a_decision_that_only_a_lost_one_knew(committee):
    committee.ledger.enter(change := withdrawal(committee, ends=(GRANT,)))
    for name in ("ch-1", "is-1"):
        vouch(committee, [name])
    vouch(committee, ["no-1"], ["ch-1", "is-1"])
    assert knowing_decided(committee, change) == {"no-1"}
    committee.close()
    shutil.rmtree(committee.directory("no-1"))
    continue_honestly(committee, replace="no-1")
    assert knowing_decided(committee, change) == set(committee.ids)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("odd", ["twice", "malformed", "empty", "a bare payload", "from the future"])
def test_a_new_log_repeats_whatever_a_hostile_coordinator_had_decided(committee, odd):
    log, change = committee.ledger, revoke(committee)
    payload = b64decode(loads(committee.roster_envelope)["payload"])
    content = log.contents[log.size] = {"malformed": b"?", "empty": b"", "a bare payload": payload}.get(odd, change)
    leaf = ledger_entry_of(change, committee.clock.now + DAY * (odd == "from the future"))
    log.append(replace(leaf, content_sha256=hashlib.sha256(content).hexdigest()).to_bytes())
    vouch(committee)
    assert {node.changes.committed_size for node in committee.nodes.values()} == {log.size}
    continue_honestly(committee)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("far", [False, True], ids=["tomorrow", "the highest time"])
def test_corrupt_custodians_cannot_deny_a_decided_change_with_a_future_date(tmp_path, monkeypatch, far):
    committee = found_committee(tmp_path, FIVE, {"at_least": 3}, clock=Clock())
    committee.open_all()
    *corrupt, _absent, cosigner, knowing = committee.ids
    date = MAX_INTEGER if far else committee.clock.now + DAY
    committee.ledger.enter(decided := withdrawal(committee, ends=(GRANT,)), at=date)
    vouch(committee, [cosigner])
    vouch(committee, [knowing], [*corrupt, cosigner])  # the corrupt ones sign, and will report nothing of it
    assert knowing_decided(committee, decided) == {knowing}
    committee.ledger.enter(only_read := withdrawal(committee, service="other"), at=date)
    vouch(committee, [cosigner])
    monkeypatch.setattr(lost_log, "_log", log := Mock())
    continue_honestly(committee)
    log.warning.assert_called_once_with("ledger.time_ahead", custodian=knowing, ledger_time=date)

    owner = committee.owner
    value = ServiceValue(owner=owner.name, identity=owner.identity.public, name="api")
    committee.ledger.enter(new := value.signed(owner.identity, committee.roster, committee.clock.now, "", date + 600))
    vouch(committee)
    for change in (decided, only_read, new):
        assert knowing_decided(committee, change) == set(committee.ids)
    committee.close()


def test_an_undecided_change_at_one_custodian_does_not_set_the_time_of_a_new_log_ahead(committee):
    committee.ledger.enter(withdrawal(committee, ends=(GRANT,)), at=committee.clock.now + DAY)
    vouch(committee, ["ch-1"])
    continue_honestly(committee)
    assert committee.nodes["is-1"].changes.time == committee.clock.now
    assert committee.nodes["ch-1"].changes.has(ended(committee.owner.identity.public, GRANT))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([("fa", 0), ("abc", 0), ("ab", 0), ("a", 0)], "abcf"),
        ([("ab", 2), ("ac", 1), ("ac", 1)], "abc"),
        ([("ab", 2), ("ab", 0), ("fba", 99)], "abf"),
        ([("aab", 3), ("a", 1)], "aab"),
    ],
    ids=["the most", "decided", "a liar", "twice"],
)
def test_decided_leaves_come_first_and_nothing_is_left_out(reports, expected):
    def leaves(names):
        return [
            ChangeEntry(kind="withdrawal", topic_sha256="0" * 64, content_sha256=each * 64, time=1).to_bytes()
            for each in names
        ]

    for order in permutations(CustodianReport(leaves(names), decided) for names, decided in reports):
        assert list(in_order(order).values()) == leaves(expected)


def test_a_decision_is_on_the_disk_before_it_is_stated(committee, monkeypatch):
    keystore, on_disk = committee.nodes["ch-1"].keystore, []
    commit = Vault._commit

    def note(self):
        commit(self)
        if self is keystore and self._synchronous == "FULL":
            on_disk.extend(keystore._db.execute("SELECT decided FROM ledger_reading").fetchone())

    monkeypatch.setattr(Vault, "_commit", note)
    revoke(committee)
    assert committee.ledger.size in on_disk
    committee.ledger.append(b"a release does not wait for the disk")
    vouch(committee)
    assert committee.nodes["ch-1"].changes.committed_size == committee.ledger.size
    assert committee.ledger.size not in on_disk


def too_large(committee):
    content = bytes(MAX_CONTENT + 1)
    leaf = ledger_entry_of(committee.roster_envelope, committee.clock.now)
    return replace(leaf, content_sha256=hashlib.sha256(content).hexdigest()).to_bytes(), content


def test_no_content_is_decided_that_an_honest_coordinator_could_not_send_again(committee):
    log, size = committee.ledger, committee.ledger.size
    leaf, log.contents[size] = too_large(committee)
    log.append(leaf)
    vouch(committee)
    assert {node.changes.committed_size for node in committee.nodes.values()} == {size}
    continue_honestly(committee)


def test_a_custodian_cannot_stop_a_new_log_with_a_content_that_is_too_large(committee, monkeypatch):
    (leaf, content), honest = too_large(committee), LedgerCopiesService.Read

    async def read(self, request, context):
        if self._node is not committee.nodes["ch-1"]:
            return await honest(self, request, context)
        return ReadResponse(content=content, leaves=[leaf][request.first :])

    monkeypatch.setattr(LedgerCopiesService, "Read", read)
    continue_honestly(committee)
    assert len(content) not in map(len, committee.ledger.contents.values())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("blank", ["new", "restored"])
def test_a_custodian_without_a_memory_neither_serves_a_refused_log_nor_prevents_the_next(committee, blank):
    before, change, rosters = list(committee.ledger.contents), revoke(committee), []
    if blank == "restored":
        wreck_and_restore(committee, "no-1")
        rosters.append(committee.roster_envelope)
    added = ("jp-1", "JP") if blank == "new" else None
    continue_log(committee, last(committee.ledger), before, entered=False, add=added)
    rosters.append(committee.roster_envelope)
    for each in rosters:
        committee.ledger.enter(each)
    vouch(committee)
    if blank == "restored":
        approve(node := committee.nodes["no-1"])
        nonce, _ = node.restoration.challenge()
        node.restoration.vouch(nonce, all_say(committee, "no-1", nonce), [])
    assert "ch-1" in vouch(committee, keys=["is-1"])
    assert not serving(committee)
    continue_honestly(committee, *rosters)
    assert knowing_decided(committee, change) == set(committee.ids)


async def test_a_coordinator_whose_log_is_refused_continues_from_the_custodians(scene, monkeypatch):
    change, own = withdrawal(scene.committee, ends=(GRANT,)), successor_ledger._changes
    assert await settled(scene, change)
    with monkeypatch.context() as patch:
        patch.setattr(successor_ledger, "_changes", lambda *given: own(*given)[::-1])
        await go_on(scene)
    answer = await scene.running.server.changes.ask(Question("ab" * 16))
    assert not answer.statements
    await go_on(scene, from_custodians=True)
    assert await settled(scene, change)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", ["another topic", "before its predecessor"])
async def test_a_custodian_cannot_make_a_roster_void_for_good(scene, monkeypatch, lie):
    committee, honest = scene.committee, LedgerCopiesService.Read

    async def read(self, request, context):
        content = committee.roster_envelope
        leaf = ledger_entry_of(content, int(committee.clock()))
        if self._node.config.id != "ch-1":
            return await honest(self, request, context)
        if lie == "another topic":
            leaf = replace(leaf, topic_sha256="0" * 64)
        return ReadResponse(content=content, leaves=[leaf.to_bytes()][request.first :])

    def install(config, *_):  # the same file as at the custodians
        config.path(config.roster).write_bytes(committee.roster_envelope)

    monkeypatch.setattr("tests.support.bed.cluster.write_roster", install)
    if lie == "before its predecessor":
        with monkeypatch.context() as patch:
            patch.setattr(ChangeRecorder, "append", AsyncMock())
            await next_roster(scene)
            await scene.running.stop()
            scene.running = SimpleNamespace(config=scene.running.config, stop=AsyncMock())
    with monkeypatch.context() as patch:
        patch.setattr(LedgerCopiesService, "Read", read)
        await go_on(scene)
    await go_on(scene, from_custodians=True)
    assert await settled(scene, withdrawal(committee, ends=(GRANT,)))
