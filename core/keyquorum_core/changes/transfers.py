"""The changes that pass an owner's name, with its data sets, grants and services, to a new owner
(docs/spec/transfer.md).

Keys and digests depend on the name and on the identity that sealed the data, so both stay as they are. A transfer only
*retires* an identity, and names the owner that acts in its place from then on. That owner must accept it, and a waiting
period must pass. Successive transfers form a *chain*, in which each transfer is a *step*.

Each rule that follows a chain is a :data:`Walk`. So the same code runs in a custodian, which has the ledger, and in a
client or coordinator, which asks a quorum.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple, cast

from keyquorum_core.changes import waiting
from keyquorum_core.changes.derived_entries import (
    first_named,
    renamed,
    require_not_revoked,
    require_roster_not_revoked,
    revoked_roster,
)
from keyquorum_core.changes.state import (
    Effect,
    InForce,
    LedgerState,
    require_in_time,
    require_predecessor,
    roster_in_force,
    value_of_topic,
)
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.encoding.names import PRINCIPAL
from keyquorum_core.encoding.record_fields import Bool, Sha256, check_members, read_members, text, write_members
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin, verify_bulletin
from keyquorum_core.operators.roster import Roster

if TYPE_CHECKING:
    from keyquorum_core.changes.agreement import StatedChange

KIND: Final = "transfer"
ACCEPTANCE: Final = "acceptance"
_MAX_ENVELOPE: Final = 1 << 20
_MAX_ACCEPTANCE: Final = 32 << 10
"""The limit is small because an acceptance needs only one identity and one signature."""

type Walk[T] = Generator[Topic, str, T]
"""A generator that yields each topic that it needs, and is sent its value, which is empty if the topic is not set.

:func:`follow` and :func:`follow_stated` run it.
"""


def transfer_topic(fingerprint: str) -> Topic:
    """Return the topic with the transfers of an identity. Only its newest change can wait."""
    return Topic(KIND, fingerprint)


def acceptance_topic(digest: str) -> Topic:
    """Return the topic in which the new owner accepts the transfer with this digest."""
    return Topic(ACCEPTANCE, digest)


@lru_cache(maxsize=256)  # each release asks about its owner
def retired(fingerprint: str) -> Topic[CompletedTransfer | None]:
    """Return the derived entry of an identity whose transfer has taken effect."""
    return Topic("retired", fingerprint, parse=CompletedTransfer.parse)


@lru_cache(maxsize=256)
def transferred(name: str) -> Topic[str]:
    """Return the derived entry with the fingerprint at which the chain to this name's present owner begins."""
    return Topic("transferred", name)


class TransferChain(NamedTuple):
    """The fingerprints at which a chain of transfers began and ended."""

    first: str = ""
    last: str = ""

    def __str__(self) -> str:
        return f"{self.first} {self.last}"

    @staticmethod
    def parse(text: str) -> TransferChain:
        first, _, last = text.partition(" ")
        return TransferChain(first, last)


def displaced(fingerprint: str) -> Topic[TransferChain]:
    """Return the derived entry that records which chain this identity's chain replaced in :func:`transferred`, as it
    was then.
    """
    return Topic("displaced", fingerprint, parse=TransferChain.parse)


def recovered(name: str) -> Topic:
    """Return the derived entry of the last transfer of this name that operators ordered."""
    return Topic("recovered", name)


def new_owners_name(fingerprint: str) -> Topic[str]:
    """Return the derived entry with the name under which this identity has inherited.

    No transfer can give it another name of its own.
    """
    return Topic("heir", fingerprint)


@dataclass(frozen=True, slots=True)
class CompletedTransfer:
    """A transfer that has taken effect. ``owner`` was the name of the retired identity."""

    owner: str
    heir: str
    heir_fingerprint: str
    by_operators: bool

    def __str__(self) -> str:
        return f"{self.owner} {self.heir} {self.heir_fingerprint} {'operators' if self.by_operators else 'owner'}"

    @staticmethod
    def parse(text: str) -> CompletedTransfer | None:
        if not text:
            return None
        owner, heir, fingerprint, by = text.split()
        return CompletedTransfer(owner, heir, fingerprint, by == "operators")


def _value[T](topic: Topic[T]) -> Walk[T]:
    return topic.parse((yield topic))


def walk_steps(fingerprint: str) -> Walk[list[CompletedTransfer]]:
    """Return the transfers that lead from this identity to the one that acts for it now. Raises ``STATE``."""
    steps: list[CompletedTransfer] = []
    seen = {fingerprint}
    while step := (yield from _value(retired(fingerprint))):
        # Within one ledger, a new owner has one name and chains have no cycles. But a custodian can also retain entries
        # from a lost log.
        if steps and steps[-1].heir != step.owner:
            raise RefusedError(Reason.STATE, f"the new owner {steps[-1].heir} has retired as {step.owner}")
        steps.append(step)
        if (fingerprint := step.heir_fingerprint) in seen:
            raise RefusedError(Reason.STATE, f"the transfers of {step.owner} form a circle")
        seen.add(fingerprint)
    return steps


def walk_holders(name: str, heir: str = "", *, of_any_heir: bool = False) -> Walk[list[list[str]]]:
    """Return, for each chain of this name, the fingerprints that held the name when they were retired.

    Chains and fingerprints are ordered latest first. Without ``of_any_heir``, a chain must end at ``heir``, which
    defaults to the end of the present chain. Raises ``STATE``.
    """
    chains = dict[str, list[str]]()
    holders = set[str]()
    first = yield transferred(name)
    last = ""
    while first and first not in chains:  # entries from a lost log can form a cycle
        steps = yield from walk_steps(first)
        chain = [first, *(step.heir_fingerprint for step in steps)]
        if not chains:
            holders.update(chain[:-1])
        # An owner that has inherited the name and then lost it could go on signing under it, and then transfer itself
        # to the name's next owner.
        elif last in chain:
            holders.update(chain[: chain.index(last)])
        else:  # the derived entry is from a lost log, which had other steps
            holders.add(first)
        chains[first] = chain
        first, last = yield from _value(displaced(first))
    matching_chains = list(chains.values())
    # The name's new owner has inherited nothing from a chain that ends elsewhere.
    if not of_any_heir:
        matching_chains = [chain for chain in matching_chains if chain[-1] == (heir or matching_chains[0][-1])]
    return [
        [fingerprint for fingerprint in reversed(chain[:-1]) if fingerprint in holders] for chain in matching_chains
    ]


def walk_previous_owners(name: str, heir: str) -> Walk[list[str]]:
    """Return the fingerprints before ``heir`` in the chains of this name.

    Use them only to restrict, because some may have lost the name before they were retired. Raises ``STATE``.
    """
    previous_owners = list[str]()
    for holders in filter(None, (yield from walk_holders(name, of_any_heir=True))):
        steps = yield from walk_steps(holders[-1])
        chain = [holders[-1], *(step.heir_fingerprint for step in steps)]
        if heir in chain:
            previous_owners += chain[: chain.index(heir)]
    return list(dict.fromkeys(previous_owners))


def walk_inheritance(name: str, fingerprint: str) -> Walk[list[CompletedTransfer]]:
    """Return the transfers that pass on what this identity has signed under this name.

    There are none unless it had the name when it was retired. Raises ``STATE``.
    """
    steps = yield from walk_steps(fingerprint)
    if not steps or steps[0].owner == name:
        return steps
    chains = yield from walk_holders(name)
    # Any owner can sign under another name, and then hand itself to the owner of that name.
    if all(fingerprint not in chain for chain in chains):  # check
        return []
    return steps


def follow[T](walk: Walk[T], look_up: Callable[[Topic], InForce | None]) -> T:
    """Run a walk against a ledger, and return its result."""
    try:
        topic = next(walk)
        while True:
            entry = look_up(topic)
            topic = walk.send("" if entry is None else entry.value)
    except StopIteration as end:
        return cast("T", end.value)


async def follow_stated[T](walk: Walk[T], value_of_topic: Callable[[Topic], Awaitable[str]]) -> T:
    """Run a walk against the values that a quorum states, and return its result."""
    try:
        topic = next(walk)
        while True:
            topic = walk.send(await value_of_topic(topic))
    except StopIteration as end:
        return cast("T", end.value)


def steps_from(fingerprint: str, look_up: Callable[[Topic], InForce | None]) -> list[tuple[CompletedTransfer, InForce]]:
    """Return the result of :func:`walk_steps` in a ledger, each step with its derived entry."""
    entries: list[InForce] = []

    def noting(topic: Topic) -> InForce | None:
        if (entry := look_up(topic)) is not None:
            entries.append(entry)
        return entry

    steps = follow(walk_steps(fingerprint), noting)
    return list(zip(steps, entries, strict=True))


def retired_error(step: CompletedTransfer) -> RefusedError:
    return RefusedError(
        Reason.UNKNOWN_OWNER,
        f"this identity of {step.owner} is retired: its name was transferred to {step.heir}",
        expected=step.heir_fingerprint,
        next_step=f"Ask {step.heir}, who now acts for {step.owner}.",
    )


def require_in_control(identity: PublicIdentity, signer: PublicIdentity, state: LedgerState) -> None:
    """Raises :class:`RefusedError` (``UNKNOWN_OWNER``, ``REVOKED``) unless ``signer`` may change the topics of
    ``identity``."""
    steps = steps_from(identity.fingerprint, state.newest)
    # Someone who has left still has the old key.
    if steps and signer.fingerprint != steps[-1][0].heir_fingerprint:
        raise retired_error(steps[-1][0])
    # Anyone could call itself a new owner.
    if not steps and signer != identity:
        raise RefusedError(Reason.UNKNOWN_OWNER, "the signer is not this name's new owner", actual=signer.fingerprint)
    require_not_revoked(signer.fingerprint, state)


@dataclass(frozen=True, slots=True)
class OwnerTransfer:
    """The transfer in which ``identity``, which has the name ``owner``, retires in favour of a new owner.

    Without a new owner, it only cancels the transfer that is waiting. Raises :class:`MalformedError` for invalid
    values.
    """

    owner: Annotated[str, text(PRINCIPAL)]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    heir: Annotated[str, text(f"({PRINCIPAL.pattern})?")] = ""
    heir_fingerprint: Annotated[str, text("([0-9a-f]{64})?")] = ""
    by_operators: Bool = False

    def __post_init__(self) -> None:
        check_members(self, KIND)
        if bool(self.heir) != bool(self.heir_fingerprint):
            raise MalformedError(Reason.MALFORMED, "a new owner needs a name and a fingerprint")
        if self.heir_fingerprint == self.identity.fingerprint:
            raise MalformedError(
                Reason.MALFORMED, "an identity cannot be its own successor", actual=self.heir_fingerprint
            )

    @property
    def topic(self) -> Topic:
        return transfer_topic(self.identity.fingerprint)

    @property
    def step(self) -> CompletedTransfer:
        return CompletedTransfer(self.owner, self.heir, self.heir_fingerprint, self.by_operators)

    @property
    def names(self) -> dict[str, str]:
        """The own names of the identity that retires and of the new owner, by fingerprint. A cancellation has none."""
        return {self.identity.fingerprint: self.owner, self.heir_fingerprint: self.heir} if self.heir else {}

    def require_names(self, look_up: Callable[[Topic], InForce | StatedChange | None]) -> None:
        """Raises :class:`RefusedError` (``UNKNOWN_OWNER``) if one of the two has inherited under another name."""
        for fingerprint, name in self.names.items():
            inherited_as = new_owners_name(fingerprint).read(look_up(new_owners_name(fingerprint)))
            # A new owner could lose its name, join under another, and take the first from its next owner by a transfer.
            if inherited_as not in ("", name):
                raise RefusedError(
                    Reason.UNKNOWN_OWNER,
                    f"this identity of {name} has inherited as {inherited_as}, and an identity has only one name",
                    actual=fingerprint,
                    next_step=f"Name it {inherited_as} in the transfer, or let {name} join with a new key file.",
                )

    @staticmethod
    def read(change: Bulletin) -> OwnerTransfer:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(OwnerTransfer, Fields(dict(change.body), KIND))

    def change(self, roster: Roster, now: int, replaces: str = "", last_moment: int = 0) -> Bulletin:
        """Return the change to sign. ``now`` and ``last_moment`` are unix seconds; 0 is no limit."""
        place = {"cluster_id": roster.cluster_id, "replaces": replaces, "last_moment": last_moment}
        return Bulletin(roster.cluster, KIND, 1, now, max(now + 1, last_moment), write_members(self), **place)  # type: ignore[arg-type]

    def words(self) -> str:
        """Describe the transfer in a phrase."""
        previous_owner = f"{self.owner} ({self.identity.fingerprint[:16]})"
        if not self.heir:
            return f"the cancellation of the transfer of {previous_owner}"
        by = "the operators'" if self.by_operators else "the owner's"
        return f"{by} transfer of {previous_owner} to {self.heir} ({self.heir_fingerprint[:16]})"


def open_transfer(content: bytes, roster: Roster) -> tuple[Bulletin, OwnerTransfer]:
    """Verify the signatures of a transfer. Raises :class:`MalformedError` and ``SIGNATURE…``."""
    if len(content) > _MAX_ENVELOPE:
        raise MalformedError(Reason.TOO_LARGE, "the transfer is too large", expected=f"at most {_MAX_ENVELOPE} bytes")
    transfer = OwnerTransfer.read(peek_bulletin(content))
    signers = {transfer.owner: transfer.identity}
    threshold = 1
    if transfer.by_operators:
        signers = dict(roster.operator_identities())
        threshold = roster.operator_threshold
    # Anyone could give another owner's data away.
    return verify_bulletin(content, KIND, signers, threshold, cluster=roster.cluster), transfer


def judge_transfer(content: bytes, state: LedgerState) -> Effect:
    """A valid transfer cancels the one that is waiting. If it names a new owner, it begins its own waiting period."""
    change, transfer = open_transfer(content, roster_in_force(state))
    fingerprint = transfer.identity.fingerprint
    predecessor = state.newest(transfer.topic)
    # An identity can be transferred only once.
    if step := value_of_topic(retired(fingerprint), state):
        raise retired_error(step)
    if not transfer.by_operators:
        # A thief could undo the operators' transfer, or make one of its own.
        require_not_revoked(fingerprint, state)
    derived = {} if predecessor is None else waiting.cancel(predecessor.digest, state)
    # A cancellation needs no predecessor and never expires, so its signer needs nothing from the coordinator.
    if not transfer.heir:
        return Effect(transfer.topic, change.digest, derived_entries=derived)
    require_predecessor(change, predecessor)
    require_in_time(change, state)
    # The data would go to a key that is stolen, or that no longer counts.
    require_not_revoked(transfer.heir_fingerprint, state)
    if step := value_of_topic(retired(transfer.heir_fingerprint), state):
        raise retired_error(step)
    transfer.require_names(state.newest)
    signed_for = (transfer.heir_fingerprint,) if transfer.by_operators else (transfer.heir_fingerprint, fingerprint)
    return Effect(transfer.topic, change.digest, derived_entries=derived | waiting.begin(change.digest, *signed_for))


@dataclass(frozen=True, slots=True)
class Acceptance:
    """``identity``, which has the name ``owner``, agrees to be the new owner in the transfer with the digest
    ``transfer``. Raises :class:`MalformedError` for invalid values.
    """

    owner: Annotated[str, text(PRINCIPAL)]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    transfer: Sha256

    def __post_init__(self) -> None:
        check_members(self, ACCEPTANCE)

    @property
    def topic(self) -> Topic:
        return acceptance_topic(self.transfer)

    @staticmethod
    def read(change: Bulletin) -> Acceptance:
        """Parse the body without verifying its signatures. Raises :class:`MalformedError`."""
        return read_members(Acceptance, Fields(dict(change.body), ACCEPTANCE))

    def change(self, roster: Roster, now: int, last_moment: int = 0) -> Bulletin:
        """Return the change to sign. ``now`` and ``last_moment`` are unix seconds; 0 is no limit."""
        end = max(now + 1, last_moment)
        body = write_members(self)
        return Bulletin(
            roster.cluster, ACCEPTANCE, 1, now, end, body, cluster_id=roster.cluster_id, last_moment=last_moment
        )


def open_acceptance(content: bytes, roster: Roster) -> tuple[Bulletin, Acceptance]:
    """Verify the signature of an acceptance. Raises :class:`MalformedError` and ``SIGNATURE…``."""
    if len(content) > _MAX_ACCEPTANCE:
        raise MalformedError(
            Reason.TOO_LARGE, "the acceptance is too large", expected=f"at most {_MAX_ACCEPTANCE} bytes"
        )
    acceptance = Acceptance.read(peek_bulletin(content))
    # The previous owner could write the new owner's identity into a change of its own.
    return verify_bulletin(
        content, ACCEPTANCE, {acceptance.owner: acceptance.identity}, 1, cluster=roster.cluster
    ), acceptance


def judge_acceptance(content: bytes, state: LedgerState) -> Effect:
    """An acceptance is valid if the new owner has signed it, and the transfer is still waiting."""
    change, acceptance = open_acceptance(content, roster_in_force(state))
    waiting_entry = waiting.waiting(acceptance.transfer, state)
    # A revoked new owner cannot accept, because its revocation has cancelled the transfer.
    if waiting_entry is None or (waiting_change := peek_bulletin(waiting_entry.content)).kind != KIND:
        raise StateError(Reason.STATE, "no such transfer waits", actual=acceptance.transfer)
    offered = OwnerTransfer.read(waiting_change)
    # The previous owner could accept with keys of its own.
    if (acceptance.owner, acceptance.identity.fingerprint) != (offered.heir, offered.heir_fingerprint):
        raise RefusedError(Reason.UNKNOWN_OWNER, "only the new owner can accept a transfer", expected=offered.heir)
    require_in_time(change, state)
    return Effect(acceptance.topic, change.digest)


def require_accepted(transfer: Bulletin, look_up: Callable[[Topic], InForce | None]) -> None:
    """Raises :class:`StateError` (``STATE``) while the new owner has not accepted this transfer."""
    if look_up(acceptance_topic(transfer.digest)) is None:
        raise StateError(Reason.STATE, "the new owner must accept it first", actual=transfer.digest)


def end_period(change: Bulletin, state: LedgerState) -> dict[Topic, str] | None:
    """Like :func:`take_effect`, but return None if the transfer's signers could no longer order it."""
    derived = take_effect(change, state)
    began = waiting.waiting(change.digest, state)
    if began is None:
        return None
    try:
        # The coordinator could keep the custodians' declarations until the operators who have signed are replaced.
        open_transfer(began.content, roster_in_force(state))
        if OwnerTransfer.read(change).by_operators:
            require_roster_not_revoked(state)
    except RefusedError:
        return None
    standing = state.newest(revoked_roster(roster_in_force(state).digest))
    # The coordinator could also keep the declarations until the roster is reinstated.
    if OwnerTransfer.read(change).by_operators and standing is not None and standing.index > began.index:  # check
        return None
    return derived


def take_effect(change: Bulletin, state: LedgerState) -> dict[Topic, str] | None:
    """Return the derived entries of a transfer whose waiting period is over, or None if it can no longer take effect.

    Raises the errors of :func:`require_accepted`.
    """
    # An owner could name any other owner as its successor, so that its grants and services outlast its own revocation.
    require_accepted(change, state.newest)
    transfer = OwnerTransfer.read(change)
    fingerprint = transfer.identity.fingerprint
    # Two owners could name each other at the same time.
    if state.newest(retired(transfer.heir_fingerprint)) is not None:  # check
        return None
    # Two transfers could give one identity two names at the same time.
    try:
        transfer.require_names(state.newest)
    except RefusedError:
        return None
    began = state.newest(waiting.topic(change.digest))
    name_topics = (first_named(transfer.owner), renamed(transfer.owner))
    was_reassigned = began is not None and any(
        entry.index > began.index for entry in filter(None, map(state.newest, name_topics))
    )
    # The coordinator could keep what custodians have signed until another owner has the name, and has used its keys.
    if was_reassigned and transfer.heir != transfer.owner:  # check
        return None
    derived: dict[Topic, str] = {retired(fingerprint): str(transfer.step)}
    derived[new_owners_name(transfer.heir_fingerprint)] = transfer.heir
    chain_start = value_of_topic(transferred(transfer.owner), state)
    steps = steps_from(chain_start, state.newest) if chain_start else []
    # A second transfer must not hide that operators ordered an earlier one.
    if all(step.heir_fingerprint != fingerprint for step, _ in steps):
        # The coordinator could keep a former owner's transfer until a later owner has passed the name on.
        if chain_start and began and _is_overtaken(transfer, began.index, chain_start, state):  # check
            return None
        derived[transferred(transfer.owner)] = fingerprint
        # The grants and services of the earlier chain go on, so their new owner must be able to find them.
        if chain_start:
            derived[displaced(fingerprint)] = str(TransferChain(chain_start, steps[-1][0].heir_fingerprint))
    if transfer.by_operators:
        derived[recovered(transfer.owner)] = ""
    return derived


def _is_overtaken(transfer: OwnerTransfer, began: int, first: str, state: LedgerState) -> bool:
    """Return whether the chain from ``first``, or one that it has displaced, has a transfer that began later and ends
    at another new owner.
    """
    until = ""
    while first:
        *previous_owners, last = first, *(step.heir_fingerprint for step, _ in steps_from(first, state.newest))
        # An owner that has inherited the name and then lost it could cancel the name's transfers with a transfer of its
        # own name.
        holders = previous_owners[: previous_owners.index(until)] if until in previous_owners else previous_owners
        signed_transfers = filter(None, (state.newest(transfer_topic(holder)) for holder in holders))
        if last != transfer.heir_fingerprint and any(entry.index > began for entry in signed_transfers):
            return True
        first, until = value_of_topic(displaced(first), state)
    return False
