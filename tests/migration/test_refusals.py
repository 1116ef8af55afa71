"""Every role refuses a roster from before the migration, changes nothing, and names the command."""

from dataclasses import replace

import pytest

from keyquorum.admin.rosters.editing import change_roster
from keyquorum.admin.rosters.minimum_version import minimum_version_after
from keyquorum.aio import AsyncClient
from keyquorum.cluster.profile import load_profile
from keyquorum_coordinator import config as coordinator
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_custodian.node import open_node
from keyquorum_gpu_worker import config as worker
from keyquorum_gpu_worker.cluster.rosters import RosterInUse
from keyquorum_local.layout import open_layout
from scripts.vectors.cluster.make_change_vectors import FIRST
from tests.support.agents import Agent
from tests.support.custodian import PASSPHRASE
from tests.support.processes.release_data import ReleaseData

COMMAND = "keyquorum-coordinator migrate"


@pytest.fixture(scope="module", params=["release_1", "release_3"], ids=["no minimum version", "0.3"])
def data(request, tmp_path_factory):
    return ReleaseData(request.param, tmp_path_factory.mktemp("release"))


@pytest.fixture
def layout(data):
    return open_layout(data.cluster)


def refused(call, *arguments, **options):
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments, **options)
    assert COMMAND in caught.value.next_step
    return caught.value.reason


@pytest.mark.parametrize("reason", [Reason.ROSTER, Reason.EXPIRED])
def test_a_custodian_and_the_coordinator(data, layout, reason):
    now = int(data.clock()) if reason is Reason.ROSTER else layout.roster().expires_at
    keystore = layout.custodian("ch-1") / "keystore.db"
    before = keystore.read_bytes()
    assert refused(open_node, keystore.parent, PASSPHRASE, clock=lambda: now) is reason
    assert keystore.read_bytes() == before, "the previous release must still be able to open it"
    assert refused(coordinator.load_trust, coordinator.load_config(layout.coordinator), now) is reason


def test_a_worker(data, layout):
    for clock in (data.clock, lambda: layout.roster().expires_at):
        assert refused(RosterInUse, worker.load_config(layout.worker), clock) is Reason.ROSTER


@pytest.mark.slow
@pytest.mark.parametrize("data", ["release_3"], indirect=True)
def test_a_service_agent(data, layout):
    with Agent(layout, "run", "hospital/kept", **data.moved_clock()) as agent:
        assert agent.process.wait(60)
        assert COMMAND in " ".join(agent.output.split())


async def test_a_client(data, layout):
    profile = load_profile(layout.profile, now=int(data.clock()))
    async with AsyncClient(profile, passphrase=PASSPHRASE, clock=data.clock) as client:
        with pytest.raises(KeyquorumError) as caught:
            await client.jobs()
    assert caught.value.reason is Reason.ROSTER
    assert COMMAND in caught.value.next_step
    assert refused(load_profile, layout.profile, now=layout.roster().expires_at) is Reason.EXPIRED


def test_operators_sign_no_older_roster_and_migrate_only_on_purpose(layout):
    unchanged = {"issued_at": 1, "expires_at": 2, "signers": ()}
    assert refused(change_roster, layout.roster(), **unchanged) is Reason.ROSTER
    with pytest.raises(MalformedError, match="no node runs under"):
        change_roster(layout.roster(), **unchanged, oldest_release="0.3")


def test_the_minimum_cluster_version_rises_only_on_request():
    migrated, raised = (replace(FIRST, oldest_release=release) for release in ("0.4", "0.6"))
    assert [minimum_version_after(roster, None) for roster in (None, migrated, raised)] == ["0.6", "0.4", "0.6"]
    assert minimum_version_after(migrated, "0.6") == "0.6"
    with pytest.raises(MalformedError, match="cannot be lowered"):
        minimum_version_after(raised, "0.4")
