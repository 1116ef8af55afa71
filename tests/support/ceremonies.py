"""Runs whole ceremonies among custodians in this process, step by step, like an honest coordinator.

Each step is a separate method. Between any two steps, a test can stop, repeat a step, alter a message or restart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from keyquorum_core.ceremony import make as ceremony
from keyquorum_core.ceremony.make import EpochCertificate
from keyquorum_core.ceremony.parts import SealedPart, co_holders
from keyquorum_core.ceremony.plan import PLAN_TYPE, CeremonyPlan, OrderedBy, unsigned_plan
from keyquorum_core.ceremony.states import CeremonyKind
from keyquorum_core.crypto.signing import merge, peek_payload, sign_many
from keyquorum_core.derivation import root
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_custodian.ceremonies.make import ShareStepAnswer

if TYPE_CHECKING:
    from tests.support.custodian import Committee

__all__ = [
    "Destroy",
    "Make",
    "Rebuild",
    "addressed",
    "certificate_of",
    "derived",
    "derived_by_holders",
    "free_epoch",
    "leave_behind",
    "order",
    "refused",
]

CONTEXT = b"c" * 32


def order(committee: Committee, plan: CeremonyPlan) -> bytes:
    """Return the plan's envelope, signed by all operators. It is unsigned if the key's policy orders the ceremony."""
    if plan.ordered_by is OrderedBy.POLICY:
        return unsigned_plan(plan)
    return sign_many([each.identity for each in committee.operators], PLAN_TYPE, plan.to_payload())


def addressed(shared: Iterable[ShareStepAnswer], to: str) -> list[SealedPart]:
    """The sealed parts that go to one custodian."""
    return [part for each in shared for part in each.parts if part.to == to]


def certificate_of(committee: Committee, key_id: str, epoch: int) -> tuple[bytes, EpochCertificate]:
    """Return an epoch's certificate from any open custodian that has it."""
    for node in committee.nodes.values():
        row = node.keystore.epoch(key_id, epoch)
        if row is not None:
            payload = peek_payload(row.certificate, ceremony.CERTIFICATE_TYPE, "it", ceremony.MAX_CERTIFICATE)
            return row.certificate, EpochCertificate.parse(payload)
    raise LookupError(f"{key_id} epoch {epoch}")


def free_epoch(committee: Committee, key_id: str) -> int:
    """The first epoch number of a key that no custodian signed a certificate for."""
    return 1 + max(node.keystore.signed_epoch(key_id) for node in committee.nodes.values())


class Make:
    """A *generate* ceremony, or *rotate* for a later epoch.

    ``present`` names the participants; the default is all open custodians.
    """

    def __init__(
        self, committee: Committee, plan: CeremonyPlan | None = None, *, present: Sequence[str] | None = None
    ) -> None:
        self.committee = committee
        self.plan = plan or committee.plan()
        self.envelope = order(committee, self.plan)
        self.id = self.plan.ceremony_id
        self.present = tuple(committee.open_all() if present is None else present)
        self.keys: dict[str, bytes] = {}
        self.shared: dict[str, ShareStepAnswer] = {}
        self.commitments: dict[str, bytes] = {}
        self.signed: dict[str, bytes] = {}
        self.certificate = b""

    @classmethod
    def rotate(
        cls, committee: Committee, key_id: str, *, present: Sequence[str] | None = None, **changes: object
    ) -> Make:
        """The next epoch of a key."""
        newest = max(row.epoch for node in committee.nodes.values() for row in node.keystore.epochs(key_id))
        _, before = certificate_of(committee, key_id, newest)
        members: dict[str, Any] = {
            "epoch": newest + 1,
            "suite": before.plan.suite,
            "kind": CeremonyKind.ROTATE,
            "certificate": before.digest,
            "policy": before.plan.policy,
        }
        plan = committee.plan(key_id, **{**members, **changes})
        return cls(committee, plan, present=present)

    def propose(self) -> Make:
        for name in self.present:
            if name not in self.keys:
                self.propose_one(name)
        return self

    def propose_one(self, name: str) -> bytes:
        self.keys[name] = self.committee.open(name).ceremonies.propose(self.envelope).statement
        return self.keys[name]

    def share(self) -> Make:
        self.propose()
        for name in self.present:
            if name not in self.shared:
                self.share_one(name)
        return self

    def share_one(self, name: str) -> ShareStepAnswer:
        keys = [self.keys[each] for each in self.present]
        self.shared[name] = self.committee.open(name).ceremonies.share(self.id, keys)
        return self.shared[name]

    @property
    def headers(self) -> list[bytes]:
        return [self.shared[name].header for name in self.present]

    def parts(self, to: str) -> list[SealedPart]:
        return addressed((self.shared[name] for name in self.present), to)

    def deliver(self) -> Make:
        self.share()
        for name in self.present:
            if name not in self.commitments:
                self.deliver_one(name)
        return self

    def deliver_one(self, name: str) -> bytes:
        node = self.committee.open(name)
        self.commitments[name] = node.ceremonies.deliver(self.id, self.headers, self.parts(name))
        return self.commitments[name]

    def confirm(self) -> Make:
        self.deliver()
        for name in self.present:
            if name not in self.signed:
                self.confirm_one(name)
        self.certificate = merge([self.signed[name] for name in self.present], max_bytes=ceremony.MAX_CERTIFICATE)
        return self

    def confirm_one(self, name: str) -> bytes:
        node = self.committee.open(name)
        self.signed[name] = node.ceremonies.confirm(self.id, [self.commitments[each] for each in self.present])
        return self.signed[name]

    def activate(self) -> bytes:
        """Run the ceremony to its end and return the certificate."""
        self.confirm()
        if self.committee.roster.cluster_id:
            self.commit(self.certificate)
        for name in self.present:
            self.activate_one(name)
        return self.certificate

    def commit(self, change: bytes) -> None:
        self.committee.commit(change)

    def activate_one(self, name: str) -> None:
        self.committee.open(name).ceremonies.activate(self.id, self.certificate)

    def cancel(self) -> None:
        for node in self.committee.nodes.values():
            node.ceremonies.cancel(self.id)


def leave_behind(committee: Committee, name: str, key_id: str = "key-1") -> Make:
    """Rotate the key, but leave ``name`` without the new epoch.

    All custodians sign the certificate, then ``name`` is told to cancel. A committed certificate activates the epoch
    even then, so in a cluster whose ledger commits changes, ``name`` also loses its seeds.
    """
    make = Make.rotate(committee, key_id).confirm()
    node = committee.open(name)
    node.ceremonies.cancel(make.id)
    if committee.roster.cluster_id:
        with node.keystore.transaction():
            node.keystore.drop_secrets(make.id)
        node.keystore.scrub()
        committee.commit(make.certificate)
    for other in make.present:
        if other != name:
            make.activate_one(other)
    return make


class Rebuild:
    """A *repair* ceremony for ``target``, or a *replace* ceremony if the plan has that kind."""

    def __init__(self, committee: Committee, key_id: str, epoch: int, target: str, **changes: object) -> None:
        self.committee = committee
        self.certificate, found = certificate_of(committee, key_id, epoch)
        members = {
            "kind": CeremonyKind.REPAIR,
            "certificate": found.digest,
            "target": target,
            "policy": found.plan.policy,
            "quorum": found.plan.quorum,
        }
        self.plan = committee.plan(key_id, epoch, found.plan.suite, **{**members, **changes})
        self.envelope = order(committee, self.plan)
        self.id = self.plan.ceremony_id
        self.target = target
        self.previous_owners = tuple(
            name
            for name in co_holders(found.plan.quorum, target)
            if name in committee.nodes and committee.nodes[name].keystore.epoch(key_id, epoch) is not None
        )
        self.rosters: list[bytes] = []
        self.request = b""
        self.gifts: list[tuple[bytes, SealedPart]] = []

    def propose(self) -> Rebuild:
        for name in (self.target, *self.previous_owners):
            self.propose_one(name)
        return self

    def propose_one(self, name: str) -> None:
        node = self.committee.open(name)
        proposed = node.ceremonies.propose(self.envelope, self.certificate, self.rosters)
        if name == self.target:
            self.request = proposed.statement

    def give(self) -> Rebuild:
        self.propose()
        self.gifts = [self.give_one(name) for name in self.previous_owners]
        return self

    def give_one(self, name: str) -> tuple[bytes, SealedPart]:
        statement, sealed = self.committee.open(name).ceremonies.give(self.id, self.request)
        return statement, SealedPart(name, self.target, sealed)

    def restore(self) -> bytes:
        """Run the ceremony to its end and return the receipt."""
        self.give()
        return self.restore_one()

    def restore_one(self) -> bytes:
        return self.committee.open(self.target).ceremonies.restore(self.id, self.certificate, self.gifts)


class Destroy:
    """*destroy* of one epoch at every custodian."""

    def __init__(self, committee: Committee, key_id: str, epoch: int, **changes: object) -> None:
        self.committee = committee
        _, found = certificate_of(committee, key_id, epoch)
        members = {
            "kind": CeremonyKind.DESTROY,
            "certificate": found.digest,
            "policy": found.plan.policy,
            "quorum": found.plan.quorum,
        }
        self.plan = committee.plan(key_id, epoch, found.plan.suite, **{**members, **changes})
        self.envelope = order(committee, self.plan)
        self.id = self.plan.ceremony_id
        self.consents: dict[str, bytes] = {}

    def approve(self) -> Destroy:
        """Every custodian is asked, and its admin agrees."""
        for name in self.committee.ids:
            approve(self.committee, name, self.envelope)
        return self

    def propose(self) -> Destroy:
        for name in self.committee.ids:
            self.propose_one(name)
        return self

    def propose_one(self, name: str) -> None:
        self.consents[name] = self.committee.open(name).ceremonies.propose(self.envelope).statement

    @property
    def erasure(self) -> bytes:
        """The change that the consents given so far have signed."""
        return merge(list(self.consents.values()))

    def erase(self) -> dict[str, bytes]:
        """Run the ceremony to its end and return the receipts."""
        self.propose()
        if self.committee.roster.cluster_id:
            self.commit(self.erasure)
        return {name: self.erase_one(name) for name in self.committee.ids}

    def commit(self, change: bytes) -> None:
        self.committee.commit(change)

    def erase_one(self, name: str) -> bytes:
        return self.committee.open(name).ceremonies.erase(self.id, list(self.consents.values()))


def approve(committee: Committee, name: str, envelope: bytes, certificate: bytes = b"") -> None:
    """Propose a ceremony to a custodian, and approve it as its admin."""
    from keyquorum_core.errors import Reason, StateError

    ceremonies = committee.open(name).ceremonies
    try:
        ceremonies.propose(envelope, certificate)
    except StateError as error:
        if error.reason is not Reason.APPROVAL:
            raise
        request = error.details["request"]
        (row,) = [each for each in ceremonies.approvals.pending() if each.request_id == request]
        ceremonies.approvals.decide(request, row.subject, approve=True)


def twisted(shared: ShareStepAnswer, **changes: Any) -> ShareStepAnswer:
    """Return a copy of ``shared`` with some fields replaced."""
    return replace(shared, **changes)


def derived(committee: Committee, epoch: int, key_id: str = "key-1", *, by: Sequence[str] = ()) -> bytes:
    """Return the key that these custodians, by default all, derive. Asserts that the holders of each seed agree."""
    together: dict[int, bytes] = {}
    for name in by or committee.ids:
        for index, value in committee.open(name).epochs.active(key_id, epoch).contributions(CONTEXT).items():
            assert together.setdefault(index, value) == value, (name, index)
    return root(together, CONTEXT)


def derived_by_holders(committee: Committee, epoch: int, key_id: str = "key-1") -> bytes:
    """Like :func:`derived`, but uses only the custodians at which the epoch is active."""
    together: dict[int, bytes] = {}
    for name in committee.ids:
        try:
            held = committee.open(name).epochs.active(key_id, epoch)
        except KeyquorumError:
            continue
        for index, value in held.contributions(CONTEXT).items():
            assert together.setdefault(index, value) == value, (name, index)
    assert together, "nobody has it in use"
    return root(together, CONTEXT)


def refused(reason: Reason, call: Callable[..., Any], *arguments: Any) -> KeyquorumError:
    """Assert that the call is refused for this reason, and return the error."""
    with pytest.raises(KeyquorumError) as caught:
        call(*arguments)
    assert caught.value.reason is reason, caught.value
    return caught.value
