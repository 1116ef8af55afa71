"""Promise: operators who lose their keys do not lock a cluster permanently, and no attacker can take their place.

A deciding set of custodians installs new operators after a public waiting period. Each custodian acts on its own
operator's request.
"""

from __future__ import annotations

import dataclasses
import sqlite3
from collections.abc import Iterable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from keyquorum_core.commit_quorums import is_commit_quorum
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.crypto.signing import merge
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.ledger.cosignatures import Cosigner
from keyquorum_core.ledger.log_keys import LogSigner
from keyquorum_core.operators.recovery import WAITING_SECONDS
from keyquorum_core.operators.roster import MAX_ROSTER, operators_file, peek_roster, sign_roster
from keyquorum_core.operators.roster_entries import IndependentWitness, Operator
from keyquorum_core.operators.succession import approved_by, open_successor, own_signatures
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.server.calls.description import CustodianDescriber
from keyquorum_custodian.trust.roster_files import read_next
from tests.support.bed.clock import Clock
from tests.support.bed.committee import commit_roster, found_committee
from tests.support.ceremonies import Make
from tests.support.custodian import PASSPHRASE, THREE, TWO_OF_THREE, Committee, new_roster, save_keys
from tests.support.scenes.lost_operators import announce_all, install_everywhere, next_roster, offline, sign_all

pytestmark = pytest.mark.slow

FIVE = (("ch-1", "CH"), ("ch-2", "CH"), ("is-1", "IS"), ("jp-1", "JP"), ("no-1", "NO"))
RULES = {"2 of 3": (THREE, TWO_OF_THREE, 3), "3 of 5": (FIVE, {"at_least": 3}, 4)}
"""Custodians, rule, and how many of them are a deciding set."""
CONTEXT = b"c" * 32


def refusal(reason: Reason, call: Any, *arguments: Any) -> KeyquorumError:
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments)
    assert caught.value.reason is reason, caught.value
    return caught.value


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture(scope="module", params=RULES)
def template(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Committee, int]:
    custodians, rule, deciding = RULES[request.param]
    built = found_committee(tmp_path_factory.mktemp("lost"), custodians, rule, clock=Clock())
    built.generate()
    built.close()
    return built, deciding


@pytest.fixture
def committee(template: tuple[Committee, int], tmp_path: Path, clock: Clock) -> Committee:
    return template[0].copy(tmp_path, clock)


@pytest.fixture
def deciding(template: tuple[Committee, int], committee: Committee) -> tuple[str, ...]:
    """As many custodians as are needed, and no more."""
    return committee.ids[: template[1]]


@pytest.fixture
def per(committee: Committee) -> LoadedKeys:
    """The operator who will replace olga."""
    return save_keys(committee.folder, "per", "operator")


def secrets_of(committee: Committee) -> dict[str, Any]:
    return {name: committee.open(name).epochs.active("key-1", 1).contributions(CONTEXT) for name in committee.ids}


def released(committee: Committee) -> None:
    """The owner gets every custodian's share of a new job's key."""
    request = committee.owner_request()
    for node in committee.open_all().values():
        node.gate.release(request)


def in_vault(committee: Committee, name: str) -> Any:
    """Return a custodian's identity for direct use, outside the product's rules, as its admin or a thief could."""
    store = Keystore.open(load_config(committee.directory(name)).keystore, PASSPHRASE)
    identity = store.identity()
    store.close()
    return identity


def corrupt(committee: Committee, envelope: bytes, names: Iterable[str]) -> bytes:
    """Sign as malicious custodians, which sign anything at any time."""
    roster = peek_roster(envelope)
    return merge(
        [envelope, sign_roster(roster, [in_vault(committee, name) for name in names])], "roster", 2 * MAX_ROSTER
    )


# -- what is promised --------------------------------------------------------------------------------------------------


def test_all_keys_work_again_under_new_operators_though_the_old_roster_expired(
    committee: Committee, clock: Clock, deciding: tuple[str, ...], per: LoadedKeys
) -> None:
    before = secrets_of(committee)
    committee.close()
    clock.now = committee.roster.expires_at
    refusal(Reason.EXPIRED, committee.open, "ch-1")
    envelope = next_roster(committee, per)
    announce_all(committee, envelope, deciding)
    clock.now += WAITING_SECONDS
    signed = sign_all(committee, envelope, deciding)
    assert approved_by(signed, committee.roster) == deciding
    install_everywhere(committee, signed, per)
    commit_roster(committee)
    assert secrets_of(committee) == before
    released(committee)
    Make.rotate(committee, "key-1").activate()  # ordered by the new operator
    committee.close()


def test_everybody_sees_the_announcement_while_it_waits(committee: Committee, per: LoadedKeys) -> None:
    node = committee.open("ch-1")
    envelope = next_roster(committee, per)
    found = node.operator_recovery.announce(envelope)
    assert found.signable_at == found.announced_at + WAITING_SECONDS == committee.clock() + 7 * 86400
    lines = "\n".join(found.differences)
    assert committee.operator.identity.public.fingerprint in lines
    assert per.identity.public.fingerprint in lines
    assert any("NEW OPERATORS ANNOUNCED" in warning and "per" in warning for warning in node.warnings())
    assert CustodianDescriber(node).describe().operator_recovery.roster_digest == found.roster.digest
    committee.close()
    assert committee.open("ch-1").operator_recovery.announced == found  # after a restart, too
    committee.close()


# -- attacks -----------------------------------------------------------------------------------------------------------


def test_one_custodian_less_than_a_deciding_set_installs_nobody(
    committee: Committee, clock: Clock, deciding: tuple[str, ...], per: LoadedKeys
) -> None:
    envelope = next_roster(committee, per)
    announce_all(committee, envelope, deciding[1:])
    clock.now += WAITING_SECONDS
    signed = sign_all(committee, envelope, deciding[1:])
    assert committee.quorum.is_qualified(deciding[1:])  # a quorum can use keys, but not decide
    refusal(Reason.SIGNATURE_MISSING, open_successor, signed, committee.roster)
    refusal(Reason.SIGNATURE_MISSING, read_next, committee.directory("ch-1"), signed)


def test_corrupt_custodians_and_the_coordinator_install_nobody(committee: Committee, per: LoadedKeys) -> None:
    """They do not wait, and hand their roster to everybody."""
    unqualified = committee.quorum.maximal_unqualified_sets[0]
    signed = corrupt(committee, next_roster(committee, per), unqualified)
    refusal(Reason.SIGNATURE_MISSING, open_successor, signed, committee.roster)
    honest = next(name for name in committee.ids if name not in unqualified)
    folder = committee.directory(honest)
    (folder / "roster.json").write_bytes(own_signatures(signed, committee.roster))
    (folder / "operators.json").write_bytes(operators_file({"per": per.identity.public}, 1))
    refusal(Reason.SIGNATURE_MISSING, committee.open, honest)  # also where its admin was talked into trusting per
    (folder / "rosters").mkdir()
    (folder / "rosters" / "2.json").write_bytes(signed)
    refusal(Reason.SIGNATURE_MISSING, committee.open, honest)


def test_readers_cannot_see_the_waiting_period_but_a_replaced_roster_gets_no_successor_in_the_ledger(
    committee: Committee, deciding: tuple[str, ...], per: LoadedKeys
) -> None:
    """Only an honest signer's clock enforces the wait. So the keys of a whole deciding set must not count for ever."""
    committee.close()
    at_once = corrupt(committee, next_roster(committee, per), deciding)
    assert approved_by(at_once, committee.roster) == deciding
    new_roster(committee)
    committee.ledger.enter(committee.roster_envelope)
    committee.ledger.enter(at_once)
    assert committee.open("ch-1").changes.roster == committee.roster
    committee.close()


@pytest.mark.quick
def test_a_custodian_signs_only_what_its_own_operator_announced(
    committee: Committee, clock: Clock, per: LoadedKeys
) -> None:
    envelope, other = next_roster(committee, per), next_roster(committee, per, expires_at=int(clock.now) + 10**8)
    with offline(committee, "ch-1") as recovery:
        refusal(Reason.APPROVAL, recovery.sign, envelope)
        recovery.announce(envelope)
        clock.now += WAITING_SECONDS
        refusal(Reason.APPROVAL, recovery.sign, other)
        recovery.cancel()
        refusal(Reason.APPROVAL, recovery.sign, envelope)


@pytest.mark.quick
def test_no_custodian_signs_before_the_waiting_period_is_over(
    committee: Committee, clock: Clock, per: LoadedKeys
) -> None:
    envelope = next_roster(committee, per)
    announce_all(committee, envelope, ["ch-1"])
    clock.now += WAITING_SECONDS - 1
    with offline(committee, "ch-1") as recovery:
        refusal(Reason.STATE, recovery.sign, envelope)
        recovery.announce(envelope)  # announcing it again does not restart the period
        clock.now += 1
        recovery.sign(envelope)


def test_a_clock_set_back_or_forward_for_a_while_does_not_shorten_the_wait(
    committee: Committee, clock: Clock, per: LoadedKeys
) -> None:
    def seen() -> None:  # as a custodian remembers it while it serves
        with offline(committee, "ch-1") as recovery:
            recovery._keystore.save_highest_time(int(clock.now))

    seen()
    clock.now -= WAITING_SECONDS
    early = next_roster(committee, per)
    with offline(committee, "ch-1") as recovery:
        refusal(Reason.STATE, recovery.announce, early)
    clock.now += WAITING_SECONDS
    envelope = next_roster(committee, per)
    announce_all(committee, envelope, ["ch-1"])
    clock.now += WAITING_SECONDS
    seen()
    clock.now -= WAITING_SECONDS
    with offline(committee, "ch-1") as recovery:
        refusal(Reason.STATE, recovery.sign, envelope)


@pytest.mark.quick
def test_a_changed_date_in_the_keystore_s_file_does_not_shorten_the_wait(committee: Committee, per: LoadedKeys) -> None:
    announce_all(committee, next_roster(committee, per), ["ch-1"])
    with sqlite3.connect(committee.directory("ch-1") / "keystore.db") as database:
        database.execute("UPDATE operator_recoveries SET announced_at = announced_at - ?", (WAITING_SECONDS,))
    database.close()
    with pytest.raises(KeyquorumError) as caught, offline(committee, "ch-1"):
        pass
    assert caught.value.reason is Reason.STORAGE


def test_of_two_recoveries_at_the_same_time_at_most_one_succeeds(committee: Committee, per: LoadedKeys) -> None:
    """Corrupt custodians sign both recoveries. Each honest custodian has announced one, and refuses the other."""
    eva = save_keys(committee.folder, "eva", "operator")
    rosters = next_roster(committee, per), next_roster(committee, eva)
    with offline(committee, "ch-1") as recovery:
        recovery.announce(rosters[0])
        refusal(Reason.EXISTS, recovery.announce, rosters[1])
    unqualified = committee.quorum.maximal_unqualified_sets[0]
    honest = [name for name in committee.ids if name not in unqualified]
    for choice in product((0, 1), repeat=len(honest)):
        succeeded = 0
        for number in range(len(rosters)):
            signers = {*unqualified, *(name for name, chosen in zip(honest, choice, strict=True) if chosen == number)}
            succeeded += is_commit_quorum(committee.quorum, signers)
        assert succeeded <= 1


@pytest.mark.parametrize("change", ["quorum", "custodians", "coordinator_tls", "log_key", "log_url", "independent"])
def test_custodians_cannot_change_anything_else_that_way(committee: Committee, per: LoadedKeys, change: str) -> None:
    old = committee.roster
    stranger = dataclasses.replace(old.custodians[0], address="127.0.0.1:1")
    changes: dict[str, object] = {
        "quorum": {"at_least": len(old.custodians)},
        "custodians": (stranger, *old.custodians[1:]),
        "coordinator_tls": (old.custodians[0].tls_certificate,),
        "log_key": LogSigner.generate("demo/another-ledger").keys,
        "log_url": "https://elsewhere.example",
        "independent": (
            IndependentWitness("w", "https://w.example", Cosigner.generate("w.example/w").witness_key.pair),
        ),
    }
    further = {"witnesses_needed": 1} if change == "independent" else {}
    envelope = next_roster(committee, per, **{change: changes[change]}, **further)
    with offline(committee, "ch-1") as recovery:
        assert change in refusal(Reason.ROSTER, recovery.announce, envelope).expected
    signed = corrupt(committee, envelope, committee.ids)  # even if all of them did
    assert change in refusal(Reason.ROSTER, open_successor, signed, old).expected


def test_a_roster_of_the_old_operators_ends_the_recovery(committee: Committee, clock: Clock, per: LoadedKeys) -> None:
    """olga finds her key in time. The custodians' earlier announcements and signatures then no longer count."""
    old, names = committee.roster, committee.ids
    envelope = next_roster(committee, per)
    announce_all(committee, envelope, names)
    clock.now += WAITING_SECONDS
    signed = sign_all(committee, envelope, names)
    new_roster(committee)
    node = committee.open("ch-1")
    assert node.operator_recovery.announced is None
    assert not any("NEW OPERATORS" in warning for warning in node.warnings())
    refusal(Reason.APPROVAL, node.operator_recovery.sign, envelope)
    refusal(Reason.ROSTER, node.operator_recovery.announce, envelope)
    committee.close()
    open_successor(signed, old)
    refusal(Reason.ROSTER, open_successor, signed, committee.roster)
    refusal(Reason.ROSTER, read_next, committee.directory("ch-1"), signed)
    for place in ("roster.json", "rosters/2.json"):
        (committee.directory("ch-1") / place).parent.mkdir(exist_ok=True)
        (committee.directory("ch-1") / place).write_bytes(signed)
    (committee.directory("ch-1") / "roster.json").write_bytes(own_signatures(signed, old))
    (committee.directory("ch-1") / "operators.json").write_bytes(operators_file({"per": per.identity.public}, 1))
    refusal(Reason.ROSTER, committee.open, "ch-1")


def test_signatures_of_some_operators_and_some_custodians_do_not_add_up(
    committee: Committee, deciding: tuple[str, ...], per: LoadedKeys
) -> None:
    """Two operators were required, and one is left.

    Her signature does no harm if a deciding set of custodians signs.
    """
    eva = save_keys(committee.folder, "eva", "operator")
    olga = committee.operator
    people = tuple(Operator(each.name, each.identity.public) for each in (eva, olga))
    committee.roster = dataclasses.replace(committee.roster, operators=people, operator_threshold=2)
    envelope = next_roster(committee, per)
    roster = peek_roster(envelope)
    with_olga = merge([envelope, sign_roster(roster, [olga.identity])], "roster")
    refusal(Reason.SIGNATURE_MISSING, open_successor, with_olga, committee.roster)
    few = corrupt(committee, with_olga, deciding[1:])
    refusal(Reason.SIGNATURE_MISSING, open_successor, few, committee.roster)
    assert open_successor(corrupt(committee, with_olga, deciding), committee.roster) == roster


def test_new_operators_must_hold_their_keys(committee: Committee, per: LoadedKeys) -> None:
    eva = save_keys(committee.folder, "eva", "operator")
    people = tuple(Operator(each.name, each.identity.public) for each in (eva, per))
    envelope = next_roster(committee, per, operators=people, operator_threshold=2)
    with offline(committee, "ch-1") as recovery:
        refusal(Reason.SIGNATURE_MISSING, recovery.announce, envelope)
    signed = corrupt(committee, envelope, committee.ids)
    refusal(Reason.SIGNATURE_MISSING, open_successor, signed, committee.roster)
