"""Finds the subjects that an operator's text means, before the operator revokes one (docs/spec/revocations.md)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import JOB_ID, MAX_INTEGER, SHA256_HEX
from keyquorum_core.operators.bulletin import BulletinKind
from keyquorum_core.subjects import INEFFECTIVE_SUBJECT, MAX_FOUND, KnownSubject, find, is_beginning
from keyquorum_core.workloads import KEYS_SUBJECT
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.node import CustodianNode

_RECENT: Final = "number >= coalesce((SELECT number FROM releases ORDER BY number DESC LIMIT 1 OFFSET 100000), 0)"
"""No release is answered while this custodian searches."""


def subjects(node: CustodianNode, asked: str) -> tuple[str, ...]:
    """``asked`` is ``TARGET TEXT``."""
    if asked == INEFFECTIVE_SUBJECT:
        return node.ineffective_entries.sentences()
    target, _, text = asked.partition(" ")
    if target == KEYS_SUBJECT:
        issuer, _, fetcher = text.partition(" ")
        return node.issuer_keys.key_ids(issuer, fetcher)
    return find(text, _SOURCES[target](node, text)) if target in _SOURCES else ()


def _owners(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    # A name never means its heir: who revokes someone that has left must not stop the one who took over.
    for name, identity in node.owners.all().items():
        # An owner could take the fingerprint of another identity as its name.
        yield KnownSubject.owner(identity) if SHA256_HEX.fullmatch(name) else KnownSubject.owner(identity, name)


def _released(node: CustodianNode, before: str, beginning: str, length: int) -> Iterator[KnownSubject]:
    """The values of this ``length`` that follow the text ``before`` in the recent leaves, which are canonical JSON."""
    # Each value counts once. Many releases to one worker could hide another whose digest begins alike.
    value = "DISTINCT substr(leaf, instr(leaf, ?) + ?, ?)"
    query = f"SELECT {value} FROM releases WHERE {_RECENT} AND instr(leaf, ?) LIMIT {MAX_FOUND}"  # noqa: S608
    sought = (before + beginning).encode()
    return (
        KnownSubject(blob(each).decode())
        for (each,) in node.keystore.select(query, sought, len(before), length, sought)
    )


def _jobs(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    if JOB_ID.fullmatch(text):
        yield from _released(node, '"job_id":"', text, len(text))


def _workers(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    if is_beginning(text):
        yield from _released(node, '"recipient":"worker","recipient_sha256":"', text, 64)
        # A lease stays for a day after the records of its releases are pruned.
        query = f"SELECT DISTINCT recipient_sha256 FROM leases WHERE instr(recipient_sha256, ?) = 1 LIMIT {MAX_FOUND}"  # noqa: S608
        yield from (KnownSubject(str(worker)) for (worker,) in node.keystore.select(query, text))
    yield from (KnownSubject(each.removeprefix("worker:")) for each in _quarantined(node) if each.startswith("worker:"))


def _versions[T](node: CustodianNode, kind: BulletinKind[T]) -> Iterator[T]:
    # In a replaced document, a name can mean another machine or image. A lift would bring that one back.
    versions = node.bulletins.known(kind)
    if versions.committed_upcoming is None and versions.last is not None:
        yield versions.last.value
    # The coordinator could ask only custodians whose review is late, and so have a replaced chip or image revoked.
    yield from (each.value for each in versions.upcoming)


def _hardware(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    for inventory in _versions(node, INVENTORY):
        yield from (KnownSubject(str(each), (machine.name,)) for each, machine in inventory.machines.items())
    yield from (KnownSubject(each) for each in _quarantined(node) if not each.startswith("worker:"))


def _quarantined(node: CustodianNode) -> Iterator[str]:
    return (subject for each in node.quarantine.entries() for subject in each.subjects)


def _measurements(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    for reference in _versions(node, REFERENCE_VALUES):
        yield from (KnownSubject(f"{kind}:{value}", (name,)) for kind, name, value in reference.measurements())


def _policies(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    if digest := node.bulletins.digest("policy"):
        yield KnownSubject(digest)
    for topic in (Topic("policy"), Topic("policy", "coordinator")):
        size = MAX_INTEGER
        while (found := node.changes.at(topic.tag, size)) is not None:
            yield KnownSubject(found.digest)
            size = found.index
    query = f"SELECT DISTINCT policy_sha256 FROM releases WHERE {_RECENT} AND policy_sha256 <> ''"  # noqa: S608
    yield from (KnownSubject(str(digest)) for (digest,) in node.keystore.select(query))


def _rosters(node: CustodianNode, text: str) -> Iterator[KnownSubject]:
    rows = node.keystore.select("SELECT digest, version FROM rosters")
    return (KnownSubject(str(digest), (str(version),)) for digest, version in rows)


_SOURCES: Final[dict[str, Callable[[CustodianNode, str], Iterator[KnownSubject]]]] = {
    "job": _jobs,
    "owner": _owners,
    "worker": _workers,
    "hardware": _hardware,
    "measurement": _measurements,
    "policy": _policies,
    "roster": _rosters,
}
