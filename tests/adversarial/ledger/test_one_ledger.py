"""Promise: two ledgers cannot both stay in use.

A history that others do not see ends after a day (docs/spec/ledger.md).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from keyquorum.cluster.ledger.own_witness import OwnWitness, create_witness, open_witness, parse_log_keys
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.ledger.log_trust import DECISION_AGE
from keyquorum_core.operators.roster_entries import IndependentWitness
from tests.support.bed.clock import Clock
from tests.support.bed.committee import change_roster, committee_with_key
from tests.support.custodian import THREE, TWO_OF_THREE
from tests.support.two_faced import TwoFaced

pytestmark = pytest.mark.slow

HOUR = 3600
DAY = 86400
FIVE = (("ch-1", "CH"), ("ch-2", "CH"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))
THREE_OF_FIVE: Mapping[str, object] = {"at_least": 3}
ENDED = Reason.LEDGER_UNWITNESSED


@contextmanager
def attacked(
    folder: Path,
    corrupt: tuple[str, ...],
    committee: tuple[tuple[str, str], ...] = THREE,
    rule: Mapping[str, object] = TWO_OF_THREE,
) -> Iterator[tuple[TwoFaced, Clock]]:
    clock = Clock()
    built = committee_with_key(folder, committee, rule, clock=clock)
    built.owner_request()  # a history that all custodians share
    try:
        yield TwoFaced(built, corrupt), clock
    finally:
        built.close()


def test_a_hidden_ledger_ends_after_a_day(tmp_path: Path) -> None:
    """2 of 3. is-1 cosigns both histories, so that each honest custodian always sees a quorum's fresh cosignatures."""
    with attacked(tmp_path, ("is-1",)) as (liar, clock):
        public = liar.committee.ledger
        hidden = public.fork(public.size)
        begun = clock.now
        while clock.now - begun <= 3 * DAY:
            ended = clock.now - begun > DECISION_AGE
            assert liar.release(hidden, "ch-1") == {"ch-1": ENDED if ended else None}
            assert liar.release(public, "no-1") == {"no-1": ENDED if ended else None}, "it has to see ch-1, too"
            clock.now += 6 * HOUR
        assert clock.now - begun > 2 * DECISION_AGE


def test_a_ledger_does_not_go_on_in_secret_while_the_public_one_stands_still(tmp_path: Path) -> None:
    """no-1 cosigns the public ledger every hour.

    That ledger is a prefix of the hidden one, so the cosignatures vouch only for the prefix.
    """
    with attacked(tmp_path, ("is-1",)) as (liar, clock):
        public = liar.committee.ledger
        hidden = public.fork(public.size)
        begun = clock.now
        while clock.now - begun <= 2 * DAY:
            stands_still = liar.vouch(public, "no-1")
            ended = clock.now - begun > DECISION_AGE
            assert liar.release(hidden, "ch-1") == {"ch-1": ENDED if ended else None}
            witness = liar.committee.nodes["ch-1"].witness
            witness.update(hidden.update(witness.size, cosigned=stands_still))
            clock.now += HOUR


def test_in_a_larger_committee_the_deceived_custodian_stops_and_the_others_go_on(tmp_path: Path) -> None:
    """3 of 5, two of them corrupt: enough to make a quorum with ch-1 alone, and a deciding set with the other two."""
    with attacked(tmp_path, ("is-1", "jp-1"), FIVE, THREE_OF_FIVE) as (liar, clock):
        public = liar.committee.ledger
        hidden = public.fork(public.size)
        begun = clock.now
        while clock.now - begun <= 2 * DAY:
            ended = clock.now - begun > DECISION_AGE
            assert liar.release(hidden, "ch-1") == {"ch-1": ENDED if ended else None}
            assert liar.release(public, "ch-2", "no-1") == {"ch-2": None, "no-1": None}
            clock.now += 6 * HOUR
        node = liar.committee.nodes["ch-1"]
        (warning,) = [each for each in node.warnings() if "cosigned this view" in each]
        assert "ch-2, no-1" in warning, "its own operator is told whom it has not heard"
        with pytest.raises(RefusedError) as caught:
            node.witness.update(public.update(public.size))
        assert caught.value.reason is Reason.LEDGER_FORK, "and whoever shows it the public ledger proves the fork"


def test_in_a_larger_committee_nothing_goes_on_in_secret_either(tmp_path: Path) -> None:
    """3 of 5. The public ledger stops growing for all custodians except ch-1, so no two of them contradict each
    other.
    """
    with attacked(tmp_path, ("is-1", "jp-1"), FIVE, THREE_OF_FIVE) as (liar, clock):
        public = liar.committee.ledger
        hidden = public.fork(public.size)
        begun = clock.now
        while clock.now - begun <= 2 * DAY:
            stands_still = liar.vouch(public, "ch-2", "no-1")
            ended = clock.now - begun > DECISION_AGE
            assert liar.release(hidden, "ch-1") == {"ch-1": ENDED if ended else None}
            witness = liar.committee.nodes["ch-1"].witness
            witness.update(hidden.update(witness.size, cosigned=stands_still))
            clock.now += 6 * HOUR


@contextmanager
def with_a_witness(liar: TwoFaced, folder: Path, clock: Clock) -> Iterator[OwnWitness]:
    """The operators name an independent witness in the next roster."""
    committee = liar.committee
    keys = create_witness(folder, "w1.example", "only for tests")
    change_roster(committee, witnesses=(IndependentWitness("w1", "https://w1.example", keys.pair),))
    logs = [parse_log_keys(committee.log.keys.encode())]
    with open_witness(folder, "only for tests", logs, clock) as witness:
        yield witness


def test_an_independent_witness_stands_in_for_a_custodian_that_is_down(tmp_path: Path) -> None:
    """2 of 3, and no attacker."""
    with attacked(tmp_path, ()) as (coordinator, clock), with_a_witness(coordinator, tmp_path / "w", clock) as witness:
        ledger = coordinator.committee.ledger
        coordinator.shown[id(ledger)] = (witness,)
        both = ("ch-1", "is-1")
        for _ in range(8):
            assert coordinator.release(ledger, *both) == dict.fromkeys(both, None)
            clock.now += 12 * HOUR
        coordinator.shown.clear()
        assert coordinator.release(ledger, *both) == dict.fromkeys(both, None)
        clock.now += 13 * HOUR
        assert coordinator.release(ledger, *both) == dict.fromkeys(both, ENDED), "once the witness is gone, too"


def test_a_witness_and_a_deciding_set_cannot_each_keep_a_ledger_alive(tmp_path: Path) -> None:
    """3 of 5, with two corrupt custodians and an honest witness that is shown the ledger that only ch-1 sees.

    The other two honest custodians and the corrupt ones would normally be a deciding set. When there is a witness, a
    deciding set without it needs all five.
    """
    with (
        attacked(tmp_path, ("is-1", "jp-1"), FIVE, THREE_OF_FIVE) as (liar, clock),
        with_a_witness(liar, tmp_path / "w", clock) as witness,
    ):
        others = liar.committee.ledger
        seen = others.fork(others.size)
        liar.shown[id(seen)] = (witness,)
        begun = clock.now
        while clock.now - begun <= 2 * DAY:
            ended = clock.now - begun > DECISION_AGE
            assert liar.release(seen, "ch-1") == {"ch-1": None}
            assert liar.release(others, "ch-2", "no-1") == dict.fromkeys(("ch-2", "no-1"), ENDED if ended else None)
            clock.now += 6 * HOUR


def test_a_restart_gives_a_hidden_ledger_no_more_time(tmp_path: Path) -> None:
    with attacked(tmp_path, ("is-1",)) as (liar, clock):
        committee = liar.committee
        hidden = committee.ledger.fork(committee.ledger.size)
        begun = clock.now
        while clock.now - begun <= 2 * DAY:
            committee.nodes.pop("ch-1").close()
            committee.open("ch-1", shown=False)
            ended = clock.now - begun > DECISION_AGE
            assert liar.release(hidden, "ch-1") == {"ch-1": ENDED if ended else None}
            clock.now += 6 * HOUR


def test_a_custodian_that_is_down_stops_nobody_for_a_day(tmp_path: Path) -> None:
    """2 of 3, without an attacker. Restarting the running custodians does not shorten the day either."""
    with attacked(tmp_path, ()) as (coordinator, clock):
        committee = coordinator.committee
        down = clock.now
        committee.nodes.pop("no-1").close()
        while clock.now - down <= 2 * DAY:
            late = clock.now - down > DECISION_AGE
            expected = dict.fromkeys(("ch-1", "is-1"), ENDED if late else None)
            assert coordinator.release(committee.ledger, "ch-1", "is-1") == expected
            committee.nodes.pop("is-1").close()
            committee.open("is-1", shown=False)
            clock.now += 6 * HOUR
        committee.open("no-1", shown=False)
        everybody = coordinator.release(committee.ledger, "ch-1", "is-1", "no-1")
        assert everybody == dict.fromkeys(everybody, None), "and its return lets them go on"
