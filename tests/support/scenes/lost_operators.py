"""Steps that replace an operator who lost her keys, as the custodians' own operators perform them."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.operators.bulletin import peek_bulletin, sign_bulletin
from keyquorum_core.operators.recovery import WAITING_SECONDS
from keyquorum_core.operators.roster import Roster, sign_roster
from keyquorum_core.operators.roster_entries import Operator
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.release.policy import RetainedTime
from keyquorum_custodian.trust.operator_recovery import OperatorRecovery
from keyquorum_custodian.trust.roster_files import install, read_next
from tests.support.custodian import PASSPHRASE, Committee

__all__ = [
    "announce_all",
    "install_everywhere",
    "next_roster",
    "offline",
    "renew_documents",
    "sign_all",
    "wait_a_week",
]


def next_roster(committee: Committee, *people: LoadedKeys, **changes: object) -> bytes:
    """The version after the committee's roster, with these operators, signed by them alone."""
    old, now = committee.roster, int(committee.clock())
    members: dict[str, object] = {
        "version": old.version + 1,
        "previous": old.digest,
        "first_roster": old.cluster_id,
        "issued_at": now,
        "expires_at": now + 365 * 86400,
        "operators": tuple(Operator(each.name, each.identity.public) for each in people),
        "operator_threshold": len(people),
    }
    roster = dataclasses.replace(old, **{**members, **changes})  # type: ignore[arg-type]
    return sign_roster(roster, [each.identity for each in people])


@contextmanager
def offline(committee: Committee, custodian: str) -> Iterator[OperatorRecovery]:
    """Open only the keystore, like the command does with ``--offline --yes``. The keystore must not be open already."""
    store = Keystore.open(load_config(committee.directory(custodian)).keystore, PASSPHRASE)
    try:
        yield OperatorRecovery(store, RetainedTime(committee.clock, store), lambda _now: None)
    finally:
        store.close()


def announce_all(committee: Committee, envelope: bytes, names: Iterable[str]) -> None:
    for name in names:
        with offline(committee, name) as recovery:
            recovery.announce(envelope)


def sign_all(committee: Committee, envelope: bytes, names: Iterable[str]) -> bytes:
    """Sign the envelope at each of these custodians in turn."""
    for name in names:
        with offline(committee, name) as recovery:
            envelope = recovery.sign(envelope)
    return envelope


def renew_documents(folder: Path, people: Iterable[LoadedKeys], now: int) -> None:
    """The next version of each document in a folder, with the same body, signed by the new operators."""
    for file in folder.glob("*.json"):
        known = peek_bulletin(file.read_bytes())
        made = dataclasses.replace(known, version=known.version + 1, issued_at=now, expires_at=now + 365 * 86400)
        file.write_bytes(sign_bulletin(made, [each.identity for each in people]))


def install_everywhere(committee: Committee, envelope: bytes, *people: LoadedKeys) -> Roster:
    """Install the roster and the new operators' documents at every custodian. No custodian may be open."""
    assert not committee.nodes
    for name in committee.ids:
        folder = committee.directory(name)
        found = read_next(folder, envelope)
        install(found)
        renew_documents(folder / "bulletins", people, int(committee.clock()))
    committee.roster, committee.roster_envelope = found.roster, envelope
    committee.operator, committee.further_operators = people[0], list(people[1:])
    return found.roster


def wait_a_week(directory: Path, passphrase: str = PASSPHRASE) -> None:
    """Make a stopped custodian's announcement a week older. This is for processes, whose clock the test cannot move."""
    store = Keystore.open(load_config(directory).keystore, passphrase)
    table = "operator_recoveries"
    ((sealed, at),) = store.select("SELECT sealed, announced_at FROM operator_recoveries")
    earlier = int(str(at)) - WAITING_SECONDS
    payload = store.unseal_row(sealed, table, str(at))
    with store.transaction():
        values = earlier, store.seal_row(payload, table, str(earlier))
        store.change("UPDATE operator_recoveries SET announced_at = ?, sealed = ?", *values)
    store.close()
