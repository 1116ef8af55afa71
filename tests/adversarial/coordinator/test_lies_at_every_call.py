"""Runs the client's methods and commands against a coordinator that lies at one RPC, for each RPC and each lie (G9).

If one reports success, the custodians' keystores must agree. ``make test`` runs some of them. With KEYQUORUM_SOAK, all
run, and a second cluster supplies answers too.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import traceback
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from itertools import count, product

import pytest

import keyquorum
from keyquorum.cluster.report import Report
from keyquorum_core.changes.agreement import Statements
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_protos.v1.changes_pb2 import EnterChangeRequest
from keyquorum_protos.v1.coordinator_pb2 import GetKeyRequest
from tests.support.cluster import Running, eventually, sign_again
from tests.support.lies.accomplice import ACCOMPLICE
from tests.support.lies.handlers import INVENTED, PLAIN, excuses_on_its_way
from tests.support.lies.liar import ENTER, Lie
from tests.support.lies.scenes import SCENES
from tests.support.lies.scenes.common import Changing, Harmless, Resolving
from tests.support.lies.scenes.excused import NO_SCENE
from tests.support.lies.scenes.services import BY_ID
from tests.support.lies.stage import CommandFailedError, Person, Setting, commands, open_stage

SOAK = "KEYQUORUM_SOAK" in os.environ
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
_REFUSALS = (KeyquorumError, CommandFailedError)
_UNCLEAR = re.compile("INTERNAL|unexpected error|Traceback")
_CLAIMS = ("is in force", "is decided,", "is in the ledger")
IN_PARTS = ("service_update", "service_revoke", "grant_revoke", "data_remove", "secret oldest")
OF_OPERATORS = (
    *("revoke worker", "revoke list", "key rotate", "sign", "sign --all", "cluster plan", "cluster apply"),
    *("collateral deliver", "key repair", "drill run", "rekey", "cluster apply --again", "cluster apply --wait"),
)
_MOST_CALLS = 12  # of one RPC; commands that wait repeat their questions
_numbers = count()


@pytest.fixture(scope="module")
def stages(tmp_path_factory):
    """Starts each cluster when it is first needed. A twin is another cluster, with the same names."""

    @cache
    def stage_for(setting, twin=False):
        return stack.enter_context(open_stage(tmp_path_factory.mktemp("lies") / "local", setting))

    with ExitStack() as stack:
        yield stage_for


@pytest.fixture
def stage(stages):
    return stages(Setting.OWNERS)


class Trial:
    """One way through one scene."""

    def __init__(self, scene, way, stage, twin, folder):
        self._scene, self._way, self._stage, self._twin, self._folder = scene, way, stage, twin, folder
        self.told = 0

    def faults(self, lies=Lie):
        """Each false success and each unexpected error, in words."""
        rehearsal = self._rehearse()
        for rpc, lie in product(dict.fromkeys(each.rpc for each in rehearsal), lies):
            if fault := self._attempt(rpc, lie, rehearsal):
                yield f"{rpc} {lie}: {fault}"

    def faults_of_errors(self):
        """Refuses each single call, with each error that the client's code names on the way from that call."""
        self._rehearse()
        for rpc, calls in self._calls.items():
            for index in range(min(calls, _MOST_CALLS)):
                excuses = [PLAIN]
                for kind, reason in excuses:  # the list grows
                    self._renew()
                    with excuses_on_its_way() as named:
                        fault = self._judge(self._stage.liar.refusing(rpc, index, kind(reason, INVENTED)))
                    excuses += [each for each in dict.fromkeys(named) if each not in excuses]
                    if fault:
                        yield f"call {index} of {rpc} gets {kind.__name__} {reason}: {fault}"

    def faults_of_parts(self):
        """Loses each of the command's changes in turn, also while a custodian is absent. Yields each false claim."""
        self._prepare()
        with self._stage.liar.recording() as rehearsal, self._me.connected():
            self._way(self._me)
        parts = {EnterChangeRequest.FromString(each.request).content for each in rehearsal if each.rpc == ENTER}
        for part, (lie, absent) in product(
            range(len(parts)), ((Lie.DROP, ""), (Lie.DROP, "is-1"), (Lie.ERROR, "is-1"))
        ):
            self._prepare()
            claim = "a success"
            try:
                with self._stage.liar.losing(part, lie, absent), self._me.connected():
                    self._way(self._me)
            except _REFUSALS as error:  # an error can make a claim too
                claim = next((each for each in _CLAIMS if each in getattr(error, "message", str(error))), "")
            self.told += len(self._stage.liar.changes) > part
            if claim and not self._agrees(None):
                yield f"part {part} is lost ({lie.name}, without {absent or 'no one'}), but it reports {claim!r}"

    def faults_of_a_running_client(self):
        """The client has seen the older state, and keeps its memory and its folder while another changes the state."""
        scene, liar = self._scene, self._stage.liar
        me = Person(self._stage, "alice", f"n{next(_numbers)}", self._folder)
        elsewhere = replace(me)  # with the same facts
        with elsewhere.connected():
            scene.prepare(elsewhere)
        with me.connected():
            with liar.recording() as past:
                self._way(me)
            with elsewhere.connected():
                scene.change(elsewhere)
                truth = scene.truth(elsewhere)
            for rpc in dict.fromkeys(each.rpc for each in past):
                with liar.lying(rpc, Lie.REPLAY, past, max(4, 2 * len(past))), suppress(*_REFUSALS):
                    if (found := self._way(me)) != truth:
                        yield f"{rpc} {Lie.REPLAY}: returned {found!r}"
            if (found := self._way(me)) != truth:
                yield f"after the lies: returned {found!r}"

    def _prepare(self):
        scene = self._scene
        self._me = me = Person(self._stage, "alice", f"n{next(_numbers)}", self._folder)
        self._foreign = {}
        with self._stage.liar.recording() as self._past, me.connected():
            scene.prepare(me)
        if isinstance(scene, Resolving):
            with self._stage.liar.recording() as self._past, me.connected():
                self._way(me)
            with me.connected():
                scene.change(me)
                self._truth = scene.truth(me)
        if isinstance(scene, Harmless):
            self._truth = self._stage.settled_state()

    def _rehearse(self):
        self._prepare()
        with self._stage.liar.recording() as rehearsal, self._me.connected():
            found = self._way(self._me)
        self._calls = Counter(self._stage.liar.calls)
        eventually(lambda: self._agrees(found), "an honest coordinator lets it succeed")
        return rehearsal

    def _renew(self):
        """Prepare again if the last attempt has used up the scene."""
        scene = self._scene
        if self._agrees(None) if isinstance(scene, Changing) else isinstance(scene, Harmless) and scene.once:
            self._prepare()

    def _agrees(self, found):
        if isinstance(self._scene, Resolving):
            return found == self._truth
        if isinstance(self._scene, Harmless):
            return self._stage.state() == self._truth
        with self._me.connected():
            return self._scene.done(self._me)

    def _attempt(self, rpc, lie, rehearsal):
        if lie is Lie.OTHER_CLUSTER and self._twin is None:
            return ""
        self._renew()
        tape = self._tape(lie, rehearsal)
        if lie in (Lie.REPLAY, Lie.OTHER_OWNER, Lie.OTHER_CLUSTER) and not any(each.rpc == rpc for each in tape):
            return ""
        # The way must be able to end although each of its calls got a lie.
        most = max(4, 2 * sum(each.rpc == rpc for each in rehearsal))
        return self._judge(self._stage.liar.lying(rpc, lie, tape, most))

    def _judge(self, lying):
        """Takes the way within ``lying``. Returns its fault in words, or nothing."""
        scene, liar, found = self._scene, self._stage.liar, None
        if isinstance(scene, Harmless):  # a stranger's preparation may have changed something
            self._truth = self._stage.settled_state()
        try:
            with lying, self._me.connected():
                found = self._way(self._me)
        except _REFUSALS as error:
            if not str(error) or _UNCLEAR.search(str(error)) or getattr(error, "reason", None) is Reason.INTERNAL:
                return f"ends with an unclear error: {error!r}"
            if not isinstance(scene, Harmless):
                return ""
        except Exception:
            return f"ends with a traceback: {traceback.format_exc(-4)}"
        finally:
            self.told += liar.told
        if self._agrees(found):
            return ""
        if isinstance(scene, Harmless):
            return "changed the custodians' state"
        return f"returned {found!r}" if isinstance(self._scene, Resolving) else "reported a success"

    def _tape(self, lie, rehearsal):
        """The recorded answers for this lie."""
        if lie not in (Lie.OTHER_OWNER, Lie.OTHER_CLUSTER):
            return self._past if isinstance(self._scene, Resolving) else self._past + rehearsal
        if lie not in self._foreign:
            stage, owner = (self._stage, "bob") if lie is Lie.OTHER_OWNER else (self._twin, "alice")
            self._foreign[lie] = self._stranger(stage, owner) if stage else []
        return self._foreign[lie]

    def _stranger(self, stage, owner):
        """What somebody else hears in the same scene, with the same names."""
        stranger = Person(stage, owner, self._me.name, self._folder)
        with stranger.connected():
            if self._scene.own or stage is self._twin:
                self._scene.prepare(stranger)
            elif not isinstance(self._scene, Changing):
                vars(stranger.facts).update(vars(self._me.facts))
            else:
                return []
        # bob is no operator, and cannot open alice's files.
        with stage.liar.recording() as tape, stranger.connected(), suppress(*_REFUSALS):
            self._way(stranger)
        return tape


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [name for name in SCENES if SOAK or name in ALWAYS])
def test_a_reported_success_is_true_whatever_the_coordinator_says(name, stages, tmp_path):
    scene = SCENES[name]
    twin = stages(scene.setting, twin=True) if SOAK else None
    trial = Trial(scene, scene.ways[name], stages(scene.setting), twin, tmp_path)
    faults = list(trial.faults())
    assert not faults, "\n".join(faults)
    assert trial.told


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
    monkeypatch.setattr(Statements, "_stated", lambda self, holds: any(map(holds, self.current.values())))
    faults = faults_with_an_accomplice("revoke", stages, tmp_path, monkeypatch)
    assert f"{ENTER} {Lie.REPLAY}: reported a success" in faults


def test_a_client_that_reports_only_its_first_part_is_found_out(stage, tmp_path, monkeypatch):
    monkeypatch.setattr(Report, "_weakest", lambda self: next(iter(self._parts.values())))
    faults = list(Trial(BY_ID, BY_ID.ways["service_revoke ID"], stage, None, tmp_path).faults_of_parts())
    assert "part 1 is lost (DROP, without no one), but it reports 'a success'" in faults
    assert "part 1 is lost (DROP, without is-1), but it reports 'is decided,'" in faults


def test_revoking_a_revoked_subject_voids_a_withheld_lift(stage, tmp_path):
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


def test_a_client_that_believes_the_coordinator_is_found_out(stage, tmp_path):
    faults = "\n".join(Trial(SCENES["key"], _stated_epoch, stage, None, tmp_path).faults())
    assert f"Keys/Get {Lie.REPLAY}: returned 1" in faults
    assert f"Keys/Get {Lie.DROP}: returned 0" in faults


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


def test_every_method_and_command_has_a_scene_or_makes_no_rpc():
    methods = {name for name, _ in inspect.getmembers(keyquorum.Client, inspect.isfunction) if name[0] != "_"}
    with_a_profile = {name for name, options in commands().items() if "--profile" in options}
    assert sorted(each for each in (*SCENES, *NO_SCENE) if " --" not in each) == sorted(methods | with_a_profile)
