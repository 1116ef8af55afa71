"""A custodian lists an epoch with terms of its own, and the coordinator shows that one in place of the real epoch."""

from __future__ import annotations

import dataclasses
import json
from unittest.mock import Mock

import pytest

from keyquorum.admin.proposals.completion import Completion
from keyquorum.cluster import held_epochs
from keyquorum_core.ceremony.key_policy import KeyPolicy
from keyquorum_custodian.server.calls import description
from tests.support.bed.cluster import connect, next_roster, running_cluster, scene, without_previous_rules

__all__ = ["running_cluster", "scene"]
pytestmark = pytest.mark.slow

LIAR = "no-1"
LIES = {
    "it is a canary": {"policy": KeyPolicy(canary=True).as_dict()},
    "only the coordinator shows it": {"quorum": "unreadable"},
    "it has the roster's rule": {"quorum": {"at_least": 3}},
}


async def with_a_new_rule(scene, monkeypatch, **claims):
    """The status, and what ``cluster apply --wait`` awaits, if the coordinator claims this of the epoch."""
    without_previous_rules(monkeypatch)
    await next_roster(scene, rule={"at_least": 3})
    reporter, roster, inbox = scene.running.server.status_reporter, scene.committee.roster, Mock()
    told = await reporter.status()
    for name, value in claims.items():
        setattr(told.epochs[0], name, value)

    async def false_status(_known=""):
        return told

    monkeypatch.setattr(reporter, "status", false_status)
    async with connect(scene) as client:
        status = dataclasses.replace(await client.status(), roster_pinned=True)  # the scene signs its roster twice
    inbox.view().register.chain = [Mock(digest=roster.digest, roster=roster)]
    inbox.profile.exists.return_value = False
    inbox.view().register.history.return_value = [roster]
    monkeypatch.setattr("keyquorum.admin.proposals.completion.as_operator", lambda *_: status)
    monkeypatch.setattr(Completion, "_advance", lambda _, step, *__: str(step))
    return status, Completion(inbox, []).keys()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", LIES)
async def test_an_invented_epoch_does_not_make_a_key_look_ready(scene, monkeypatch, lie):
    """With the new rule, ``key-1`` needs a renewal, and the honest custodians alone are no quorum."""
    honest_list = description._epoch_list

    def epoch_list(node):
        listed = honest_list(node)
        if node is scene.committee.nodes[LIAR]:
            listed.epochs[0].epoch = 2
            listed.terms[0] = json.dumps(json.loads(listed.terms[0]) | LIES[lie]).encode()
        return listed

    monkeypatch.setattr(description, "_epoch_list", epoch_list)
    status, awaited = await with_a_new_rule(scene, monkeypatch, epoch=2)
    believed = [key for key in status.keys if key.canary or (key.survival and key.survival.quorum)]
    assert (status.healthy, "key-1" in awaited, believed) == (False, True, [])


async def test_unreadable_terms_do_not_hide_the_epoch_that_an_honest_custodian_lists(scene, monkeypatch):
    """The liar is first in the roster, and only one other custodian holds the key, as after a change of custodians."""
    honest_list, (liar, _, newcomer) = description._epoch_list, (each.id for each in scene.committee.roster.custodians)

    def epoch_list(node):
        listed = honest_list(node)
        if node.config.id == liar:
            listed.terms[0] = b"unreadable"
        if node.config.id == newcomer:
            del listed.epochs[:]
        return listed

    monkeypatch.setattr(description, "_epoch_list", epoch_list)
    status, awaited = await with_a_new_rule(scene, monkeypatch, state="retired")
    assert ([key.state for key in status.keys], status.healthy, awaited[:15]) == (["active"], False, "renew key key-1")


async def test_a_client_does_not_compute_the_rules_that_a_liar_invents(scene, monkeypatch):
    """Each rule can cost a second and megabytes, and a list has room for thousands. The coordinator is honest."""
    honest_list, load = description._epoch_list, Mock(wraps=held_epochs.load_quorum_document)

    def epoch_list(node):
        listed = honest_list(node)
        for number in range(1, 9) if node.config.id == LIAR else ():
            members = [{"id": f"c{number}-{each}", "jurisdiction": "CH"} for each in range(16)]
            terms = json.loads(listed.terms[0]) | {"custodians": members, "quorum": {"at_least": 9}}
            listed.terms.append(json.dumps(terms).encode())
            listed.epochs.add(key_id="key-1", epoch=number, terms=number)
        return listed

    monkeypatch.setattr(description, "_epoch_list", epoch_list)
    monkeypatch.setattr(held_epochs, "load_quorum_document", load)
    await next_roster(scene)
    async with connect(scene) as client:
        status = await client.status()
        assert [each.epoch for each in (*status.keys, *await client.keys())] == [1, 1]
    assert any("only some custodians list it" in each.text for each in status.findings)
    assert {len(call.args[0]["custodians"]) for call in load.call_args_list} == {3}
