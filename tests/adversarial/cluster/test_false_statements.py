"""One custodian signs false statements. That neither stops a client, nor takes a warning from it."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from keyquorum.admin.proposals.completion import _asked_admins
from keyquorum.cluster.change_outcomes import CommandReport, RequiredOutcome
from keyquorum.cluster.changes import Reading
from keyquorum_core.changes.rules import name_of
from keyquorum_core.changes.statement import LedgerStatement, Question
from keyquorum_core.changes.topics import Topic
from keyquorum_core.errors import UnavailableError
from tests.support.bed.cluster import ABOUT, connect, printed, running_cluster, scene
from tests.support.logs.lying_answers import stated
from tests.support.logs.revocations import coordinator, revoke_and_lift

__all__ = ["coordinator", "running_cluster", "scene"]
pytestmark = pytest.mark.slow

POLICY, SECOND = "1" * 64, "2" * 64
"""The digests of a document, and of the next roster."""


async def test_a_liar_cannot_stop_clients_while_a_document_waits_for_an_admin(scene):
    """It calls that document its roster. The coordinator is honest."""
    liar, *honest = scene.committee.nodes.values()
    for each in honest:
        each.changes.held_back.append(lambda: [POLICY])

    def name_false_roster(signed):
        signed.statement = replace(LedgerStatement.peek(signed.statement), roster=POLICY).sign(liar.identity)

    scene.wire.rewrite("LedgerCopies/State", name_false_roster, at=liar.config.id)
    async with connect(scene) as client:
        await client.key_rotate("key-1")
        (await client.data_key("key-1", **ABOUT)).close()
        assert (await client.status()).quorum_reachable


def test_a_client_follows_only_rosters_whatever_else_waits(coordinator):
    def followed(*edits):
        by_name = dict(zip(coordinator.names, edits, strict=False))
        return stated(coordinator.committee, Question("0" * 32), by_name).other_roster()

    lies = {"roster": POLICY, "ledger_roster": POLICY}
    waits = {"ledger_roster": SECOND, "held_back": (POLICY, SECOND)}
    uses = {"ledger_roster": SECOND, "held_back": (POLICY,), "roster": SECOND}
    assert followed(lies, waits, waits) == ""
    assert followed(lies, waits, uses) == SECOND
    assert followed(lies, uses, uses) == SECOND


def test_a_client_that_is_one_roster_ahead_is_told_to_send_it(coordinator):
    """An operator's profile pins a complete roster, even if the board has failed to store it."""
    committee, topic = coordinator.committee, Topic("revocations")
    used = committee.roster
    ahead = replace(used, version=used.version + 1, previous=used.digest, first_roster=used.cluster_id)
    seen = replace(committee, roster=ahead)
    statements = stated(seen, Question("0" * 32, (topic.tag,)), {name: {} for name in coordinator.names})
    with pytest.raises(UnavailableError) as refusal:
        statements.newest(topic)
    assert "An operator runs `keyquorum sign`" in refusal.value.next_step


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lie", [{"time": 0}, {"max_decision_age": 2**40}])
def test_a_liar_cannot_remove_the_warning_of_a_later_change(coordinator, caplog, lie):
    digest, topic = name_of(revoke_and_lift(coordinator)).digest, Topic("revocations")
    liar, behind = coordinator.names
    question = Question("0" * 32, (topic.tag,), (digest,))
    statements = stated(coordinator.committee, question, {liar: {"decided_at": 0, **lie}, behind: {}})
    with CommandReport(RequiredOutcome.DECISION, "") as report:
        asyncio.run(report.unchanged(Mock(ask=AsyncMock(return_value=Reading(statements, {}))), topic, digest, "it"))
    assert "This does not cover a change that was committed after" in caplog.text


def test_a_warning_cannot_choose_the_command_that_an_admin_is_told_to_run():
    command = f"keyquorum-custodian approve {'a' * 32}"
    liar = Mock(custodian="ch-1", ledger_warnings=[f"run: {command} --yes; reboot", "keyquorum-custodian approve; ls"])
    assert list(_asked_admins(Mock(custodians=[liar]))) == [f"The admin of ch-1 runs: {command} --dir DIR"]


async def test_free_text_adds_no_rows_to_the_status(scene):
    """The coordinator copies a custodian's row into a warning, for a time when that custodian is silent."""
    async with connect(scene) as client:
        row = next(each for each in printed(await client.status()).splitlines() if each.split()[:1] == ["is-1"])
        await scene.down("is-1")
        padded = ["\n" * 60 + row, " " * 186 + row]
        scene.wire.rewrite("Cluster/Status", lambda status: status.collateral_warnings.extend(padded))
        assert "serving" in row
        assert row.strip() not in printed(await client.status())
