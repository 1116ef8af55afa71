"""Promise: no way from one roster or log to the next leaves two histories that honest custodians go on serving."""

import pytest

from keyquorum_core.changes.rules import name_of
from keyquorum_core.entries.successor_ledger import continue_from
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_custodian.server import launch
from keyquorum_custodian.transitions import rosters
from tests.support.ceremonies import refused
from tests.support.custodian import new_roster
from tests.support.ledger import MemoryLog
from tests.support.logs.continuations import last
from tests.support.logs.roster_decisions import (
    five,
    later,
    three,
    with_new_operator,
    withdrawal,
    withhold,
)
from tests.support.logs.witnesses import reopen, with_witness
from tests.support.scenes.changes import ask
from tests.support.scenes.transitions import (
    approve,
    continue_log,
    knowing_decided,
    next_roster,
    serving,
    vouch,
)

__all__ = ["five", "three"]
pytestmark = pytest.mark.slow


def test_a_continuation_that_the_old_log_has_decided_ends_that_log_and_needs_all_custodians(three):
    """The admin of no-1 has not installed it yet. The witness cosigns both logs."""
    witnesses = with_witness(three)
    old, before = three.ledger, three.roster_envelope
    new = MemoryLog(LogSigner.generate("demo/next"), three.clock, old.witnesses)
    three.close()
    new_roster(three, witnesses=witnesses, log_key=new.signer.keys)
    old.enter(three.roster_envelope)
    withhold(three, three.ids, before)
    reopen(three)
    vouch(three, keys=["w1"])
    assert knowing_decided(three, three.roster_envelope) == set(three.ids)
    new.append(continue_from(old.signer.keys, last(old), three.clock.now).to_bytes())
    for index, content in old.contents.items():
        new.contents[new.size] = content
        new.append(old.tail(old.size).leaves[index])
    three.close()
    withhold(three, ["ch-1", "is-1"], three.roster_envelope)
    reopen(three)
    later(three, old, new)
    vouch(three, ["no-1"], ["is-1", "w1"], old)
    assert not vouch(three, ["ch-1"], ["is-1", "w1"], new)
    assert not serving(three, ["ch-1", "no-1"])
    vouch(three, ["ch-1"], ["is-1", "no-1", "w1"], new)
    assert serving(three, ["ch-1"])


def test_a_continuation_needs_approvals_for_a_custodian_of_a_roster_that_only_it_saw_decided(three):
    witnesses = with_witness(three)
    others = three.ids
    next_roster(three, witnesses=witnesses, add=("se-1", "SE"))
    for name in others:
        vouch(three, [name])
    vouch(three, ["se-1"], [*others, "w1"])
    assert knowing_decided(three, three.roster_envelope) == {"se-1"}
    continue_log(three, last(three.ledger), three.ledger.contents, remove="se-1", witnesses=witnesses)
    vouch(three, keys=["w1"])
    assert not knowing_decided(three, three.roster_envelope)
    for node in three.nodes.values():
        assert "se-1" in approve(node, "lost-custodian").difference[0]
    vouch(three, keys=["w1"])
    assert knowing_decided(three, three.roster_envelope) == set(others)


@pytest.mark.quick
@pytest.mark.parametrize("way", ["a continuation", "a roster without the witness"])
def test_a_new_custodian_needs_its_admin_if_witnesses_could_go_on_with_the_one_that_it_replaces(three, way):
    witnesses = with_witness(three)
    three.close()
    three.directory("no-1").rename(three.folder / "still running")
    if way == "a continuation":
        continue_log(three, last(three.ledger), three.ledger.contents, replace="no-1", witnesses=witnesses)
    else:
        next_roster(three, replace="no-1")
    vouch(three, keys=["w1"] if way == "a continuation" else [])
    assert "no-1" not in serving(three)
    approve(three.nodes["no-1"], "lost-custodian")
    vouch(three)
    assert "no-1" in serving(three)


def test_a_statement_forgets_no_decided_change_while_a_continuation_waits(five):
    change = withdrawal(five)
    five.ledger.enter(change)
    vouch(five)
    continue_log(five, last(five.ledger), five.ledger.contents)
    named, four = name_of(change), five.ids[:4]
    vouch(five, four)
    assert not knowing_decided(five, five.roster_envelope)
    assert ask(five, [named.topic], names=four).committed(named.topic).digest == named.digest


@pytest.mark.quick
def test_a_custodian_that_died_between_its_new_operators_and_their_roster_starts_again(three, monkeypatch):
    roster, envelope = with_new_operator(three)
    three.ledger.enter(envelope)
    vouch(three)
    node, write = three.nodes["ch-1"], rosters.replace_file
    node.rosters.follow()
    approve(node, "roster")

    def dying(path, data):
        if path.name == "roster.json":
            raise UnavailableError(Reason.STORAGE, "the power fails")
        write(path, data)

    with monkeypatch.context() as patched:
        patched.setattr(rosters, "replace_file", dying)
        refused(Reason.STORAGE, node.rosters.follow)
    three.close()
    launch._mend_roster(three.directory("ch-1"))
    assert three.open("ch-1").roster == roster
