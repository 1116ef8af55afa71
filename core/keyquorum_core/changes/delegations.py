"""An owner's delegations, which say who may act for it, on what, and until when (docs/spec/delegations.md).

An owner signs all its delegations as one list. A delegation that is dropped from the list, or withdrawn, stays revoked
even if it is listed again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, ClassVar, Final, NamedTuple

from keyquorum_core.attestation.formats.jwt import WebToken
from keyquorum_core.changes.derived_entries import first_named, renamed
from keyquorum_core.changes.owner_value import OwnerValue, ended
from keyquorum_core.changes.state import Effect, LedgerState, value_of_topic
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.delegate import Delegate, delegate_digest
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import KEY_ID, PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    Time,
    check_members,
    one_of,
    records,
    string,
    table,
    text,
    texts,
    write_members,
)
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, peek_bulletin

if TYPE_CHECKING:
    from keyquorum_core.datasets.header import DataSetHeader

SUBMIT: Final = "submit"
RESULTS: Final = "results"
USE_DATA: Final = "use-data"
ENCRYPT: Final = "encrypt"
DECRYPT: Final = "decrypt"
STORE: Final = "store"
ACTIONS: Final = (SUBMIT, RESULTS, USE_DATA, ENCRYPT, DECRYPT, STORE)
MAX_DELEGATIONS: Final = 512

_CLAIM: Final = replace(text(r"[A-Za-z0-9_.:/-]{1,128}"), words="names of claims")
_EVERYONE: Final = frozenset(
    {"*", "repo:*", "system:*", "system:serviceaccount:*", "spiffe:*", "spiffe:/*", "spiffe://*"}
)
"""These subjects match every workload of an issuer. Anyone can get a token from GitHub Actions."""


def delegations_topic(owner: str, identity: PublicIdentity) -> Topic:
    """Return the topic of an owner's delegations. An identity has one list for each name that it controls."""
    return Topic(Delegations.KIND, owner, identity)


class Term(NamedTuple):
    """A delegation's id and expiry.

    Other owners use it to ask whether the delegation still applies, without reading the list.
    """

    id: str = ""
    not_after: int = 0

    def __str__(self) -> str:
        return f"{self.id}/{self.not_after}"  # for programs

    @staticmethod
    def parse(text: str) -> Term:
        delegation_id, _, not_after = text.partition("/")
        return Term(delegation_id, int(not_after or 0))


def delegated(owner: str, identity: PublicIdentity, digest: str) -> Topic[Term]:
    """Return the derived entry of a delegate that the owner has ever listed under this name.

    Its value is the latest delegation.
    """
    return Topic("delegated", f"{owner}/{digest}", identity, parse=Term.parse)


def undated(identity: PublicIdentity, delegation_id: str) -> Topic:
    """Return the derived entry of a delegation that was signed before its expiry, but entered when the ledger's time
    was past it.
    """
    return Topic("undated", delegation_id, identity)


def sealer(owner: str, identity: PublicIdentity, fingerprint: str) -> Topic:
    """Return the derived entry of a person who was allowed to store data. It outlasts the delegation, so the data stays
    usable.

    It includes the owner's name, because one identity can control several names, and a member of one team must not seal
    data for another.
    """
    return Topic("sealer", f"{owner}/{fingerprint}", identity)


@dataclass(frozen=True, kw_only=True)
class Delegation:
    """The rights of one person or of some workloads, before ``not_after`` (unix seconds). Empty limits allow all.

    A person is the owner ``name`` with this ``fingerprint``. A workload has a token of ``issuer`` with ``claims``.
    """

    name: Annotated[str, text(PRINCIPAL)]
    actions: Annotated[tuple[str, ...], texts(one_of(ACTIONS), len(ACTIONS), 1)]
    not_after: Time
    nonce: Annotated[str, text("[0-9a-f]{32}")] = field(repr=False)
    fingerprint: Annotated[str, text("([0-9a-f]{64})?")] = ""
    issuer: Annotated[str, text(f"({PRINCIPAL.pattern})?")] = ""
    claims: Annotated[Mapping[str, str], table(_CLAIM, string(512), 16)] = field(default_factory=dict, hash=False)
    """A value that ends in ``:*`` or ``/*`` matches every value with that prefix.

    A ``/`` in a name leads into an object.
    """
    keys: Annotated[tuple[str, ...], texts(text(KEY_ID), 64)] = ()
    """The cluster's keys."""
    classifications: Annotated[tuple[str, ...], texts(text("[a-z0-9-]{1,32}"), 64)] = ()
    names: Annotated[tuple[str, ...], texts(text(KEY_ID), 64)] = ()
    """The names of the owner's own keys and data sets."""

    def __post_init__(self) -> None:
        check_members(self, "delegation")
        if bool(self.fingerprint) == bool(self.issuer) or bool(self.issuer) != bool(self.claims):
            raise _bad("is for a person or for workloads", "a fingerprint, or an issuer with claims")
        if self.issuer and self.claims.get("sub", "*") in _EVERYONE:
            raise _bad("would fit everyone's workloads", "the claim sub, with a repository, a namespace or a path")
        for value in self.claims.values():
            # "repo:acme*" would also fit "repo:acme-thieves/app".
            if "*" in value.removesuffix(":*").removesuffix("/*") or value.count("*") > 1:
                raise _bad("has a * that cannot be used", "at most one *, at the end, after : or /")
        # A data set lasts, and its header could show only a token that has long expired.
        if self.issuer and STORE in self.actions:
            raise _bad(f"cannot give workloads the action {STORE}", "a person")

    @cached_property
    def id(self) -> str:
        """The delegation's id: 32 hex digits of a hash over all its fields."""
        return hashlib.sha256(jcs.dumps(write_members(self))).hexdigest()[:32]

    @property
    def term(self) -> Term:
        return Term(self.id, self.not_after)

    def digest(self, owner: PublicIdentity) -> str:
        """Return the ``delegate_sha256`` that identifies this delegate in the ledger entries of its releases."""
        return delegate_digest(owner, self.name, self.issuer, self.fingerprint)

    def require_delegate(self, delegate: Delegate, now: int) -> None:
        """Checks everything about a signer except its token. Raises ``DELEGATION`` and ``EXPIRED``."""
        # A workload could pass as a person, or bring the token of an issuer that its owner does not trust.
        if delegate.issuer != self.issuer:
            raise self._refusal("is for another issuer", self.issuer or "none", delegate.issuer or "none")
        # Anyone can write a member's name into a request.
        if not self.issuer and delegate.identity.fingerprint != self.fingerprint:
            raise self._refusal("is for another identity", self.fingerprint, delegate.identity.fingerprint)
        self.require_in_date(now)

    def require_in_date(self, now: int) -> None:
        if now >= self.not_after:
            raise RefusedError(
                Reason.EXPIRED, f"the delegation to {self.name} has expired", next_step="Ask the team for a new one."
            )

    def require_claims(self, token: WebToken) -> None:
        """Check the claims of a token whose signature is already verified. Raises ``TOKEN``."""
        for name, wanted in self.claims.items():
            claim = token.claims
            for part in name.split("/"):
                claim = claim.get(part) if isinstance(claim, dict) else None
            # The issuer also gives tokens to the workloads of other people.
            if not _fits(wanted, claim):
                raise RefusedError(
                    Reason.TOKEN,
                    f"the token's claim {name} does not fit the delegation to {self.name}",
                    actual=ascii(claim)[:200],
                    next_step="Compare it with `keyquorum team show`.",
                )

    def require_action(self, action: str) -> None:
        """Raises ``DELEGATION``, as the following methods do."""
        self._require_among("action", self.actions, action)

    def require_key(self, key_id: str) -> None:
        self._require_among("key", self.keys, key_id)

    def require_classification(self, classification: str) -> None:
        self._require_among("classification", self.classifications, classification)

    def require_name(self, name: str) -> None:
        self._require_among("name", self.names, name)

    def require_data(self, header: DataSetHeader) -> None:
        """Check all limits that apply to a data set."""
        self.require_key(header.key_id)
        self.require_classification(header.description.classification)
        self.require_name(header.description.name)

    def require_unlabelled(self, name: str) -> None:
        """Check the limits for a derived key, which is the same under every classification."""
        # The delegate could ask for the key of secret data, and call it public.
        if self.classifications and name not in self.names:
            raise self._refusal("limits classifications, so it must name each derived key", _listed(self.names), name)
        self.require_name(name)

    def _require_among(self, what: str, allowed: tuple[str, ...], asked: str) -> None:
        if allowed and asked not in allowed:
            raise self._refusal(f"does not allow the {what} {asked}", _listed(allowed), asked)

    def _refusal(self, why: str, expected: str, actual: str) -> RefusedError:
        return RefusedError(
            Reason.DELEGATION,
            f"the delegation to {self.name} {why}",
            expected=expected,
            actual=actual,
            next_step="The holder of the team's key can change it with `keyquorum team add`.",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Delegations(OwnerValue):
    """All delegations of an owner. Only its own key can sign them."""

    KIND: ClassVar[str] = "delegations"

    delegations: Annotated[tuple[Delegation, ...], records(Delegation, MAX_DELEGATIONS)] = ()

    def __post_init__(self) -> None:
        OwnerValue.__post_init__(self)
        names = [delegation.name for delegation in self.delegations]
        if names != sorted(set(names)):
            raise MalformedError(Reason.MALFORMED, "delegations: bad names", expected="sorted, each once")

    @property
    def topic(self) -> Topic:
        return delegations_topic(self.owner, self.identity)

    @property
    def ids(self) -> set[str]:
        return {delegation.id for delegation in self.delegations}

    def find(self, name: str) -> Delegation | None:
        return next((delegation for delegation in self.delegations if delegation.name == name), None)

    def effect(self, change: Bulletin, state: LedgerState) -> Effect:
        effect = OwnerValue.effect(self, change, state)
        terms = {
            delegated(self.owner, self.identity, delegation.digest(self.identity)): delegation.term
            for delegation in self.delegations
        }
        derived: dict[Topic, str] = {
            topic: str(term) for topic, term in terms.items() if value_of_topic(topic, state) != term
        }
        permanent = [
            sealer(self.owner, self.identity, delegation.fingerprint)
            for delegation in self.delegations
            if STORE in delegation.actions
        ]
        # One false time in a ledger entry must not permanently stop all members from making changes.
        permanent += [
            undated(self.identity, delegation.id)
            for delegation in self.delegations
            if STORE in delegation.actions and change.issued_at < delegation.not_after <= state.time
        ]
        derived |= {topic: "" for topic in permanent if state.newest(topic) is None}
        return replace(effect, derived_entries={**effect.derived_entries, **derived})


def in_ledger(state: LedgerState, owner: str, identity: PublicIdentity, name: str) -> Delegation:
    """Return the delegation in the owner's newest list. Raises :class:`RefusedError` (``DELEGATION``)."""
    newest = state.newest(delegations_topic(owner, identity))
    delegation = None if newest is None else Delegations.of(newest.content).find(name)
    # Anyone can name any owner, and a member who has left still has its keys.
    if delegation is None:
        raise no_delegation(owner, name)
    # A withdrawal revokes a delegation that is still listed.
    if state.newest(ended(identity, delegation.id)) is not None:
        raise no_delegation(owner, name)
    return delegation


def require_not_removed(state: LedgerState, owner: str, identity: PublicIdentity, person: Delegation) -> None:
    """Check that the operators have not removed the person whom this owner has listed.

    A name that their list of members never contained passes. Raises :class:`RefusedError` (``UNKNOWN_OWNER``).
    """
    # Release 0.3 lacks this rule, and all custodians must judge alike.
    if state.roster is None or not state.roster.is_at_least("0.4"):
        return
    members = state.newest(Topic("members"))
    if members is None or state.newest(first_named(person.name)) is None:
        return
    # Someone who has left still has its keys.
    if f"owner {person.name}" not in peek_bulletin(members.content).body:
        raise RefusedError(Reason.UNKNOWN_OWNER, f"the operators have removed {person.name}")
    reassignment = state.newest(renamed(person.name))
    listing = state.newest(delegated(owner, identity, person.digest(identity)))
    # A list of members has no identities. The delegation is for whoever had the name when it was listed.
    if reassignment is not None and (listing is None or listing.index < reassignment.index):
        raise RefusedError(Reason.UNKNOWN_OWNER, f"{person.name} has joined again since {owner} listed that name")


def no_delegation(owner: str, name: str) -> RefusedError:
    return RefusedError(
        Reason.DELEGATION,
        f"{owner} has no delegation to {name}, or has revoked it",
        next_step=f"The holder of {owner}'s key can make one with `keyquorum team add`.",
    )


def only_the_teams_key(owner: str) -> RefusedError:
    return RefusedError(
        Reason.DELEGATION,
        f"a delegate cannot do this for {owner}",
        next_step=f"Use the key of {owner} itself. To act under your own name, unset KEYQUORUM_FOR or acts_for.",
    )


def not_a_sealer(owner: str, data_set: str, signer: PublicIdentity) -> RefusedError:
    return RefusedError(
        Reason.DELEGATION,
        f"data set {data_set} was sealed by someone whom {owner} never allowed to store data",
        actual=signer.fingerprint,
        next_step="Sealing for a team needs the action store. Others can encrypt with a data key.",
    )


def _fits(wanted: str, claim: object) -> bool:
    if not isinstance(claim, str):
        return False
    return claim.startswith(wanted[:-1]) if wanted.endswith("*") else claim == wanted


def _listed(names: Iterable[str]) -> str:
    return ", ".join(names)[:400] or "none"


def _bad(why: str, expected: str) -> MalformedError:
    return MalformedError(Reason.MALFORMED, f"a delegation {why}", expected=expected)
