"""The checks of a request that a delegate has signed for an owner (docs/spec/delegations.md).

Invariants:

- Every view has the same delegation in the owner's list, and no view contains its revocation.
- A person must also be a member of the cluster, with the same keys. A workload needs a token that the issuer's keys
  verify.
- A delegate gets no more than its delegation allows, not even by way of a job.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from keyquorum_core.changes import delegations
from keyquorum_core.changes.delegations import Delegation, Delegations, delegations_topic, no_delegation
from keyquorum_core.changes.owner_value import from_lost_history
from keyquorum_core.changes.owners import ended
from keyquorum_core.changes.topics import Topic
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.hpke import RecipientKey
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.encoding.names import SHA256_HEX
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.shared_fields import DATA_PURPOSE, SOFTWARE_SECRET
from keyquorum_core.operators.bulletin import peek_bulletin
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.revocations import Revocations
from keyquorum_core.workloads import (
    ISSUERS,
    Issuer,
    IssuerKeys,
    Issuers,
    audience,
    custodian_audience,
    read_token,
    sealing_info,
)
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.views import View

_NO_ISSUERS: Final = Issuers({})


class DelegateChecks:
    """Decides who may act for an owner. ``own_key`` returns the key to which workloads seal tokens.

    ``fetched`` returns the newest verified key set of an issuer's fetcher.
    """

    def __init__(
        self,
        custodian_id: str,
        control: NameControl,
        own_key: Callable[[], RecipientKey],
        fetched: Callable[[Issuer], IssuerKeys | None],
    ) -> None:
        self._fetched = fetched
        self._id = custodian_id
        self._control = control
        self._sources = control.sources
        self._own_key = own_key

    def require(
        self, signed: Manifest | KeyRequest, delegate: Delegate, revocations: Revocations, now: int
    ) -> Delegation:
        """Return the delegation under which the signer acts now. The caller has checked the signature and the owner.

        Raises ``DELEGATION``, ``EXPIRED``, ``LEDGER_UNWITNESSED``, ``UNKNOWN_OWNER``, ``REVOKED`` and ``TOKEN``.
        """
        views = self._sources.views()
        topic = delegations_topic(signed.owner, signed.owner_identity)
        delegation = _in_list(views.newest, topic, delegate.name)
        # Anyone can name any owner, and a member who has left still has its keys.
        if delegation is None:
            raise no_delegation(signed.owner, delegate.name)
        views.require(lambda view: _require_same(view, signed, delegation), right=f"the delegation to {delegate.name}")
        log = self._sources.log
        # The delegation's removal could be in the part of the ledger that was lost.
        if log.lost_before and _was_listed_before_loss(views.newest, topic, delegation):
            raise from_lost_history(f"the delegation to {delegate.name}", signed.owner, log.lost_before)
        delegation.require_delegate(delegate, now)
        # A thief of a member's key could go on in the name of the member's teams.
        revocations.require_standing("owner", delegate.identity.fingerprint)
        if delegate.issuer:
            self._require_token(delegation, delegate, _token_time(signed, now), now)
        # A team could admit a person whom the operators have removed, or give it another's name for policies.
        elif self._control.person(delegate.name) != delegate.identity:
            raise RefusedError(Reason.UNKNOWN_OWNER, f"this custodian knows another identity as {delegate.name}")
        return delegation

    def callers(self, signed: Manifest | KeyRequest) -> frozenset[str]:
        """Return the owner and its delegates, in the form of the ``delegate_sha256`` of ledger entries."""
        listed = self._sources.views().newest.entry(delegations_topic(signed.owner, signed.owner_identity))
        return frozenset() if listed is None else _callers_in(listed.content)

    def _require_token(self, delegation: Delegation, delegate: Delegate, at: int, now: int) -> None:
        text, expected_audience = self._token_of(delegate)
        token = read_token(text)

        def check(view: View) -> None:
            listed = view.document(ISSUERS)
            issuers = _NO_ISSUERS if listed is None else listed.value
            issuer = issuers.get(delegate.issuer)
            issuer.with_fetched(self._fetched(issuer), at=at, now=now).verify(token, expected_audience, at)

        self._sources.views(ISSUERS).require(check)
        delegation.require_claims(token)

    def _token_of(self, delegate: Delegate) -> tuple[str, str]:
        """Return the token for this custodian, and the audience that it must have."""
        cluster_id = self._sources.log.cluster_id
        fingerprint = delegate.identity.fingerprint
        if delegate.token:
            return delegate.token, audience(cluster_id, fingerprint)
        sealed = next(
            (token_copy.sealed for token_copy in delegate.sealed_tokens if token_copy.custodian == self._id), None
        )
        expected_audience = custodian_audience(cluster_id, self._id)
        if sealed is None:
            raise RefusedError(Reason.TOKEN, "the request has no token for this custodian", expected=expected_audience)
        try:
            # The coordinator could copy the ciphertext into a request of its own.
            token = self._own_key().open(sealed, sealing_info(cluster_id, self._id, fingerprint))
        except RefusedError:
            raise RefusedError(Reason.TOKEN, "the token was sealed for another identity or custodian") from None
        return token.decode("ascii", "replace"), expected_audience


@lru_cache(maxsize=16)
def _callers_in(content: bytes) -> frozenset[str]:
    team = Delegations.of(content)
    return frozenset({"", *(delegation.digest(team.identity) for delegation in team.delegations)})


def _in_list(view: View, topic: Topic, name: str) -> Delegation | None:
    listed = view.entry(topic)
    return None if listed is None else Delegations.of(listed.content).find(name)


def _require_same(view: View, signed: Manifest | KeyRequest, delegation: Delegation) -> None:
    # A withdrawal revokes a delegation that is still listed.
    if view.has(ended(signed.owner_identity, delegation.id)):
        raise no_delegation(signed.owner, delegation.name)
    if _in_list(view, delegations_topic(signed.owner, signed.owner_identity), delegation.name) != delegation:
        raise no_delegation(signed.owner, delegation.name)


def _was_listed_before_loss(view: View, topic: Topic, delegation: Delegation) -> bool:
    """A delegation has no date of issue, and each new list repeats the other delegations.

    So the last list from before the loss decides.
    """
    listed = view.entry(topic)
    while listed is not None and peek_bulletin(listed.content).issued_at >= view.log.lost_before:
        listed = view.before(topic, listed.index)
    return listed is not None and Delegations.of(listed.content).find(delegation.name) == delegation


def _token_time(signed: Manifest | KeyRequest, now: int) -> int:
    """Return when the token must be valid. A job waits and runs for longer than a token lasts."""
    if isinstance(signed, KeyRequest):
        return now
    # With a late start, an old token would outlast the limits on a job's lifetime.
    if signed.not_before > signed.issued_at:
        raise RefusedError(Reason.TOKEN, "the time window of a workload's job must begin when the job is signed")
    return min(now, signed.issued_at)


def require_allowed(delegation: Delegation, signed: Manifest | KeyRequest, headers: list[DataSetHeader]) -> None:
    """Check that the delegation allows what this request does with these verified headers. Raises ``DELEGATION``."""
    # A delegate could use more of its owner's keys and data than it was given.
    delegation.require_key(signed.key_id)
    delegation.require_classification(signed.classification)
    if isinstance(signed, Manifest):
        _require_job(delegation, signed, headers)
    elif signed.slots:
        # A request for new data gets only slots that its signer has made. Their keys depend on the classification.
        delegation.require_action(delegations.ENCRYPT if signed.new_data else delegations.DECRYPT)
        delegation.require_name(signed.name)
    elif headers:
        _require_key_commitment(delegation, headers[0])
    elif (signed.purpose, signed.name) == (DATA_PURPOSE, SOFTWARE_SECRET):
        delegation.require_action(delegations.SUBMIT)  # this key decrypts no data, and every job's upload needs it
    else:
        # The key that encrypts also decrypts.
        delegation.require_action(delegations.DECRYPT)
        delegation.require_unlabelled(signed.name)


def _require_job(delegation: Delegation, signed: Manifest, headers: list[DataSetHeader]) -> None:
    delegation.require_action(delegations.SUBMIT)
    # A derived key would go only to the signer, and the result would be lost when the signer leaves.
    if not signed.options.sealed_key:
        raise RefusedError(Reason.DELEGATION, "a delegate's job must have a key that is sealed for its team")
    for description in (header.description for header in headers if header.description.layout != "job"):
        # A job can copy its data into its result, which its signer can read.
        delegation.require_action(delegations.USE_DATA)
        delegation.require_classification(description.classification)
        delegation.require_name(description.name)


def _require_key_commitment(delegation: Delegation, header: DataSetHeader) -> None:
    """Check a request for the key in a header. The request is known to have the header's key and classification."""
    if header.description.layout == "job":
        delegation.require_action(delegations.RESULTS)
        # The key of the owner's own service or packed job would give away its secrets. Only a delegate's job has a
        # fingerprint as its name, and the parts decrypt only under their own description.
        if not SHA256_HEX.fullmatch(header.description.name):
            raise delegations.only_the_teams_key(header.description.owner)
    else:
        delegation.require_action(delegations.DECRYPT)
        delegation.require_name(header.description.name)
