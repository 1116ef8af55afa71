"""How an owner's name passes to an heir, with its data sets, grants and services (docs/spec/transfer.md).

Keys and digests depend on the name and on the identity that sealed the data, so both stay as they are. A transfer only
*retires* an identity, and names the owner that acts in its place from then on. That owner must accept it.

Each rule that follows transfers is a :data:`Walk`. So it is the same for a custodian, which has the ledger, and for a
client or coordinator, which asks a quorum.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple, TypeAlias, TypeVar, cast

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
"""It needs only one identity and one signature."""

_T = TypeVar("_T")
Walk: TypeAlias = Generator[Topic, str, _T]
"""Yields each mark that it needs, and is sent its meaning, which is empty if the mark is not set. :func:`follow` and
:func:`follow_stated` run it."""


def transfer_topic(fingerprint: str) -> Topic:
    """The topic with the transfers of an identity. Only its newest change can wait."""
    return Topic(KIND, fingerprint)


def acceptance_topic(digest: str) -> Topic:
    """The topic in which the heir accepts the transfer with this digest."""
    return Topic(ACCEPTANCE, digest)


@lru_cache(maxsize=256)  # each release asks about its owner
def retired(fingerprint: str) -> Topic[CompletedTransfer | None]:
    """The mark of an identity whose transfer has taken effect."""
    return Topic("retired", fingerprint, parse=CompletedTransfer.parse)


@lru_cache(maxsize=256)
def transferred(name: str) -> Topic[str]:
    """The mark that means the identity from which the steps lead to the owner that controls this name."""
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
    """The mark of the chain that this identity's own has replaced in the mark :func:`transferred`, as it was then."""
    return Topic("displaced", fingerprint, parse=TransferChain.parse)


def recovered(name: str) -> Topic:
    """The mark of the last transfer of this name that operators ordered."""
    return Topic("recovered", name)


def new_owners_name(fingerprint: str) -> Topic[str]:
    """The mark that means the own name under which this identity has inherited. No transfer gives it another one."""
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


def _value(topic: Topic[_T]) -> Walk[_T]:
    return topic.parse((yield topic))


def walk_steps(fingerprint: str) -> Walk[list[CompletedTransfer]]:
    """The transfers that lead from this identity to the one that acts for it now. Raises ``STATE``."""
    steps: list[CompletedTransfer] = []
    seen = {fingerprint}
    while step := (yield from _value(retired(fingerprint))):
        # One ledger has no heir with two names and no circle, but a custodian can also keep marks from a lost one.
        if steps and steps[-1].heir != step.owner:
            raise RefusedError(Reason.STATE, f"the new owner {steps[-1].heir} has retired as {step.owner}")
        steps.append(step)
        if (fingerprint := step.heir_fingerprint) in seen:
            raise RefusedError(Reason.STATE, f"the transfers of {step.owner} form a circle")
        seen.add(fingerprint)
    return steps


def walk_holders(name: str, heir: str = "", *, of_any_heir: bool = False) -> Walk[list[list[str]]]:
    """For each chain of this name, the fingerprints that had the name when they were retired. Both have the latest
    first. Without ``of_any_heir``, a chain must end at ``heir``, by default where the present one does.
    Raises ``STATE``."""
    chains, holders = dict[str, list[str]](), set[str]()
    first, last = (yield transferred(name)), ""
    while first and first not in chains:  # marks from a lost log can form a circle
        steps = yield from walk_steps(first)
        chain = [first, *(each.heir_fingerprint for each in steps)]
        if not chains:
            holders.update(chain[:-1])
        # An heir that has lost the name could go on signing under it, and then hand itself to the new heir.
        elif last in chain:
            holders.update(chain[: chain.index(last)])
        else:  # the mark is from a lost log, which had other steps
            holders.add(first)
        chains[first] = chain
        first, last = yield from _value(displaced(first))
    found = list(chains.values())
    # The name's heir has inherited nothing from a chain that ends elsewhere.
    if not of_any_heir:
        found = [chain for chain in found if chain[-1] == (heir or found[0][-1])]
    return [[each for each in reversed(chain[:-1]) if each in holders] for chain in found]


def walk_previous_owners(name: str, heir: str) -> Walk[list[str]]:
    """The fingerprints before ``heir`` in the chains of this name. Use them only to restrict, because some may have
    lost the name before they were retired. Raises ``STATE``."""
    previous_owners = list[str]()
    for holders in filter(None, (yield from walk_holders(name, of_any_heir=True))):
        steps = yield from walk_steps(holders[-1])
        chain = [holders[-1], *(each.heir_fingerprint for each in steps)]
        if heir in chain:
            previous_owners += chain[: chain.index(heir)]
    return list(dict.fromkeys(previous_owners))


def walk_inheritance(name: str, fingerprint: str) -> Walk[list[CompletedTransfer]]:
    """The transfers that pass on what this identity has signed under this name. There are none unless it had the name
    when it was retired. Raises ``STATE``."""
    steps = yield from walk_steps(fingerprint)
    if not steps or steps[0].owner == name:
        return steps
    chains = yield from walk_holders(name)
    # Any owner can sign under another name, and then hand itself to the owner of that name.
    if all(fingerprint not in each for each in chains):  # check
        return []
    return steps


def follow(walk: Walk[_T], look_up: Callable[[Topic], InForce | None]) -> _T:
    """The result of a walk through a ledger."""
    try:
        topic = next(walk)
        while True:
            mark = look_up(topic)
            topic = walk.send("" if mark is None else mark.means)
    except StopIteration as end:
        return cast("_T", end.value)


async def follow_stated(walk: Walk[_T], value_of_topic: Callable[[Topic], Awaitable[str]]) -> _T:
    """The result of a walk through what a quorum states."""
    try:
        topic = next(walk)
        while True:
            topic = walk.send(await value_of_topic(topic))
    except StopIteration as end:
        return cast("_T", end.value)


def steps_from(fingerprint: str, look_up: Callable[[Topic], InForce | None]) -> list[tuple[CompletedTransfer, InForce]]:
    """The result of :func:`walk_steps` in a ledger, each step with its mark."""
    marks: list[InForce] = []

    def noting(topic: Topic) -> InForce | None:
        if (mark := look_up(topic)) is not None:
            marks.append(mark)
        return mark

    steps = follow(walk_steps(fingerprint), noting)
    return list(zip(steps, marks, strict=True))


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
    # Anyone could call itself an heir.
    if not steps and signer != identity:
        raise RefusedError(Reason.UNKNOWN_OWNER, "the signer is not this name's new owner", actual=signer.fingerprint)
    require_not_revoked(signer.fingerprint, state)


@dataclass(frozen=True, slots=True)
class OwnerTransfer:
    """``identity``, which has the name ``owner``, retires in favour of an heir. Without an heir, this only cancels the
    transfer that waits. Raises :class:`MalformedError` for invalid values."""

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
        """The own names of the identity that retires and of the heir, by fingerprint. A cancellation has none."""
        return {self.identity.fingerprint: self.owner, self.heir_fingerprint: self.heir} if self.heir else {}

    def require_names(self, look_up: Callable[[Topic], InForce | StatedChange | None]) -> None:
        """Raises :class:`RefusedError` (``UNKNOWN_OWNER``) if one of the two has inherited under another name."""
        for fingerprint, name in self.names.items():
            inherited_as = new_owners_name(fingerprint).read(look_up(new_owners_name(fingerprint)))
            # An heir could lose its name, join under another, and take the first from its next owner by a transfer.
            if inherited_as not in ("", name):
                raise RefusedError(
                    Reason.UNKNOWN_OWNER,
                    f"this identity of {name} has inherited as {inherited_as}, and an identity has only one name",
                    actual=fingerprint,
                    next_step=f"Name it {inherited_as} in the transfer, or let {name} join with a new key file.",
                )

    @staticmethod
    def read(change: Bulletin) -> OwnerTransfer:
        """Does not verify signatures. Raises :class:`MalformedError`."""
        return read_members(OwnerTransfer, Fields(dict(change.body), KIND))

    def change(self, roster: Roster, now: int, replaces: str = "", last_moment: int = 0) -> Bulletin:
        """The change to sign. ``now`` and ``last_moment`` are unix seconds; 0 is no limit."""
        place = {"cluster_id": roster.cluster_id, "replaces": replaces, "last_moment": last_moment}
        return Bulletin(roster.cluster, KIND, 1, now, max(now + 1, last_moment), write_members(self), **place)  # type: ignore[arg-type]

    def words(self) -> str:
        """The transfer as a phrase."""
        giver = f"{self.owner} ({self.identity.fingerprint[:16]})"
        if not self.heir:
            return f"the cancellation of the transfer of {giver}"
        by = "the operators'" if self.by_operators else "the owner's"
        return f"{by} transfer of {giver} to {self.heir} ({self.heir_fingerprint[:16]})"


def open_transfer(content: bytes, roster: Roster) -> tuple[Bulletin, OwnerTransfer]:
    """Raises :class:`MalformedError` and ``SIGNATURE…``."""
    if len(content) > _MAX_ENVELOPE:
        raise MalformedError(Reason.TOO_LARGE, "the transfer is too large", expected=f"at most {_MAX_ENVELOPE} bytes")
    found = OwnerTransfer.read(peek_bulletin(content))
    signers, threshold = {found.owner: found.identity}, 1
    if found.by_operators:
        signers, threshold = dict(roster.operator_identities()), roster.operator_threshold
    # Anyone could give another owner's data away.
    return verify_bulletin(content, KIND, signers, threshold, cluster=roster.cluster), found


def judge_transfer(content: bytes, state: LedgerState) -> Effect:
    """The rule for transfers."""
    change, found = open_transfer(content, roster_in_force(state))
    own, before = found.identity.fingerprint, state.newest(found.topic)
    # An identity has one heir, for good.
    if step := value_of_topic(retired(own), state):
        raise retired_error(step)
    if not found.by_operators:
        # A thief could undo the operators' transfer, or make one of its own.
        require_not_revoked(own, state)
    marks = {} if before is None else waiting.cancel(before.digest, state)
    # A cancellation needs no predecessor and never expires, so its signer needs nothing from the coordinator.
    if not found.heir:
        return Effect(found.topic, change.digest, marks=marks)
    require_predecessor(change, before)
    require_in_time(change, state)
    # The data would go to a key that is stolen, or that no longer counts.
    require_not_revoked(found.heir_fingerprint, state)
    if step := value_of_topic(retired(found.heir_fingerprint), state):
        raise retired_error(step)
    found.require_names(state.newest)
    signed_for = (found.heir_fingerprint,) if found.by_operators else (found.heir_fingerprint, own)
    return Effect(found.topic, change.digest, marks=marks | waiting.begin(change.digest, *signed_for))


@dataclass(frozen=True, slots=True)
class Acceptance:
    """``identity``, which has the name ``owner``, agrees to be the heir in the transfer with the digest ``transfer``.
    Raises :class:`MalformedError` for invalid values."""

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
        """Does not verify signatures. Raises :class:`MalformedError`."""
        return read_members(Acceptance, Fields(dict(change.body), ACCEPTANCE))

    def change(self, roster: Roster, now: int, last_moment: int = 0) -> Bulletin:
        """The change to sign. ``now`` and ``last_moment`` are unix seconds; 0 is no limit."""
        end, body = max(now + 1, last_moment), write_members(self)
        return Bulletin(
            roster.cluster, ACCEPTANCE, 1, now, end, body, cluster_id=roster.cluster_id, last_moment=last_moment
        )


def open_acceptance(content: bytes, roster: Roster) -> tuple[Bulletin, Acceptance]:
    """Raises :class:`MalformedError` and ``SIGNATURE…``."""
    if len(content) > _MAX_ACCEPTANCE:
        raise MalformedError(
            Reason.TOO_LARGE, "the acceptance is too large", expected=f"at most {_MAX_ACCEPTANCE} bytes"
        )
    found = Acceptance.read(peek_bulletin(content))
    # The giver could write the heir's identity into a change of its own.
    return verify_bulletin(content, ACCEPTANCE, {found.owner: found.identity}, 1, cluster=roster.cluster), found


def judge_acceptance(content: bytes, state: LedgerState) -> Effect:
    """The rule for acceptances."""
    change, found = open_acceptance(content, roster_in_force(state))
    mark = waiting.waiting(found.transfer, state)
    # A revoked heir has no say: its revocation has cancelled the transfer.
    if mark is None or (waits := peek_bulletin(mark.content)).kind != KIND:
        raise StateError(Reason.STATE, "no such transfer waits", actual=found.transfer)
    offered = OwnerTransfer.read(waits)
    # The giver could accept with keys of its own.
    if (found.owner, found.identity.fingerprint) != (offered.heir, offered.heir_fingerprint):
        raise RefusedError(Reason.UNKNOWN_OWNER, "only the new owner can accept a transfer", expected=offered.heir)
    require_in_time(change, state)
    return Effect(found.topic, change.digest)


def require_accepted(transfer: Bulletin, look_up: Callable[[Topic], InForce | None]) -> None:
    """Raises :class:`StateError` (``STATE``) while the heir has not accepted this transfer."""
    if look_up(acceptance_topic(transfer.digest)) is None:
        raise StateError(Reason.STATE, "the new owner must accept it first", actual=transfer.digest)


def end_period(change: Bulletin, state: LedgerState) -> dict[Topic, str] | None:
    """As :func:`take_effect`, but None if the transfer's signers could no longer order it."""
    marks, began = take_effect(change, state), waiting.waiting(change.digest, state)
    if began is None:
        return None
    try:
        # The coordinator could keep the custodians' words until the operators who have signed are replaced.
        open_transfer(began.content, roster_in_force(state))
        if OwnerTransfer.read(change).by_operators:
            require_roster_not_revoked(state)
    except RefusedError:
        return None
    lift = state.newest(revoked_roster(roster_in_force(state).digest))
    # It could also keep them until the roster's revocation is lifted.
    if OwnerTransfer.read(change).by_operators and lift is not None and lift.index > began.index:  # check
        return None
    return marks


def take_effect(change: Bulletin, state: LedgerState) -> dict[Topic, str] | None:
    """The marks of a transfer whose waiting period is over. Raises as :func:`require_accepted`."""
    # An owner could name any other one as its heir, so that its grants and services outlast its own revocation.
    require_accepted(change, state.newest)
    found = OwnerTransfer.read(change)
    own = found.identity.fingerprint
    # Two owners could name each other at the same time.
    if state.newest(retired(found.heir_fingerprint)) is not None:  # check
        return None
    # Two transfers could give one identity two names at the same time.
    try:
        found.require_names(state.newest)
    except RefusedError:
        return None
    began, given = state.newest(waiting.topic(change.digest)), (first_named(found.owner), renamed(found.owner))
    is_given = began is not None and any(each.index > began.index for each in filter(None, map(state.newest, given)))
    # The coordinator could keep what custodians have signed until another owner has the name, and has used its keys.
    if is_given and found.heir != found.owner:  # check
        return None
    marks: dict[Topic, str] = {retired(own): str(found.step)}
    marks[new_owners_name(found.heir_fingerprint)] = found.heir
    first = value_of_topic(transferred(found.owner), state)
    steps = steps_from(first, state.newest) if first else []
    # A second transfer must not hide that operators ordered an earlier one.
    if all(step.heir_fingerprint != own for step, _ in steps):
        # The coordinator could keep a former owner's transfer until a later owner has passed the name on.
        if first and began and _is_overtaken(found, began.index, first, state):  # check
            return None
        marks[transferred(found.owner)] = own
        # The grants and services of the earlier chain go on, so their heir must be able to find them.
        if first:
            marks[displaced(own)] = str(TransferChain(first, steps[-1][0].heir_fingerprint))
    if found.by_operators:
        marks[recovered(found.owner)] = ""
    return marks


def _is_overtaken(transfer: OwnerTransfer, began: int, first: str, state: LedgerState) -> bool:
    """Whether the chain from ``first``, or one that it has displaced, has a transfer that began later and ends at
    another heir."""
    until = ""
    while first:
        *previous_owners, last = first, *(step.heir_fingerprint for step, _ in steps_from(first, state.newest))
        # An heir that has lost the name could cancel its transfers with one of its own name.
        holders = previous_owners[: previous_owners.index(until)] if until in previous_owners else previous_owners
        signed = filter(None, (state.newest(transfer_topic(each)) for each in holders))
        if last != transfer.heir_fingerprint and any(each.index > began for each in signed):
            return True
        first, until = value_of_topic(displaced(first), state)
    return False
