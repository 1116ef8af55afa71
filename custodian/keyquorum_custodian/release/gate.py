"""The release gate: all checks that a request must pass before this custodian releases its share.

:data:`CHECKS` and docs/spec/release.md list the checks in their order. A check returns or raises one typed error. The
first error ends the request, and nothing has changed by then. No check can be skipped. Each check stores its results in
the :class:`_Case` for later checks. The custodian uses its seeds only after all checks have passed.

The gate keeps a result only under a key that covers all its inputs:

- a manifest's signatures, by the envelope's SHA-256 and its owner's present keys (this module)
- the appraisal of evidence, by the evidence and the operators' documents, until it expires (``appraisals.py``)
- headers and grants, by their bytes and the manifest (``data_sets.py``)
- a policy's decision, by the bundle and the facts that it reads (``policy.py``, ``keyquorum_core.policy.engine``)

Clock, revocations, quarantine, ledger, state of epochs and grants, and quota are checked for every request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.roles import AGENT, WORKER
from keyquorum_core.cache import Cache
from keyquorum_core.changes.approvals import Asker
from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.crypto.hpke import seal, suite_of
from keyquorum_core.crypto.signing import MAX_ENVELOPE, PublicIdentity
from keyquorum_core.datasets.grant import Grant
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.parts import DataInput
from keyquorum_core.derivation import encode_contributions
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job import manifest
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.job.ranks import attempt_context
from keyquorum_core.ledger import merkle
from keyquorum_core.policy.engine import Decision
from keyquorum_core.policy.facts import DataFacts, JobFacts
from keyquorum_core.release.key_request import KeyRequest, open_owned, peek_request
from keyquorum_core.release.protocol import (
    NO_LEASE,
    WINDOW_LIFETIME,
    Answer,
    Leaf,
    LeaseTerms,
    encode_share,
    share_info,
    sign_answer,
)
from keyquorum_core.release.slots import encode_columns
from keyquorum_core.revocations import Revocations
from keyquorum_core.times import moment
from keyquorum_custodian.canary import Canary, Falsify
from keyquorum_custodian.keys.data_epochs import DataEpochs
from keyquorum_custodian.keys.epochs import Epochs, HeldEpoch
from keyquorum_custodian.keys.from_token import Computed, columns
from keyquorum_custodian.keys.from_token import contributions as contributions_of
from keyquorum_custodian.keystore.database import Group
from keyquorum_custodian.keystore.restore_state import RestoreState
from keyquorum_custodian.keystore.store import Keystore, ReleaseRecord
from keyquorum_custodian.ledger.reader import Reader
from keyquorum_custodian.ledger.witness import NOWHERE, CheckpointUpdate, Inclusion, Witness
from keyquorum_custodian.legacy.revoked_grants import RevokedGrants
from keyquorum_custodian.release.appraisals import Appraisals
from keyquorum_custodian.release.approvals import Approvers
from keyquorum_custodian.release.data_sets import Data, DataSets, OpenedKeys
from keyquorum_custodian.release.delegates import Delegates, require_allowed
from keyquorum_custodian.release.job_starts import NO_FIRST_LEAF, FirstLeaf, JobStarts
from keyquorum_custodian.release.leaf import LEAF_SKEW, check_names_recipient, check_names_request, check_size
from keyquorum_custodian.release.leases import Lease, Leases
from keyquorum_custodian.release.policy import CustodianPolicy
from keyquorum_custodian.release.quota import Quota
from keyquorum_custodian.release.revocations import Withdrawn
from keyquorum_custodian.release.rights import Rights
from keyquorum_custodian.release.services import check_service, require_in_force
from keyquorum_custodian.release.slots import check_slots
from keyquorum_custodian.release.windows import Windows
from keyquorum_custodian.trust.control import Control, Epoch
from keyquorum_custodian.trust.name_keys import NameKeys
from keyquorum_custodian.trust.owners import Owners

__all__ = ["CHECKS", "LEAF_SKEW", "Gate", "ReleaseRequest"]

_KEPT_MANIFESTS = 512


@dataclass(frozen=True, slots=True)
class ReleaseRequest:
    """One request for this custodian's share, with the exact bytes that arrived.

    - ``manifest``: the envelope of a manifest or a key request
    - ``evidence``: the worker's evidence document; empty if the recipient is the owner
    - ``leaf``, ``inclusion``: the release's ledger entry, and the proof that the ledger contains it
    - ``update``: the checkpoint for that proof, if this custodian may not know it yet
    - ``presentation``: with evidence, the worker's signature that it sends this evidence itself
    - ``first``: for a retired epoch, the job's first leaf
    - ``data``: the headers and grants of the data sets to open
    - ``unheard``: the recipient has left, so the release is checked and recorded, but no share is made
    """

    manifest: bytes
    evidence: bytes
    leaf: bytes
    inclusion: Inclusion = NOWHERE
    update: CheckpointUpdate | None = None
    presentation: bytes = b""
    first: FirstLeaf = NO_FIRST_LEAF
    data: tuple[DataInput, ...] = ()
    unheard: bool = False


@dataclass(frozen=True, slots=True)
class _Verified:
    """A manifest or key request with verified signatures, and values computed from its payload."""

    manifest: Manifest | KeyRequest
    owner: PublicIdentity
    job_id: str
    subject: bytes
    subject_hex: str
    owner_hpke_sha256: str
    context: bytes
    facts: JobFacts


class _Case:
    """One request and the results of its checks so far."""

    __slots__ = (
        "appraisal",
        "counted",
        "data",
        "decision",
        "delegation",
        "development",
        "epoch",
        "falsify",
        "leaf",
        "leaf_hash",
        "no_update",
        "now",
        "recipient",
        "request",
        "revocations",
        "verified",
    )

    def __init__(self, request: ReleaseRequest, now: int) -> None:
        self.request = request
        self.now = now
        self.development = False
        self.counted = True
        self.falsify: Falsify | None = None
        self.verified: _Verified
        self.leaf: Leaf
        self.leaf_hash: bytes
        self.no_update: KeyquorumError | None = None
        self.epoch: HeldEpoch
        self.recipient: bytes
        self.appraisal: Appraisal | None = None
        self.data: Data
        self.delegation: Delegation | None = None
        self.decision: Decision
        self.revocations: Revocations


class Gate:
    """One custodian's release gate. Use it from one thread only. ``clock`` returns Unix seconds."""

    def __init__(
        self,
        custodian_id: str,
        *,
        roster_expires_at: int,
        owners: Owners,
        delegates: Delegates,
        control: Control,
        name_keys: NameKeys,
        epochs: Epochs,
        appraisals: Appraisals,
        canary: Canary,
        leases: Leases,
        withdrawn: Withdrawn,
        roster_digest: str,
        windows: Windows,
        policy: CustodianPolicy,
        quota: Quota,
        witness: Witness,
        reader: Reader,
        job_starts: JobStarts,
        keystore: Keystore,
        restore_state: RestoreState,
        clock: Callable[[], float],
    ) -> None:
        self._restore_state = restore_state
        self.custodian_id = custodian_id
        self._roster_expires_at = roster_expires_at
        self._owners = owners
        self._delegates = delegates
        self._control = control
        self._name_keys = name_keys
        self._epochs = epochs
        self._appraisals = appraisals
        self._canary = canary
        self._leases = leases
        self._withdrawn = withdrawn
        self._roster_digest = roster_digest
        self._windows = windows
        self._policy = policy
        self._quota = quota
        self._witness = witness
        self._reader = reader
        self._job_starts = job_starts
        self._keystore = keystore
        self._clock = clock
        self._manifests: Cache[bytes, _Verified] = Cache(_KEPT_MANIFESTS)
        self.revoked_grants = RevokedGrants(keystore, control, int(clock()))
        self.runs = reader.runs
        self._rights = Rights(reader.changes, self.revoked_grants)
        self._data_epochs = DataEpochs(custodian_id, epochs, restore_state, reader.changes)
        self._data_sets = DataSets(control, self._data_epochs, self._rights)
        self._opened_keys = OpenedKeys()

    def release(self, request: ReleaseRequest) -> Answer:
        """Check a request and return this custodian's share, sealed to the recipient and signed.

        Raises the error of the first failed check, with ``check`` and ``custodian`` in its details. Nothing was then
        computed, recorded or counted. Raises ``STORAGE`` if the release could not be recorded. The share is then
        discarded. A checkpoint in the request is accepted even if the request fails, because later requests depend on
        it.
        """
        (outcome,) = self.release_together([request])
        if isinstance(outcome, Answer):
            return outcome
        raise outcome

    def release_together(
        self, requests: Sequence[ReleaseRequest], computed: Computed | None = None
    ) -> list[Answer | Exception]:
        """Handle several requests that arrived together. Returns the result or error of :meth:`release` for each.

        The requests are checked in order, and one failure does not affect the others. All releases are committed to the
        disk together, before any answer is returned. If the commit fails, every request in it gets that error.

        ``computed`` has what a hardware module computed from its seeds. If a request that passed all checks needs more,
        its result is :class:`TokenNeeded`, and nothing was recorded. The caller must then get it and repeat the
        request. Without ``computed``, this method asks the module itself, and waits.
        """
        outcomes: list[Answer | Exception] = []
        recorded: list[tuple[int, Group, _Case, bool]] = []
        for request in requests:
            case = _Case(request, int(self._clock()))
            try:
                self._judge(case)
                answer = self._answer(case, computed)
                group, new = self._record(case, answer)
            except Exception as error:
                outcomes.append(error)
                continue
            if new:
                self._quota.count(case.verified.manifest.owner, case.now, case.leaf.slots or 1)
            recorded.append((len(outcomes), group, case, new))
            outcomes.append(answer)
        self._keystore.settle()
        for position, group, case, new in recorded:
            if group.error is not None:
                outcomes[position] = group.error
                if new:
                    self._quota.discount(case.verified.manifest.owner, case.now, case.leaf.slots or 1)
        return outcomes

    def _judge(self, case: _Case) -> None:
        try:
            if case.request.update is not None:
                self._witness.update(case.request.update)
            # The checks before that of the ledger must see every restriction, also those that a new log has left out.
            self._reader.require_complete()
        except KeyquorumError as error:
            case.no_update = error
        for name, check in CHECKS:
            try:
                check(self, case)
            except KeyquorumError as error:
                error.details["check"] = name
                error.details["custodian"] = self.custodian_id
                raise

    def require_ready(self) -> None:
        """Raise the error that every request would get now, because of the roster, the revocations or the policy."""
        self.require_roster()
        self._withdrawn.current()
        self.require_policy()

    def require_roster(self) -> None:
        """Raises ``EXPIRED`` or ``REVOKED``. Ceremonies, endorsements and waiting periods need this as releases do."""
        self._check_roster(_Case(ReleaseRequest(b"", b"", b""), int(self._clock())))
        for digest in (self._roster_digest, *(each.digest for each in self._reader.changes.later_rosters())):
            self._withdrawn.require_unlisted("roster", digest)

    def require_policy(self) -> None:
        """Raises ``REVOKED`` for a revoked policy bundle, accepted or waiting, and the errors of an invalid one."""
        for engine, _ in self._policy.all_in_force():
            self._withdrawn.require_unlisted("policy", engine.bundle_digest)

    def require_delegated(self, signed: Manifest, headers: list[DataSetHeader]) -> None:
        """Raise the error that a worker would get now because of the delegation, if a delegate has signed the job."""
        if signed.delegate is not None:
            found = self._delegates.require(signed, signed.delegate, self._withdrawn.current(), int(self._clock()))
            require_allowed(found, signed, headers)

    # -- the same checks for a status. They release and count nothing (docs/spec/outlook.md) -----------------------

    def require_asker(self, owner: str, fingerprint: str, key_id: str, epoch: int) -> PublicIdentity:
        """Raise the error that this owner would get for this epoch now, or return the identity that has its name.
        Without ``fingerprint``, any identity fits."""
        known = self._require_standing_of(owner, fingerprint)
        self._served(owner, key_id, epoch)
        self._quota.check(owner, int(self._clock()))
        return known

    def require_grantee(self, header: DataSetHeader, grant: Grant) -> PublicIdentity:
        """As :meth:`require_asker`. A job has its own epoch, so this custodian need not hold that of its data."""
        if grant.decrypt:
            return self.require_asker(grant.to, grant.to_identity, header.key_id, header.epoch)
        known = self._require_standing_of(grant.to, grant.to_identity)
        self._require_kind_of_key(grant.to, self._data_epochs.in_use(header))
        self._quota.check(grant.to, int(self._clock()))
        return known

    def _require_standing_of(self, owner: str, fingerprint: str) -> PublicIdentity:
        known = self._control.identity(owner)
        if fingerprint not in ("", known.fingerprint):
            step = "The data's owner grants it again, with `keyquorum grant create`."
            raise RefusedError(Reason.GRANT, f"it is for an earlier identity of {owner}", next_step=step)
        self._withdrawn.current().require_standing("owner", known.fingerprint)
        return known

    def over_quota(self) -> list[str]:
        """The owners that have reached the hourly limit."""
        return self._quota.exhausted(int(self._clock()))

    def require_data(self, data: Data, asker: PublicIdentity) -> None:
        """Raise the error that this identity's request with these data sets and grants would get now."""
        self._data_sets.require_user(asker, data)
        self._data_sets.check(data, self._withdrawn.current(), int(self._clock()))

    def require_service(self, signed: Manifest, subject: bytes, job_id: str) -> None:
        """Raise the error that this service would get now, on any machine. ``subject`` is the digest of ``signed``."""
        self._control.require_signature(signed.owner, signed.owner_identity, self._withdrawn.current())
        self.require_asker(signed.owner, "", signed.key_id, signed.epoch)
        self._withdrawn.current().require_standing("job", job_id)
        self._job_starts.require_possible(self._epochs.active(signed.key_id, signed.epoch), job_id, signed, subject)
        require_in_force(signed, subject, self._rights, self._control)

    def flush(self) -> None:
        """Write the data that need not be on the disk before an answer. Raises ``STORAGE``."""
        self._appraisals.flush(int(self._clock()))
        self._policy.flush()

    # -- the checks, in order --------------------------------------------------------------------------------------

    def _check_standing(self, case: _Case) -> None:
        """This custodian was not restored from a backup, or has since proved that its data is up to date."""
        # An old backup would bring back revoked owners and destroyed epochs.
        self._restore_state.require_proved()

    def _check_roster(self, case: _Case) -> None:
        """This custodian's roster has not expired since the start, nor has a later one that is decided."""
        # A coordinator could hide the next roster, and keep removed operators in power for ever.
        if case.now >= self._roster_expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                "this custodian's roster has expired",
                expected=f"before {moment(self._roster_expires_at)}",
                actual=moment(case.now),
                next_step="The cluster's operators must sign a new roster. Then install it and restart the custodian.",
            )
        decided = self._reader.changes.later_decided_roster()
        # It could also go on with the custodians whose review is late, after all others have stopped.
        if decided is not None and case.now >= decided.expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                f"the ledger's roster (version {decided.version}) has expired",
                expected=f"before {moment(decided.expires_at)}",
                next_step="The cluster's operators must sign a new roster.",
            )

    def _check_manifest(self, case: _Case) -> None:
        """The manifest is valid and in canonical form. It has both signatures (Ed25519 and ML-DSA) of an owner whom
        this custodian knows, or of a delegate that it names, and no others."""
        check_size("manifest", case.request.manifest, MAX_ENVELOPE)
        digest = hashlib.sha256(case.request.manifest).digest()
        verified = self._manifests.get(digest)
        # A manifest that was verified before must not outlive its owner's keys.
        if verified is not None and self._owner_of(verified.manifest) != verified.owner:  # check
            verified = None
        if verified is None:
            verified = self._verify_manifest(case.request.manifest)
            self._manifests[digest] = verified
        case.verified = verified

    def _owner_of(self, claimed: Manifest | KeyRequest) -> PublicIdentity:
        """The identity that controls the owner's name. Only a service outlasts the identity that has signed it."""
        if _is_service(claimed) and self._control.has_held(claimed.owner, claimed.owner_identity):
            return claimed.owner_identity
        return self._control.identity(claimed.owner)

    def _verify_manifest(self, envelope: bytes) -> _Verified:
        owner = self._owner_of(peek_request(envelope).document)
        asked = open_owned(envelope, owner)
        opened, binding = asked.document, asked.binding()
        return _Verified(
            manifest=opened,
            owner=owner,
            job_id=binding.job_id,
            subject=binding.subject,
            subject_hex=binding.subject.hex(),
            owner_hpke_sha256=hashlib.sha256(opened.owner_hpke).hexdigest(),
            context=binding.context(),
            facts=JobFacts.of(opened, binding.job_id),
        )

    def _check_leaf(self, case: _Case) -> None:
        """The leaf names the job, manifest, evidence, key and epoch of this request, and its time is the present."""
        case.leaf = leaf = Leaf.parse(case.request.leaf)
        case.leaf_hash = merkle.leaf_hash(case.request.leaf)
        verified = case.verified
        check_names_request(
            leaf,
            verified.manifest,
            case.request.evidence,
            job_id=verified.job_id,
            manifest_sha256=verified.subject_hex,
            egress=verified.facts.egress,
            granted=any(each.grant for each in case.request.data),
            now=case.now,
        )

    def _check_revocation(self, case: _Case) -> None:
        """The operators have not revoked this custodian's roster, the owner or the job. Revoked workers and policies
        are checked later, when they are known."""
        case.revocations = self._withdrawn.current()
        signed, owner = case.verified.manifest, case.verified.owner
        if _is_service(signed):
            # A service of a retired identity needs an heir that answers for it.
            self._control.require_signature(signed.owner, owner, case.revocations)
            owner = self._control.identity(signed.owner)
        # A thief could go on using an owner's key, or a job that was signed with it.
        case.revocations.require_asker(job_id=case.verified.job_id, owner=owner.fingerprint, roster=self._roster_digest)
        for roster in self._reader.changes.later_rosters():
            # The coordinator could use the custodians that have not installed it. Theirs can name the same keys.
            case.revocations.require_standing("roster", roster.digest)

    def _check_window(self, case: _Case) -> None:
        """The manifest is valid now, by this custodian's clock."""
        # Anyone who has seen a manifest could send it again years later.
        manifest.check_window(case.verified.manifest, case.now, for_owner=not case.request.evidence)

    def _check_key(self, case: _Case) -> None:
        """This custodian serves the epoch, which is active or retired. Canary keys are only for owners of drills, and
        these owners get only canary keys."""
        signed = case.verified.manifest
        case.epoch = self._served(signed.owner, signed.key_id, signed.epoch)

    def _served(self, owner: str, key_id: str, number: int) -> HeldEpoch:
        # A restored custodian could serve an epoch that the others have destroyed.
        self._restore_state.require_served(key_id, number)
        epoch = self._epochs.active(key_id, number)
        # The drills' owner could use a real key, and a real owner one with injected faults.
        self._require_kind_of_key(owner, epoch)
        return epoch

    def _require_kind_of_key(self, owner: str, epoch: Epoch) -> None:
        # The coordinator holds the key of the drills' owner. It must not reach real keys with it.
        if self._owners.for_drills(owner) is not epoch.policy.canary:
            raise _not_for_drills(owner, epoch)

    def _check_ledger(self, case: _Case) -> None:
        """The ledger contains exactly this leaf. Its tree extends every tree that this custodian has accepted, and a
        quorum of custodians cosigned it recently. This custodian has read every change in it."""
        # A coordinator must not get an answer while it shows a checkpoint that this custodian refuses.
        if case.no_update is not None:
            raise case.no_update
        # A coordinator could have a key released in secret, or in a fork that no auditor sees.
        self._witness.require_shown(case.leaf_hash, case.request.inclusion)
        case.falsify = self._canary.at_gate(case.epoch.key_id, case.epoch.policy)

    def _check_delegate(self, case: _Case) -> None:
        """The owner itself has signed, or a person or workload with a delegation that is in force."""
        signed = case.verified.manifest
        if signed.delegate is not None:
            # Anyone can sign a request that names an owner and calls itself a delegate.
            case.delegation = self._delegates.require(signed, signed.delegate, case.revocations, case.now)

    def _check_start(self, case: _Case) -> None:
        """The epoch is active, or the job began before the epoch was retired. This does not apply to an owner's own
        data: the owner must read the data to encrypt it under the next epoch, so the old epoch serves it until it is
        destroyed. But it takes no new data."""
        verified = case.verified
        if not isinstance(verified.manifest, KeyRequest):
            # A new job could choose a retired epoch whose seeds were stolen.
            self._job_starts.require_in_time(
                case.epoch, verified.job_id, verified.manifest, verified.subject, case.request.first, case.now
            )
        elif verified.manifest.new_data:
            # The coordinator could call an epoch the newest whose seeds were stolen.
            case.epoch.require_active()

    def _check_slots(self, case: _Case) -> None:
        """The answer has room for the request's slots, and their owner still allows the epoch."""
        signed = case.verified.manifest
        if isinstance(signed, KeyRequest) and signed.slots:
            # Anyone who may ask for slots could ask under any epoch that was ever used.
            check_slots(
                signed, len(case.epoch.indices), self._reader.changes, self._control, with_data=bool(case.request.data)
            )

    def _check_recipient(self, case: _Case) -> None:
        """The recipient may get the share.

        The recipient is the owner who signed the request or, for a job, a worker. This custodian must accept the
        worker's evidence. The evidence must have the types that the manifest requires, the worker must be in a region
        that the manifest allows, and it must not be revoked or in quarantine. A worker that already has the key renews
        its lease: its evidence must be new and must continue its earlier evidence.
        """
        signed = case.verified.manifest
        if case.request.evidence:
            # A coordinator could send an owner's key request with a worker's evidence, and get the owner's data key.
            if isinstance(signed, KeyRequest):
                raise RefusedError(
                    Reason.RECIPIENT,
                    f"a key with purpose {signed.purpose} is released only to its owner",
                    expected="no evidence",
                    actual="a worker's evidence",
                    next_step="The owner must request this key without evidence. Workers can get only keys of jobs.",
                )
            appraisal = self._leases.appraise(
                case.request.evidence,
                bytes.fromhex(case.leaf.evidence_sha256),
                signed.evidence_types,
                case.now,
                job_id=case.verified.job_id,
                recipient_sha256=case.leaf.recipient_sha256,
                policy=case.epoch.policy,
                presentation=case.request.presentation,
                revocations=case.revocations,
            )
            # An agent's image runs its owner's own programs, which would ignore the limits of a job and its grants.
            appraisal.require_role(WORKER if signed.options.service is None else AGENT)
            # The coordinator could run the job in a country that its owner has excluded.
            appraisal.require_region(signed.regions)
            case.appraisal = appraisal
            case.recipient = appraisal.hpke_key
            case.development = appraisal.development
            digest = hashlib.sha256(case.recipient).hexdigest()
        else:
            case.recipient = signed.owner_hpke
            digest = case.verified.owner_hpke_sha256
        check_names_recipient(case.leaf, recipient_sha256=digest, development=case.development)
        suite = suite_of(case.recipient)
        # A recipient could take a share under weaker encryption than the epoch promises.
        if suite != case.epoch.suite:
            raise RefusedError(
                Reason.RECIPIENT,
                "the recipient's encryption key has a different HPKE suite than the epoch requires",
                expected=case.epoch.suite,
                actual=suite,
                next_step=f"Use a recipient key with suite {case.epoch.suite}.",
            )

    def _check_service(self, case: _Case) -> None:
        """A service goes only to a machine that its owner named, and only until the owner revokes it."""
        signed, evidence = case.verified.manifest, case.request.evidence
        if isinstance(signed, Manifest) and signed.options.service is not None:
            # Any agent with the right image could take another owner's service.
            check_service(signed, case.verified.subject, evidence, case.appraisal, self._rights, self._control)

    def _check_policy(self, case: _Case) -> None:
        """This custodian's own policies permit this release now. ``logged=True``: an earlier check found it in the
        ledger."""
        facts = case.verified.facts
        if case.appraisal is None and case.epoch.policy.canary:
            # A drill's job runs nowhere. For its owner, it counts like a key request, which names none of these.
            facts = replace(facts, regions=(), evidence_types=(), unprepared=(), purposes=facts.purposes or ("data",))
        case.decision = self._policy.check_recipient(
            facts, case.appraisal, logged=True, approvals=lambda people: self._approvers(case).among(facts, people)
        )
        # A coordinator could withhold the successor of a policy that permits too much.
        case.revocations.require_standing("policy", case.decision.bundle_digest)
        for digest in self._policy.waiting_bundles():
            # It could also use the custodians that have not reviewed that policy. Their earlier one can say the same.
            case.revocations.require_standing("policy", digest)

    def _approvers(self, case: _Case) -> Approvers:
        signed = case.verified.manifest
        # An inherited service names the retired identity. Its heir could approve it as a second person.
        owner = self._control.identity(signed.owner) if _is_service(signed) else signed.owner_identity
        return Approvers(
            changes=self._reader.changes,
            identity_of=self._control.person,
            revocations=case.revocations,
            asker=Asker(signed.owner, case.verified.facts.delegate, signed.signer),
            owner_identity=owner,
            payload_sha256=case.verified.subject_hex,
            now=case.now,
        )

    def _check_data(self, case: _Case) -> None:
        """The recipient may open each data set: it is the data's owner, or a worker that header, grant and this
        custodian's policies allow."""
        verified, worker = case.verified, case.appraisal
        case.data = self._data_sets.read(
            verified.manifest, verified.subject, case.request.data, to_worker=worker is not None
        )
        # A coordinator could send one request and its leaf again, each time with the header of another job.
        self._opened_keys.require_same(case.leaf_hash, case.data)
        if isinstance(verified.manifest, KeyRequest) and not case.data.sets:
            # Such a key depends on the owner's name alone, and a later identity can have the same name.
            was_absent = self.custodian_id in case.epoch.facts.absent
            self._name_keys.require(verified.manifest.owner, case.epoch, was_absent=was_absent)
        # What follows from signed bytes is cached. Owners, epochs and grants can end at any time.
        self._data_sets.check(case.data, case.revocations, case.now)
        for header, _ in case.data.sets:
            if worker is not None and header.description.layout != "job":
                # A job could call itself public, and open data that has stricter rules.
                self._policy.check_data(DataFacts.of(header.description), verified.facts, worker, self._approvers(case))

    def _check_delegation(self, case: _Case) -> None:
        """A delegate stays within the actions, keys, classifications and names that it was given."""
        if case.delegation is not None:
            # A workload that may submit jobs could open its team's stored data.
            require_allowed(case.delegation, case.verified.manifest, [header for header, _ in case.data.sets])

    def _check_image(self, case: _Case) -> None:
        """The worker runs an image that the manifest and each grant allow."""
        signed, worker = case.verified.manifest, case.appraisal
        if worker is None or not isinstance(signed, Manifest):
            return
        # The coordinator could choose an image that the operators allow, but the owner does not trust.
        worker.require_image(signed.options.worker_images, "the job")
        for _, grant in case.data.sets:
            if grant is not None:
                # The grantee writes the manifest, so only the grant can keep data from an image of its choice.
                worker.require_image(grant.images, f"grant {grant.id}")

    def _check_quota(self, case: _Case) -> None:
        """The owner has not reached the hourly limit. A leaf that was already answered is not counted again. Nor is
        a renewal that is due: its worker already has the key."""
        if case.appraisal is not None:
            lease = case.verified.job_id, case.leaf.recipient_sha256
            case.counted = not self._leases.is_due(*lease, case.appraisal, case.epoch.policy, case.now)
        if not case.counted:
            return
        try:
            # A thief of an owner's key could fetch the keys of all its jobs at once.
            self._quota.check(case.verified.manifest.owner, case.now, case.leaf.slots or 1)
        except RefusedError:
            if not self._keystore.has_release(case.leaf_hash):
                raise

    def _check_runs(self, case: _Case) -> None:
        """Each grant that limits its runs has one left for this job and worker key, and the ledger has decided so.

        This check is last, because the coordinator enters a run only for a request that has passed all others."""
        run = case.verified.job_id, case.leaf.run
        limited = [grant for _, grant in case.data.sets if grant is not None and grant.runs]
        for grant in limited:
            # A grantee could learn the data by running more jobs than the grant allows.
            self.runs.require_left(grant, *run)
        for grant in limited:
            # In forks of the ledger, a coordinator could spend the last run many times.
            self.runs.require_decided(grant, *run)

    # -- the answer ------------------------------------------------------------------------------------------------

    def _answer(self, case: _Case, computed: Computed | None) -> Answer:
        verified, epoch = case.verified, case.epoch
        leaf_hash = case.leaf_hash
        window = self._windows.current()
        if case.request.unheard:
            return Answer(self.custodian_id, epoch.key_id, epoch.epoch, window.number, b"", b"")
        with epoch.lease():
            share = self._share(case, computed)
        sealed = seal(case.recipient, share, share_info(leaf_hash, self.custodian_id, case.recipient))
        return sign_answer(
            window.answer_key,
            verified.subject,
            leaf_hash,
            self.custodian_id,
            epoch.key_id,
            epoch.epoch,
            window.number,
            sealed,
        )

    def _share(self, case: _Case, computed: Computed | None) -> bytes:
        signed, context, epoch = case.verified.manifest, case.verified.context, case.epoch
        if isinstance(signed, KeyRequest) and signed.slots:
            slots = signed.scope.contexts(epoch.epoch, signed.slot_ids())
            return encode_columns(columns(epoch, context, slots, computed))
        policy = epoch.policy
        terms = NO_LEASE if case.appraisal is None else LeaseTerms(policy.lease_seconds, policy.reattest_seconds)
        contributions = contributions_of(epoch, context, computed)
        if case.falsify is not None:
            contributions = case.falsify(contributions)
        share = encode_share(contributions, terms)
        if case.leaf.ranks:  # only a worker's leaf has them
            attempt = attempt_context(epoch.key_id, epoch.epoch, case.verified.subject, case.leaf.ranks)
            share += encode_contributions(contributions_of(epoch, attempt, computed))
        return share + self._data_sets.open(case.data, computed)

    def _record(self, case: _Case, answer: Answer) -> tuple[Group, bool]:
        """Add the release, and a worker's lease, to the keystore's next commit. The second value is whether it counts
        for the quota."""
        record = ReleaseRecord(
            leaf_hash=case.leaf_hash,
            leaf=case.request.leaf,
            owner=case.verified.manifest.owner,
            released_at=case.now,
            window=answer.window,
            development=case.development,
            policy_sha256=case.decision.bundle_digest,
            policy_version=case.decision.bundle_version,
            decision_sha256=case.decision.digest.hex(),
        )
        with self._keystore.joined() as group:
            new = self._keystore.record_release(record, counted=case.counted)
            if new and case.appraisal is not None:
                leaf, policy = case.leaf, case.epoch.policy
                start = case.now
                nonce_ends = case.appraisal.attested_at + WINDOW_LIFETIME
                # Sending old evidence again must not extend the lease.
                if start > nonce_ends:  # check
                    start = nonce_ends
                lease = Lease(
                    job_id=leaf.job_id,
                    recipient_sha256=leaf.recipient_sha256,
                    key_id=leaf.key_id,
                    epoch=leaf.epoch,
                    granted_at=case.now,
                    until=start + policy.lease_seconds,
                    renewals=0,
                    revoked="",
                )
                self._leases.grant(lease, case.appraisal)
        self._opened_keys.note(case.leaf, case.leaf_hash, case.data, case.now)
        return group, new and case.counted


def _is_service(signed: Manifest | KeyRequest) -> bool:
    return isinstance(signed, Manifest) and signed.options.service is not None


def _not_for_drills(owner: str, epoch: Epoch) -> RefusedError:
    canary = epoch.policy.canary
    return RefusedError(
        Reason.CANARY,
        "this canary key is only for drills" if canary else "an owner for drills can use only canary keys",
        expected="an owner added with --canary" if canary else "a canary key",
        actual=owner if canary else epoch.key_id,
        next_step="Use a key that was not made with --canary." if canary else "Use a key made with --canary.",
    )


CHECKS: Final[tuple[tuple[str, Callable[[Gate, _Case], None]], ...]] = (
    ("standing", Gate._check_standing),
    ("roster", Gate._check_roster),
    ("manifest", Gate._check_manifest),
    ("leaf", Gate._check_leaf),
    ("revocation", Gate._check_revocation),
    ("window", Gate._check_window),
    ("key", Gate._check_key),
    ("ledger", Gate._check_ledger),
    ("delegate", Gate._check_delegate),
    ("start", Gate._check_start),
    ("slots", Gate._check_slots),
    ("recipient", Gate._check_recipient),
    ("service", Gate._check_service),
    ("policy", Gate._check_policy),
    ("data", Gate._check_data),
    ("delegation", Gate._check_delegation),
    ("image", Gate._check_image),
    ("quota", Gate._check_quota),
    ("runs", Gate._check_runs),
)
