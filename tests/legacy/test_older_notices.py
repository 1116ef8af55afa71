"""A registration from before the upgrade keeps its epoch, also when restores have lost it."""

import shutil
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keyquorum.admin.keys.dependents import RetiredEpoch
from keyquorum.admin.status.erasures import erasure_findings
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.data_notice import REGISTER, DataNotice
from keyquorum_core.migration.signed_notices import sign_notice
from tests.support.bed.cluster import scene
from tests.support.ceremonies import Destroy, Make, refused
from tests.support.keys.epochs import DAY, by_policy
from tests.support.legacy.committees import open_older_committee
from tests.support.legacy.older_cluster import running_cluster
from tests.support.restores.custodians import offers
from tests.support.restores.older_notices import restore
from tests.support.scenes.changes import enter, let_ledger_decide, show
from tests.support.scenes.transitions import approve, asked, next_roster, vouch

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow


def upgrade_and_rotate(committee):
    let_ledger_decide(committee)
    enter(committee, *offers(committee))
    enter(committee, Make.rotate(committee, "key-1").confirm().certificate)
    committee.clock.now += 31 * DAY
    show(committee)


def after_the_schedule(committee):
    with suppress(KeyquorumError):
        enter(committee, merge(list(by_policy(committee).propose().consents.values())))
    vouch(committee)
    return {node.keystore.epoch("key-1", 1).state for node in committee.nodes.values()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("holders", [1, 3], ids=["one restore and a false receipt", "three restores"])
def test_a_registration_from_before_the_upgrade_outlasts_restores(tmp_path, holders):
    """With one holder, the quorum's second receipt is that of a liar, and the third custodian is not asked."""
    with open_older_committee(tmp_path) as (committee, clock):
        notice = DataNotice("demo", "key-1", 1, "alice", clock.now * 1000, REGISTER, ("ab" * 32,))
        signed, names = sign_notice(notice, committee.owner.identity), committee.ids[:holders]
        for name in names:
            committee.nodes[name].data_notices.keep(signed)
        upgrade_and_rotate(committee)
        refused(Reason.STATE, by_policy(committee).propose)
        for name in names:
            restore(committee, name)
            with suppress(KeyquorumError):  # an honest coordinator may send it again
                committee.nodes[name].data_notices.keep(signed)
        assert after_the_schedule(committee) == {"retired"}
        assert "may be lost" in str(refused(Reason.STATE, by_policy(committee).propose))


def test_the_schedule_erases_an_older_epoch_that_no_one_needs(tmp_path):
    with open_older_committee(tmp_path) as (committee, _):
        upgrade_and_rotate(committee)
        assert after_the_schedule(committee) == {"destroyed"}


@pytest.fixture
def without_retention(monkeypatch):
    monkeypatch.setattr("tests.support.bed.cluster.KEY_POLICY", KeyPolicy(retain_seconds=0))


@pytest.mark.usefixtures("without_retention")
async def test_the_coordinator_leaves_such_an_epoch_to_the_operators(scene, monkeypatch):
    await scene.run(await scene.plan(CeremonyKind.ROTATE))
    server = scene.running.server
    tending, roster = server.tending, server.fanout.roster
    retired = replace(await server.ceremonies.key("key-1", 1), retired_at=1)
    monkeypatch.setattr(tending, "_order", AsyncMock())
    await tending._retire(retired)
    assert tending._order.await_count == 1
    restored = replace(roster.custodians[0], identity=Identity.generate().public)
    later = replace(roster, custodians=(restored, *roster.custodians[1:]))
    monkeypatch.setattr(tending, "_fanout", SimpleNamespace(roster=later))
    await tending._retire(retired)
    assert tending._order.await_count == 1


def test_the_status_shows_an_overdue_erasure_beside_the_next_one():
    retired = [RetiredEpoch("k", day, day * DAY, 30 * DAY) for day in (1, 2, 12, 13)]
    late, soon = map(str, erasure_findings(retired, 40 * DAY))
    assert "was not erased on 1970-02-01" in late
    assert "is erased from 1970-02-12" in soon


def test_operators_erase_an_epoch_whose_registrations_may_be_lost(tmp_path):
    with open_older_committee(tmp_path) as (committee, _):
        upgrade_and_rotate(committee)
        restore(committee, committee.ids[0])
        enter(committee, merge(list(Destroy(committee, "key-1", 1).approve().propose().consents.values())))
        vouch(committee)
        assert {node.keystore.epoch("key-1", 1).state for node in committee.nodes.values()} == {"destroyed"}


@pytest.mark.quick
def test_one_holder_keeps_an_epoch_although_a_replaced_custodian_consents(tmp_path):
    with open_older_committee(tmp_path) as (c, _):
        upgrade_and_rotate(c)
        holder, _, replaced = c.ids
        c.close()
        shutil.rmtree(c.directory(replaced))
        next_roster(c, replace=replaced)
        vouch(c)
        for node in c.nodes.values():
            if asked(node, "lost-custodian"):
                approve(node, "lost-custodian")
        vouch(c)
        enter(c, *offers(c))
        erasure = by_policy(c)
        erasure.propose_one(replaced)
        assert "may be lost" in str(refused(Reason.STATE, erasure.propose_one, holder))
