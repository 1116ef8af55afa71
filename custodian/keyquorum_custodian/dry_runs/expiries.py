"""What keeps this custodian from releasing now, and what will on which date. It signs both in its description."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keyquorum_core.attestation.inventory import INVENTORY
from keyquorum_core.attestation.reference import REFERENCE_VALUES
from keyquorum_core.changes import transfers
from keyquorum_core.changes.owners import Notice
from keyquorum_core.errors import KeyquorumError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_custodian.node import CustodianNode
from keyquorum_protos.v1 import custodian_pb2 as pb

MAX_ENDS: Final = 256
_NOTHING: Final = "nothing is released"
_NO_WORKERS: Final = "workers get no keys"
_CONSEQUENCES: Final = {
    "policy": _NOTHING,
    "revocations": _NOTHING,
    "export-list": "nothing is released if the policy reads this list",
    "sanctions-list": "nothing is released if the policy reads this list",
    ADMITTED.name: "owners who joined with `keyquorum join` get nothing",
    REFERENCE_VALUES.name: _NO_WORKERS,
    INVENTORY.name: _NO_WORKERS,
    "issuers": "workloads get no keys",
}
_RENEW: Final = "Operators renew it with `keyquorum cluster apply`, or with `keyquorum bulletin renew`."
_UPGRADE: Final = "Upgrade these machines, or sign reference values with a later `until`: `keyquorum cluster apply`."
_INSTALL: Final = "The custodian's admin accepts it with `keyquorum-custodian review`, or `approve`."
_NEXT_ROSTER: Final = "Operators sign the next one with `keyquorum cluster apply`."
_MAX_WAITING: Final = 64
"""Any owner can begin waiting periods. They must not push the documents out of the list."""
_AFTER_WAITING: Final = {
    transfers.KIND: (
        "the new owner acts for the name, and the old keys and the grants to them stop working",
        "To stop it, the owner or the operators run `keyquorum identity cancel`.",
    ),
    Notice.KIND: (
        "the released epochs can be erased, and small secrets under them are then lost",
        "To stop it, the owner runs `keyquorum secret oldest` with that epoch.",
    ),
}


def obstacle(node: CustodianNode) -> str:
    """Why this custodian releases nothing. Empty if a request could pass."""
    if node.restoration.waits_for:
        return node.restoration.waits_for
    if clock_problem := node.policy.clock_problem():
        return clock_problem
    problem = node.keystore.problem
    if problem is not None:
        return _words(problem)
    try:
        node.reader.rivals.require_none()
        if (needed := node.changes.needed_roster()) is not None and int(node.clock()) > node.current_until:
            return f"its admin has not accepted roster {needed.version} in time"
        node.gate.dry_run().require_ready()
    except KeyquorumError as error:
        return _words(error)
    return ""


def has_had_workers(node: CustodianNode) -> bool:
    """False in a cluster that serves only owners: no inventory was ever accepted here, and the ledger has none."""
    versions = node.bulletins.known(INVENTORY)
    return bool(versions.version or versions.expected or versions.committed_digest)


def obstacle_for_workers(node: CustodianNode) -> str:
    """Why it accepts no evidence. Empty if it could, or if the cluster has no workers."""
    if not has_had_workers(node):
        return ""
    try:
        node.bulletins.get(REFERENCE_VALUES)
        node.bulletins.get(INVENTORY)
    except KeyquorumError as error:
        return _words(error)
    return ""


def ends(node: CustodianNode) -> list[pb.End]:
    """The ends of its documents, of what they accept for a time, of waiting periods and of collateral, in order."""
    return sorted(_ends(node), key=lambda each: each.at)[:MAX_ENDS]


def waiting_roster_expiries(node: CustodianNode) -> Iterator[pb.End]:
    """When a decided roster that is not installed stops all releases."""
    if (needed := node.changes.needed_roster()) is not None:
        what, at = f"the time to install roster {needed.version}", node.current_until + 1
        yield pb.End(kind="document", what=what, at=at, then=_NOTHING, remedy=_INSTALL)
    if (later := node.changes.later_committed_roster()) is not None and later.expires_at < node.roster.expires_at:
        what = f"roster, version {later.version}"
        yield pb.End(kind="document", what=what, at=later.expires_at, then=_NOTHING, remedy=_NEXT_ROSTER)


def _ends(node: CustodianNode) -> Iterator[pb.End]:
    yield from waiting_roster_expiries(node)
    for document in node.bulletins.first_to_end():
        yield pb.End(
            kind="document",
            what=f"{document.kind.replace('-', ' ')}, version {document.version}",
            at=document.expires_at,
            then=_CONSEQUENCES.get(document.kind, "requests that need it are refused"),
            remedy=_RENEW,
        )
    reference = node.bulletins.accepted(REFERENCE_VALUES)
    for what, until in () if reference is None else reference.value.grace_periods:
        then = "workers that still need it lose their leases, and get no keys"
        yield pb.End(kind="grace", what=f"grace period of {what}", at=until + 1, then=then, remedy=_UPGRADE)
    for at, kind, words in node.waiting.due(_MAX_WAITING):
        then, remedy = _AFTER_WAITING.get(kind, ("the change takes effect", "Its signer can cancel it."))
        yield pb.End(kind="waiting", what=f"the waiting period [{words}]", at=at, then=then, remedy=remedy)
    first_of_kind = {each.kind: each for each in reversed(node.collateral.spans())}
    for span in first_of_kind.values():
        then, remedy = "workers that need it get no keys", "Check `keyquorum collateral refresh`."
        yield pb.End(kind="collateral", what=span.what, at=span.expires_at, then=then, remedy=remedy)


def _words(error: KeyquorumError) -> str:
    return f"{error.reason}: {error.message}"
