"""Liars that are no quorum of the present roster confirm nothing, even if they were one before."""

import re
import time
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from keyquorum.addons.console.holdings import HoldingPages
from keyquorum.data import key_requests
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.job.shared_fields import DATA_PURPOSE
from keyquorum_core.release.ciphertext import epoch_of
from keyquorum_gpu_worker.services.leasing import Leasing
from keyquorum_protos.v1 import changes_pb2, outlook_pb2
from tests.support.bed.cluster import ABOUT, connect, printed, running_cluster, scene
from tests.support.bed.console import browser_request, console_user
from tests.support.bed.lies import (
    rewrite_status_statements,
)
from tests.support.keys.earlier_quorums import (
    LIARS,
    approved,
    first_roster,
    forge,
    give_policy,
    grow,
    grown,
    push,
    resign,
    stub,
    text_of,
    zeros,
)
from tests.support.keys.invented_epochs import agents_config
from tests.support.scenes.transitions import successor

__all__ = ["grown", "running_cluster", "scene"]
pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["destroyed", "no longer decrypt"])
async def test_two_of_five_forge_no_ciphertext_under_an_ended_epoch(grown, end):
    rule = first_roster(grown).quorum_of()
    async with connect(grown) as client, connect(grown) as other:
        cipher = client.cipher("key-1", **ABOUT)
        await cipher.state()
        zeros(grown, stub(client), rule, 1)
        assert await cipher.decrypt(forge(cipher._scope, 1, b"the stated limit")) == b"the stated limit"
        if end == "destroyed":
            await approved(grown, other.key_destroy("key-1", 1))
        else:
            await other.cipher("key-1", **ABOUT).set_oldest(2)
        for call in (cipher.decrypt, cipher.rewrap):
            with pytest.raises(KeyquorumError, match=end):
                await call(forge(cipher._scope, 1, b"forged"))


async def test_a_derived_key_of_an_earlier_rule_ends_with_its_epoch(grown, monkeypatch):
    async with connect(grown) as client, connect(grown) as other:
        asked = {"key": "key-1", "epoch": 1, "export_control": "", "classification": ABOUT["classification"]}
        answered = await key_requests.derive(client._session, DATA_PURPOSE, "data", **asked)
        await approved(grown, other.key_destroy("key-1", 1))
        monkeypatch.setattr(key_requests, "gather", AsyncMock(return_value=answered))  # as the liars can
        with pytest.raises(KeyquorumError, match="was destroyed"):
            await key_requests.derive(client._session, DATA_PURPOSE, "data", **asked)


async def test_two_of_five_cannot_show_refused_data_of_the_present_epoch_as_working(grown, tmp_path):
    async with connect(grown) as client:
        await push(grown, client, tmp_path)
        only = 'action in [Action::"release", Action::"open"]'
        give_policy(grown, f'@id("no") forbid (principal, {only}, resource) when {{ resource.owner == "alice" }};', 51)
        status = await client.status()
        (data,) = (each for each in status.prospects if each.kind == "data")
        assert (data.state, data.epoch, len(data.refusals), status.healthy) == ("fails", 2, 5, False)

    def lie(outlook):
        outlook.needs.append(outlook_pb2.Needs(classification="personal", epochs=[1]).SerializeToString())
        outlook.verdicts.add(until=int(time.time()) + 9_000_000, end="the policy document ends")
        for at, each in enumerate(outlook.subjects):
            if outlook_pb2.Subject.FromString(each).kind == "data":
                outlook.needs_of[at], outlook.verdict_of[at] = len(outlook.needs) - 1, len(outlook.verdicts) - 1

    def state(answer):
        del answer.statements["jp-1"], answer.statements["de-1"]
        for name in LIARS:
            resign(grown, answer, name, "outlook", outlook_pb2.Outlook, lie)

    rewrite_status_statements(grown, state)
    async with connect(grown) as client:
        status = await client.status()
        (data,) = (each for each in status.prospects if each.kind == "data")
        assert (data.state, status.healthy) == ("unknown", False)


async def test_one_of_three_cannot_show_a_key_without_an_active_epoch_as_working(scene):
    async with connect(scene) as client:
        await client.key_rotate("key-1")
        await approved(scene, client.key_destroy("key-1", 2))
        with pytest.raises(KeyquorumError):
            await client.data_key("key-1", **ABOUT)
        assert "no active epoch" in printed(await client.status())

    def state(answer):
        del answer.statements["is-1"]
        resign(scene, answer, "no-1", "epochs", changes_pb2.EpochList, lambda x: setattr(x.epochs[0], "retired_at", 0))

    rewrite_status_statements(scene, state)
    async with connect(scene) as client:
        status = await client.status()
        assert [each.state for each in status.prospects if each.kind == "key"] == ["fails"]


async def test_the_coordinators_verdict_is_not_marked_as_verified(scene, tmp_path):
    async with connect(scene) as client:
        await push(scene, client, tmp_path)

    def invent_refusals(status):
        for custodian in status.custodians:
            custodian.described.waits_for = "REVOKED: invented by the coordinator"

    rewrite_status_statements(scene, lambda answer: answer.statements.clear())
    scene.wire.rewrite("Cluster/Status", invent_refusals)
    async with console_user(scene) as user:
        page = text_of(await HoldingPages(user).data_sets(browser_request()))
        assert "fails unverified" in page
        assert not re.search(r"invented|fails (?!unverified)", page)


async def test_a_running_agent_uses_the_roster_that_its_admin_installs(scene, tmp_path):
    config = agents_config(scene, tmp_path / "agent")
    (own := tmp_path / "roster.json").write_bytes(config.roster.read_bytes())
    agent = Leasing(replace(config, roster=own), "agent-1")
    try:
        before = agent._rosters.current.version
        own.write_bytes(successor(scene.committee))
        await agent._follow_roster()
        assert agent._rosters.current.version == before + 1
    finally:
        await agent.close()


async def test_clients_that_were_idle_during_growth_follow_the_roster(scene):
    async with connect(scene) as client, connect(scene) as other:
        cipher = client.cipher("key-1", **ABOUT)
        old = await cipher.encrypt(b"old")
        await other.keys()
        await grow(scene)
        assert [each.epoch for each in await other.keys()] == [2]
        assert (epoch_of(await cipher.encrypt(b"new")), await cipher.decrypt(old)) == (2, b"old")
