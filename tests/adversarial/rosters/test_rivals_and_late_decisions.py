"""A profile leaves no decided roster and forgets a lost one. No command waits for a cancelled replacement."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from keyquorum.admin.proposals.completion import Completion, KeyStep, _late
from keyquorum.cluster.changes import ClusterChanges
from keyquorum.cluster.profile import Profile
from keyquorum.secrets.slot_keys import Seen, SlotKeySource
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.changes.agreement import ChangeOutcome
from keyquorum_core.changes.rules import name_of
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.operators.roster import sign_roster
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene
from tests.support.bed.committee import found_committee
from tests.support.custodian import new_roster
from tests.support.logs.lying_answers import Coordinator, Echoing
from tests.support.logs.missed_rosters import CORRUPT, DECEIVED, others, restart_with, settle
from tests.support.logs.roster_decisions import withdrawal
from tests.support.scenes.ceremony_scene import refusal
from tests.support.scenes.transitions import FIVE, Clock, add_witness, approve, continue_log, knowing_decided, vouch

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.fixture
def added_by_both(tmp_path):
    """Two rosters of version 2 add no-1, which decides the lost one. The other one continues the ledger."""
    committee = found_committee(tmp_path, (*FIVE[:4], ("se-1", "SE")), {"at_least": 3}, clock=Clock())
    committee.open_all()
    first, envelope, old = committee.roster, committee.roster_envelope, committee.ledger
    changes = sorted(old.contents)
    committee.close()
    new_roster(committee, add=(DECEIVED, "NO"), witnesses=(add_witness(committee),))
    old.enter(lost := committee.roster_envelope)
    restart_with(committee, others(committee), envelope)
    vouch(committee, ["ch-2", "jp-1"])
    vouch(committee, [DECEIVED], [*CORRUPT, "ch-2", "jp-1", "w1"])

    def install(_, *, entered, log_key):
        committee.roster = replace(committee.roster, log_key=log_key, independent=(), witnesses_needed=0)
        committee.roster_envelope = sign_roster(committee.roster, [committee.operator.identity])
        committee.ledger.enter(committee.roster_envelope)
        restart_with(committee, others(committee), committee.roster_envelope)

    with patch("tests.support.scenes.transitions.next_roster", install):
        continue_log(committee, old.checkpoint().checkpoint, changes)
    settle(committee, others(committee))
    assert knowing_decided(committee, committee.roster_envelope) == set(others(committee))
    yield committee, first, lost, old
    committee.close()


async def test_an_added_custodian_takes_no_caller_to_its_lost_roster(added_by_both, tmp_path):
    committee, first, lost, old = added_by_both
    old.enter(change := withdrawal(committee))
    vouch(committee, [DECEIVED], [*CORRUPT, "w1"], old)
    assert knowing_decided(committee, change) == {DECEIVED}
    true, earlier = committee.roster, {first.digest: first}
    pins = true, committee.roster_envelope, true.quorum_of()
    profile = Profile("demo", "", "main", *pins, owner=None, operator=None, state_dir=tmp_path, earlier=earlier)
    await ClusterChanges(Coordinator(committee, []), profile).ask()
    digest, outcome = name_of(change).digest, ChangeOutcome.UNKNOWN
    for _ in range(2):
        with suppress(KeyquorumError):
            reading = await ClusterChanges(Echoing(committee, [lost], [DECEIVED]), profile).ask(changes=[digest])
            outcome = reading.statements.confirmation(digest).outcome
    assert (outcome, profile.roster.digest) == (ChangeOutcome.UNKNOWN, true.digest)


async def test_a_cipher_forgets_what_it_has_learned_under_a_rival_roster(monkeypatch):
    monkeypatch.setattr("keyquorum.secrets.slot_keys.SecretEpochs", lambda *_: AsyncMock())
    session, seen = AsyncMock(connection=Mock()), Seen()
    source = SlotKeySource(session, Mock(), Mock(), 0, seen)
    source._present = Mock(certificate_sha256="same"), Mock()
    for digest, epoch in (("lost", 9), ("decided", 1)):
        session.profile.roster = Mock(version=2, digest=digest)
        session.newest.return_value = Mock(epoch=epoch, certificate_sha256="same")
        await source.newest_epoch()
    assert (seen.epoch, source.epochs.keep.await_count) == (1, 2)


async def test_apply_does_not_wait_for_a_replacement_that_came_too_early(scene):
    committee = scene.committee
    quick, slow, target = committee.ids
    await scene.down(target)
    committee.directory(target).rename(committee.folder / "lost")
    await next_roster(scene, replace=target)
    approve(committee.nodes[quick], "lost-custodian")
    async with connect(scene) as client:
        for _ in range(20):
            await scene.running.server.changes.take_offers(decide=True)
            digest = committee.roster.digest
            found = (await client._session.changes().ask(changes=[digest])).statements.confirmation(digest)
            if found.outcome is ChangeOutcome.DECIDED:
                break
            await asyncio.sleep(0.2)
        assert found.outcome is ChangeOutcome.DECIDED, found
        assert _late(await client.status(), committee.roster) == []
    plan = await scene.plan(CeremonyKind.REPLACE, target=target)
    assert (await refusal(scene.run(plan))).reason is Reason.LEDGER_UNWITNESSED
    inbox = Mock(profile=committee.folder / "profile.toml", outcomes=lambda *_, **__: {digest: found})
    view = Mock(pending=lambda _: None, register=Mock(chain=[Mock(digest=digest, roster=committee.roster)]))
    completion, step = Completion(inbox, []), KeyStep("key-1", "replace", 1, target)
    before = await asyncio.to_thread(completion._not_in_use, view)
    completion._ordered[step] = plan.ceremony_id, 0
    after = await asyncio.to_thread(completion._advance, step, view, Mock(ceremonies=()))
    assert (slow in before, after, list(completion._failed)) == (True, "", ["key-1"]), (before, after)
