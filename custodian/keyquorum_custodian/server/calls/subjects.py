"""Finds the subjects that an operator's text means, before the operator revokes one (docs/spec/revocations.md)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.changes.topics import Topic
from keyquorum_core.encoding.names import JOB_ID, MAX_INTEGER
from keyquorum_core.operators.bulletin import BulletinKind
from keyquorum_core.release.protocol import Leaf
from keyquorum_core.subjects import MAX_FOUND, Known, find, is_beginning
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.node import Node

__all__ = ["subjects"]

T = TypeVar("T")
_RECENT: Final = "number > (SELECT max(number) FROM releases) - 100000"
"""No release is answered while this custodian searches."""


def subjects(node: Node, asked: str) -> tuple[str, ...]:
    """``asked`` is ``TARGET TEXT``."""
    target, _, text = asked.partition(" ")
    return find(text, _SOURCES[target](node, text)) if target in _SOURCES else ()


def _owners(node: Node, text: str) -> Iterator[Known]:
    # A name never means its heir: who revokes someone that has left must not stop the one who took over.
    return (Known.owner(identity, name) for name, identity in node.owners.all().items())


def _leaves(node: Node, member: str, beginning: str) -> Iterator[Leaf]:
    query = f"SELECT leaf FROM releases WHERE {_RECENT} AND instr(leaf, ?) LIMIT {MAX_FOUND}"  # noqa: S608
    return (Leaf.parse(blob(leaf)) for (leaf,) in node.keystore.select(query, f'"{member}":"{beginning}'.encode()))


def _jobs(node: Node, text: str) -> Iterator[Known]:
    if JOB_ID.fullmatch(text):
        yield from (Known(each.job_id) for each in _leaves(node, "job_id", text))


def _workers(node: Node, text: str) -> Iterator[Known]:
    if is_beginning(text):
        leaves = _leaves(node, "recipient_sha256", text)
        yield from (Known(each.recipient_sha256) for each in leaves if each.recipient == "worker")
    yield from (Known(each.removeprefix("worker:")) for each in _quarantined(node) if each.startswith("worker:"))


def _versions(node: Node, kind: BulletinKind[T]) -> Iterator[T]:
    if (accepted := node.bulletins.last(kind)) is not None:
        yield accepted
    # The coordinator could ask only custodians whose review is late, and so have a replaced chip or image revoked.
    yield from (each.value for each in node.bulletins.upcoming(kind))


def _hardware(node: Node, text: str) -> Iterator[Known]:
    for inventory in _versions(node, INVENTORY):
        yield from (Known(str(each), (machine.name,)) for each, machine in inventory.machines.items())
    yield from (Known(each) for each in _quarantined(node) if not each.startswith("worker:"))


def _quarantined(node: Node) -> Iterator[str]:
    return (subject for each in node.quarantine.entries() for subject in each.subjects)


def _measurements(node: Node, text: str) -> Iterator[Known]:
    for reference in _versions(node, REFERENCE_VALUES):
        yield from (Known(f"{kind}:{value}", (name,)) for kind, name, value in reference.measurements())


def _policies(node: Node, text: str) -> Iterator[Known]:
    if digest := node.bulletins.digest("policy"):
        yield Known(digest)
    for topic in (Topic("policy"), Topic("policy", "coordinator")):
        size = MAX_INTEGER
        while (found := node.changes.at(topic.tag, size)) is not None:
            yield Known(found.digest)
            size = found.index
    query = f"SELECT DISTINCT policy_sha256 FROM releases WHERE {_RECENT} AND policy_sha256 <> ''"  # noqa: S608
    yield from (Known(str(digest)) for (digest,) in node.keystore.select(query))


def _rosters(node: Node, text: str) -> Iterator[Known]:
    rows = node.keystore.select("SELECT digest, version FROM rosters")
    return (Known(str(digest), (str(version),)) for digest, version in rows)


_SOURCES: Final[dict[str, Callable[[Node, str], Iterator[Known]]]] = {
    "job": _jobs,
    "owner": _owners,
    "worker": _workers,
    "hardware": _hardware,
    "measurement": _measurements,
    "policy": _policies,
    "roster": _rosters,
}
