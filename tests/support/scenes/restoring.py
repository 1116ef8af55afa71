"""Destroys a custodian and restores it from a backup, with the steps of its admin and the cluster's operators."""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Iterable
from unittest import mock

from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.operators.roster import sign_roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_custodian.backup.create import write_backup
from keyquorum_custodian.backup.history import History
from keyquorum_custodian.backup.restore import RestoredCustodian, restore
from keyquorum_custodian.config import load_config
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.node import CustodianNode
from keyquorum_custodian.trust.owners import load_operators
from tests.support.custodian import PASSPHRASE, Committee, equip

__all__ = ["KEY", "all_say", "approve", "back_up", "back_up_without_changes", "enrol", "restored", "wreck_and_restore"]

KEY = RecipientKey.generate()


def back_up(committee: Committee, custodian: str, recipients: Iterable[RecipientKey] = (KEY,)) -> bytes:
    """The backup of a custodian, open in this process or on disk."""
    config = load_config(committee.directory(custodian))
    node = committee.nodes.get(custodian)
    store = node.keystore if node is not None else Keystore.open(config.keystore, PASSPHRASE)
    sink = io.BytesIO()
    try:
        write_backup(sink, store, config, [each.public for each in recipients], int(committee.clock()))
    finally:
        if node is None:
            store.close()
    return sink.getvalue()


def back_up_without_changes(committee: Committee, custodian: str) -> bytes:
    """As release 0.3 made it, so the restored custodian does not know what was decided."""
    with mock.patch.object(History, "records", return_value=()):
        return back_up(committee, custodian)


def restored(committee: Committee, custodian: str, backup: bytes) -> RestoredCustodian:
    """Restore the backup into the custodian's folder. The old folder is first moved to ``ID.old``."""
    folder, operators = committee.directory(custodian), committee.folder / "operators.json"
    if folder.exists():
        folder.rename(folder.with_name(f"{custodian}.old"))
    return restore(
        io.BytesIO(backup),
        KEY,
        folder,
        PASSPHRASE,
        load_operators(operators),
        operators.read_bytes(),
        now=int(committee.clock()),
        opslimit=1,
        memlimit=8 << 10,
    )


def enrol(committee: Committee, card: RosterCustodian, prefix: str = "") -> None:
    """Write the next roster, with ``card`` in place of that custodian's old card, to every folder.

    No custodian may be open. ``prefix`` is the prefix of the card's keys in the custodian's keystore.
    """
    assert not committee.nodes
    old = committee.roster
    committee.roster = dataclasses.replace(
        old,
        version=old.version + 1,
        previous=old.digest,
        first_roster=old.cluster_id,
        custodians=tuple(card if each.id == card.id else each for each in old.custodians),
    )
    committee.roster_envelope = sign_roster(committee.roster, [each.identity for each in committee.operators])
    (committee.folder / "roster.json").write_bytes(committee.roster_envelope)
    config = load_config(committee.directory(card.id))
    store = Keystore.open(config.keystore, committee.secrets.get(card.id, PASSPHRASE), module=config.pkcs11_module)
    committee.ledger.witnesses[card.id] = store.cosigner(card.witness_key.name, prefix)
    store.close()
    for custodian_id in committee.ids:
        equip(committee.folder, custodian_id, committee.owner.name)
        rosters = committee.directory(custodian_id) / "rosters"  # for custodians that missed several versions
        rosters.mkdir(exist_ok=True)
        (rosters / f"{committee.roster.version}.json").write_bytes(committee.roster_envelope)


def wreck_and_restore(committee: Committee, custodian: str, backup: bytes = b"") -> RestoredCustodian:
    """Back up (unless ``backup`` is given), destroy, restore, and enrol the new card. Leaves all custodians closed."""
    backup = backup or back_up(committee, custodian)
    committee.close()
    made = restored(committee, custodian, backup)
    enrol(committee, made.card.custodian)
    return made


def approve(node: CustodianNode) -> None:
    """Approve the restore as the custodian's admin."""
    (row,) = node.ceremonies.approvals.pending()
    assert row.kind == "restore"
    node.ceremonies.approvals.decide(row.request_id, row.subject, approve=True)


def all_say(committee: Committee, subject: str, nonce: bytes, *names: str) -> list[bytes]:
    """What these custodians (all the others, by default) testify."""
    asked = names or [name for name in committee.ids if name != subject]
    return [committee.open(name).restoration.testify(subject, nonce, {})[0] for name in asked]
