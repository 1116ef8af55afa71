"""Runs the client's methods and commands against a coordinator that lies at one RPC, for each RPC and each lie (G9).

If one reports success, the custodians' keystores must agree. CI runs a fifth of the scenes under one lie, and one
under all. ``make soak`` runs all under all, and a second cluster supplies answers too.
"""

from __future__ import annotations

import asyncio
import inspect
import os
from itertools import count

import pytest

import keyquorum
from keyquorum.cluster.change_outcomes import CommandReport
from keyquorum_core.changes.agreement import LedgerStatements
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1.coordinator_pb2 import GetKeyRequest
from tests.support.cluster import Running, sign_again
from tests.support.lies.accomplice import ACCOMPLICE
from tests.support.lies.liar import ENTER, Lie
from tests.support.lies.scenes import SCENES
from tests.support.lies.scenes.common import Harmless, Resolving
from tests.support.lies.scenes.excused import NO_SCENE
from tests.support.lies.scenes.services import BY_ID
from tests.support.lies.stage import CommandFailedError, Person, commands, open_stage
from tests.support.lies.trial import Trial, stage, stages

__all__ = ["stage", "stages"]
pytestmark = [pytest.mark.slow, pytest.mark.sampled]

SOAK = "KEYQUORUM_RELEASE_CHECK" in os.environ
ALWAYS = {
    "key_rotate",
    "key_export",
    "data_set",
    "data_rewrap",
    "grant revoke",
    "revoke",
    "sign",
    "job list",
    "drill list",
}
IN_PARTS = ("service_update", "service_revoke", "grant_revoke", "data_remove", "secret oldest")
OF_OPERATORS = (
    *("revoke worker", "revoke list", "key rotate", "sign", "sign --all", "cluster plan", "cluster apply"),
    *("collateral deliver", "key repair", "drill run", "rekey", "cluster apply --again", "cluster apply --wait"),
)
_numbers = count()


@pytest.mark.sampled(1)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [name for name in SCENES if SOAK or name in ALWAYS])
def test_a_reported_success_is_true_whatever_the_coordinator_says(name, stages, tmp_path):
    scene = SCENES[name]
    twin = stages(scene.setting, twin=True) if SOAK else None
    trial = Trial(scene, scene.ways[name], stages(scene.setting), twin, tmp_path)
    faults = list(trial.faults())
    assert not faults, "\n".join(faults)
    assert trial.told


@pytest.mark.sampled(36)
@pytest.mark.parametrize("name", SCENES)
def test_no_scene_reports_a_false_success_if_its_main_call_is_dropped(name, stages, tmp_path):
    scene = SCENES[name]
    trial = Trial(scene, scene.ways[name], stages(scene.setting), None, tmp_path)
    assert trial.fault_of_one_lie() == ""


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", SCENES if SOAK else ["approvals"])
def test_a_reported_success_is_true_whichever_call_gets_an_invented_error(name, stages, tmp_path):
    scene = SCENES[name]
    trial = Trial(scene, scene.ways[name], stages(scene.setting), None, tmp_path)
    faults = list(trial.faults_of_errors())
    assert not faults, "\n".join(faults)
    assert trial.told


@pytest.mark.parametrize(
    "name", [name for name, scene in SCENES.items() if isinstance(scene, Resolving) and (SOAK or name in ALWAYS)]
)
def test_a_running_client_reports_nothing_that_was_replaced(name, stages, tmp_path):
    scene = SCENES[name]
    assert (
        list(Trial(scene, scene.ways[name], stages(scene.setting), None, tmp_path).faults_of_a_running_client()) == []
    )


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [*BY_ID.ways, *IN_PARTS * SOAK])
def test_a_report_is_true_of_each_part_also_while_a_custodian_is_absent(name, stage, tmp_path):
    scene = SCENES.get(name, BY_ID)
    trial = Trial(scene, scene.ways[name], stage, None, tmp_path)
    assert list(trial.faults_of_parts()) == []
    assert trial.told


def _confirmed_version(me):
    """Without a quorum, the command shows the coordinator's list, and says so."""
    said = me.run("revoke list")
    if said["outcome"] == "not known yet":
        raise CommandFailedError("it claims no outcome")
    return said["version"]


def faults_with_an_accomplice(name, stages, folder, monkeypatch):
    scene = SCENES[name]
    stage = stages(scene.setting)
    monkeypatch.setattr(stage.liar, "accomplice", stage.identity_of(ACCOMPLICE))
    trial = Trial(scene, _confirmed_version if name == "revoke list" else scene.ways[name], stage, None, folder)
    faults = list(trial.faults([Lie.REPLAY]))
    assert trial.told
    return faults


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["revoke", *OF_OPERATORS * SOAK])
def test_a_reported_success_is_true_also_if_a_custodian_signs_the_lie(name, stages, tmp_path, monkeypatch):
    assert faults_with_an_accomplice(name, stages, tmp_path, monkeypatch) == []


def test_a_client_that_believes_one_custodian_is_found_out(stages, tmp_path, monkeypatch):
    monkeypatch.setattr(LedgerStatements, "_stated", lambda self, holds: any(map(holds, self.current.values())))
    faults = faults_with_an_accomplice("revoke", stages, tmp_path, monkeypatch)
    assert f"{ENTER} {Lie.REPLAY}: reported a success" in faults


def test_a_client_that_reports_only_its_first_part_is_found_out(stage, tmp_path, monkeypatch):
    monkeypatch.setattr(CommandReport, "_weakest", lambda self: next(iter(self._parts.values())))
    faults = list(Trial(BY_ID, BY_ID.ways["service_revoke ID"], stage, None, tmp_path).faults_of_parts())
    assert "part 1 is lost (DROP, without no one), but it reports 'a success'" in faults
    assert "part 1 is lost (DROP, without is-1), but it reports 'is committed,'" in faults


@pytest.fixture
def own_stage(tmp_path_factory):
    """A rejected list stays at the coordinator, so every later revocation in a shared cluster would ask about it."""
    with open_stage(tmp_path_factory.mktemp("lies") / "local") as opened:
        yield opened


def test_revoking_a_revoked_subject_voids_a_withheld_lift(own_stage, tmp_path):
    stage = own_stage
    scene, me = SCENES["revoke worker"], Person(stage, "alice", "lifted", tmp_path)
    scene.prepare(me)
    with me.connected():
        scene.ways["revoke worker"](me)
        me.facts.lift, me.facts.first = me.path(), me.path()
        me.facts.first.write_bytes(stage.newest(Topic("revocations")))
        me.run("revoke worker {worker} --reason found --lift --offline --from {first} --out {lift}")
        # With a higher version, the coordinator passes it on, and only the ledger refuses it.
        sign_again(
            Running(stage.layout, None), [me.facts.lift], version=peek_bulletin(me.facts.lift.read_bytes()).version + 1
        )
        with pytest.raises(CommandFailedError, match="EXISTS"):
            scene.ways["revoke worker"](me)
        assert stage.newest(Topic("revocations")) != me.facts.first.read_bytes()

        async def enter_late():
            async with keyquorum.aio.connect(me.profile, passphrase=me.passphrase) as client:
                return await client._session.changes("operator").enter(me.facts.lift.read_bytes())

        assert not asyncio.run(enter_late()).applied
        assert scene.done(me)


def test_a_client_that_keeps_its_first_answer_is_found_out(stage, tmp_path):
    scene, kept = SCENES["key_export"], {}

    def way(me):
        return kept.setdefault(me.client, scene.ways["key_export"](me))

    assert "after the lies: returned 1" in list(Trial(scene, way, stage, None, tmp_path).faults_of_a_running_client())


@pytest.mark.quick
def test_a_client_that_believes_the_coordinator_is_found_out(stage, tmp_path):
    faults = "\n".join(Trial(SCENES["key"], _stated_epoch, stage, None, tmp_path).faults())
    assert f"Keys/Get {Lie.REPLAY}: returned 1" in faults
    assert f"Keys/Get {Lie.DROP}: returned 0" in faults


@pytest.mark.quick
def test_a_client_that_believes_one_kind_of_error_is_found_out(stage, tmp_path):
    def way(me):
        try:
            return me.client.key(me.name).epoch
        except RefusedError as error:
            if error.reason is not Reason.UNKNOWN_OWNER:
                raise
            return 0

    faults = "\n".join(Trial(SCENES["key"], way, stage, None, tmp_path).faults_of_errors())
    assert "gets RefusedError UNKNOWN_OWNER: returned 0" in faults


def _stated_epoch(me):
    async def ask():
        async with keyquorum.aio.connect(me.profile, passphrase=me.passphrase) as client:
            connection = client._session.connection("owner")
            return (await connection.unary(connection.keys.Get, GetKeyRequest(key_id=me.name))).epoch

    return asyncio.run(ask())


def test_a_way_that_ends_badly_or_changes_something_is_found_out(stage, tmp_path):
    def faults(way):
        return "\n".join(Trial(Harmless(ways={}), way, stage, None, tmp_path).faults())

    assert f"{Lie.DROP}: ends with a traceback" in faults(lambda me: me.client.workers()[0])
    assert f"{Lie.DROP}: changed the custodians" in faults(lambda me: me.client.workers() or me.client.team_remove("a"))


@pytest.mark.parametrize("name", NO_SCENE)
def test_what_has_no_scene_makes_no_rpc(name, stage, tmp_path):
    scene, me = NO_SCENE[name], Person(stage, "alice", f"n{next(_numbers)}", tmp_path)
    with me.connected():
        scene.prepare(me)
    with stage.liar.recording(), me.connected():
        scene.ways[name](me)
    assert stage.liar.calls == []


@pytest.mark.quick
def test_every_method_and_command_has_a_scene_or_makes_no_rpc():
    methods = {name for name, _ in inspect.getmembers(keyquorum.Client, inspect.isfunction) if name[0] != "_"}
    with_a_profile = {name for name, options in commands().items() if "--profile" in options}
    assert sorted(each for each in (*SCENES, *NO_SCENE) if " --" not in each) == sorted(methods | with_a_profile)
