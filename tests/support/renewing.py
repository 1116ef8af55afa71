"""Renews a custodian's keys, with the steps of its own operator and of the cluster's operators."""

from __future__ import annotations

import shutil
from pathlib import Path

from keyquorum_custodian.node import CustodianNode, open_node
from keyquorum_custodian.renewal import Renewal, prepare
from tests.support.custodian import PASSPHRASE, Committee
from tests.support.scenes.restoring import enrol

__all__ = ["NEXT", "copied", "open_copy", "prepared", "renew"]

NEXT = "next-"


def prepared(committee: Committee, name: str, *, again: bool = False) -> Renewal:
    """Prepare new keys at the custodian."""
    node = committee.open(name)
    return prepare(node.config, node.keystore, node.roster, int(committee.clock()), again=again)


def renew(committee: Committee, name: str) -> Renewal:
    """Make new keys and the next roster, and reopen the custodians under that roster."""
    made = prepared(committee, name)
    was_open = list(committee.nodes)
    committee.close()
    enrol(committee, made.card.custodian, NEXT)
    for each in was_open:
        committee.open(each)
    return made


def copied(committee: Committee, name: str, to: Path) -> Path:
    """A thief's copy of the custodian's folder, as it is on the disk."""
    was_open = committee.nodes.pop(name, None)
    if was_open is not None:
        was_open.close()
    shutil.copytree(committee.directory(name), to)
    if was_open is not None:
        committee.open(name)
    return to


def open_copy(committee: Committee, folder: Path) -> CustodianNode:
    """Open a stolen copy, like a thief who knows the passphrase."""
    return open_node(folder, PASSPHRASE, clock=committee.clock)
