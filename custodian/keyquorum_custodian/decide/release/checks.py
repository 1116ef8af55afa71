"""All checks that a request must pass before this custodian releases its share.

Invariants:

- :data:`CHECKS` lists every check, in the order of docs/spec/release.md. None can be skipped, and the first error stops
  the request. Only a request that has passed them all gets a permit.
- Every release has an entry in the ledger, and this custodian has read all entries before it. So a revocation applies
  to every release that follows it in the ledger. It need not be committed or reviewed first.
- A custodian that has unread entries releases nothing. If new entries are hidden from it, it serves its older views for
  at most ``max_decision_age``. If its admin has not reviewed a document yet, it releases only what both its own version
  and the ledger's version permit.
- A result is cached only under a key that covers all its inputs. Time, revocations, quarantine, the ledger, the state
  of epochs and grants, and the quota are checked for every request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, TypeGuard

from keyquorum_core.attestation.appraisal import Appraisal
from keyquorum_core.attestation.registers import registers_of
from keyquorum_core.attestation.roles import AGENT, WORKER
from keyquorum_core.cache import Cache
from keyquorum_core.changes.approvals import Asker
from keyquorum_core.changes.delegations import Delegation
from keyquorum_core.changes.owners import cancelled_job
from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.crypto.signing import MAX_ENVELOPE, PublicIdentity
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.job import manifest
from keyquorum_core.job.manifest import Manifest
from keyquorum_core.ledger import merkle
from keyquorum_core.policy.engine import CedarDecision
from keyquorum_core.policy.facts import DataFacts
from keyquorum_core.release.key_request import KeyRequest, open_job_request, peek_request
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide import rosters
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.name_keys import NameKeys
from keyquorum_custodian.decide.permits import Data, ReleasePermit
from keyquorum_custodian.decide.records import Epoch, EpochWithSeeds
from keyquorum_custodian.decide.release.approvals import Approvers
from keyquorum_custodian.decide.release.custodian_state import CustodianState
from keyquorum_custodian.decide.release.data_sets import DataSets, OpenedKeys
from keyquorum_custodian.decide.release.delegates import DelegateChecks, require_allowed
from keyquorum_custodian.decide.release.job_starts import StartRule
from keyquorum_custodian.decide.release.leases import LeaseRule
from keyquorum_custodian.decide.release.ledger_entry import check_names_recipient, check_names_request, check_size
from keyquorum_custodian.decide.release.policy import Policies
from keyquorum_custodian.decide.release.request import ShareRequest, VerifiedRequest, is_service
from keyquorum_custodian.decide.release.rights import Rights
from keyquorum_custodian.decide.release.runs import RunRule
from keyquorum_custodian.decide.release.slots import check_slots

_CACHED_MANIFESTS: Final = 512


@dataclass(slots=True)
class _Case:
    """One request. Each check stores its results here for the later ones."""

    request: ShareRequest
    now: int
    ledger_error: KeyquorumError | None
    verified: VerifiedRequest = field(init=False)
    leaf: ReleaseEntry = field(init=False)
    leaf_hash: bytes = field(init=False)
    revocations: Revocations = field(init=False)
    epoch: EpochWithSeeds = field(init=False)
    delegation: Delegation | None = None
    recipient: bytes = field(init=False)
    appraisal: Appraisal | None = None
    decision: CedarDecision = field(init=False)
    data: Data = field(init=False)
    is_counted: bool = True
    gives_contributions: bool = True


@dataclass(slots=True)
class Checks:
    """One custodian's checks. ``drill`` can refuse a canary's release, and never allows one."""

    own: CustodianState
    control: NameControl
    delegates: DelegateChecks
    starts: StartRule
    leases: LeaseRule
    policy: Policies
    rights: Rights
    data_sets: DataSets
    runs: RunRule
    drill: Callable[[Epoch], object]
    opened_keys: OpenedKeys = field(default_factory=OpenedKeys)
    _manifests: Cache[bytes, VerifiedRequest] = field(default_factory=lambda: Cache(_CACHED_MANIFESTS))

    def permit(self, request: ShareRequest, now: int, ledger_error: KeyquorumError | None) -> ReleasePermit:
        """Run all checks, and issue the permit. Raises the error of the first failed check, with ``check`` in its
        details.

        ``ledger_error`` says why this custodian has refused the request's checkpoint, or has not read all its entries.
        """
        case = _Case(request, now, ledger_error)
        for name, check in CHECKS:
            try:
                check(self, case)
            except KeyquorumError as error:
                error.details["check"] = name
                raise
        return ReleasePermit(
            signed=case.verified.manifest,
            subject=case.verified.subject,
            context=case.verified.context,
            epoch=case.epoch,
            data=case.data,
            recipient=case.recipient,
            appraisal=case.appraisal,
            leaf=case.leaf,
            leaf_hash=case.leaf_hash,
            decision=case.decision,
            is_counted=case.is_counted,
            now=now,
            gives_contributions=case.gives_contributions,
        )

    def require_roster(self, now: int) -> None:
        """Raises ``EXPIRED`` or ``REVOKED``. Ceremonies, endorsements and waiting periods need this as releases do."""
        views = self.control.sources.roster_views()
        views.require(lambda view: rosters.require_in_date(view, now))
        views.require(lambda view: self.own.revocations.require_unlisted("roster", view.roster.digest))

    def require_policy(self) -> None:
        """Raises ``REVOKED`` for a revoked policy bundle, and the errors of an invalid one."""
        for engine, _ in self.policy.all_in_force():
            self.own.revocations.require_unlisted("policy", engine.bundle_digest)

    def served(self, owner: str, key_id: str, number: int) -> EpochWithSeeds:
        """Return the epoch, or raise an error unless this custodian serves it to this owner."""
        # A restored custodian could serve an epoch that the others have destroyed.
        self.own.restored.require_served(key_id, number)
        epoch = self.own.epochs.active(key_id, number)
        # The drills' owner could use a real key, and a real owner one with injected faults.
        self.require_kind_of_key(owner, epoch)
        return epoch

    def require_kind_of_key(self, owner: str, epoch: Epoch) -> None:
        require_kind_of_key(self.control, owner, epoch)

    def require_holder(self, owner: str, epoch: EpochWithSeeds) -> None:
        """Check that this owner may get the keys that are derived from its name alone."""
        state = self.own
        was_absent = state.id in epoch.absent
        self.control.require(
            lambda names: NameKeys(names, state.requests, state.added).require(owner, epoch, was_absent=was_absent)
        )

    # -- the checks, in order --------------------------------------------------------------------------------------

    def _check_standing(self, case: _Case) -> None:
        """This custodian was not restored from a backup, or has since proved that its data is up to date."""
        # An old backup would bring back revoked owners and destroyed epochs.
        self.own.restored.require_proved()

    def _check_roster(self, case: _Case) -> None:
        """This custodian's roster has not expired since the custodian started."""
        self.control.sources.roster_views().require(lambda view: rosters.require_in_date(view, case.now))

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
            unverified = peek_request(case.request.manifest).document
            verified = VerifiedRequest.open(case.request.manifest, self._owner_of(unverified))
            self._manifests[digest] = verified
        case.verified = verified

    def _owner_of(self, unverified: Manifest | KeyRequest) -> PublicIdentity:
        """Return the identity that controls the owner's name.

        Only a service outlasts the identity that has signed it.
        """
        if is_service(unverified) and self.control.has_held(unverified.owner, unverified.owner_identity):
            return unverified.owner_identity
        return self.control.identity(unverified.owner)

    def _check_ledger_entry(self, case: _Case) -> None:
        """The ledger entry names the job, manifest, evidence, key and epoch of this request, and its time is the
        present.
        """
        case.leaf = leaf = ReleaseEntry.parse(case.request.leaf)
        case.leaf_hash = merkle.leaf_hash(case.request.leaf)
        verified = case.verified
        check_names_request(
            leaf,
            verified.manifest,
            case.request.evidence,
            job_id=verified.job_id,
            manifest_sha256=verified.subject.hex(),
            egress=verified.facts.egress,
            granted=any(data_input.grant for data_input in case.request.data),
            now=case.now,
        )

    def _check_revocation(self, case: _Case) -> None:
        """The operators have not revoked this custodian's roster, the owner or the job. Revoked workers and policies
        are checked later, when they are known."""
        case.revocations = self.own.revocations.current()
        signed = case.verified.manifest
        owner = case.verified.owner
        if is_service(signed):
            # A service of a retired identity needs a new owner that is responsible for it.
            self.control.require(lambda names: names.require_signature(signed.owner, owner, case.revocations))
            owner = self.control.identity(signed.owner)
        asker = {"job_id": case.verified.job_id, "owner": owner.fingerprint}
        views = self.control.sources.roster_views()
        # A thief could go on using an owner's key, or a job that was signed with it.
        views.require(lambda view: case.revocations.require_asker(**asker, roster=view.roster.digest))

    def _check_window(self, case: _Case) -> None:
        """The manifest is valid now, by this custodian's clock.

        An owner needs the key of its expired job for the stored result. It then signs a current request for that key,
        which the check of the recipient verifies.
        """
        signed = case.verified.manifest
        if _is_for_stored_result(case):
            return
        # Anyone who has seen a manifest could send it again years later.
        manifest.check_window(signed, case.now, for_owner=not case.request.evidence)

    def _check_key(self, case: _Case) -> None:
        """This custodian serves the epoch, which is active or retired. Canary keys are only for owners of drills, and
        these owners get only canary keys."""
        signed = case.verified.manifest
        case.epoch = self.served(signed.owner, signed.key_id, signed.epoch)

    def _check_ledger(self, case: _Case) -> None:
        """The ledger contains exactly this entry.

        Its tree extends every tree that this custodian has accepted, and a quorum of custodians cosigned it recently.
        This custodian has read every change in it.
        """
        # A coordinator must not get an answer while it shows a checkpoint that this custodian refuses.
        if case.ledger_error is not None:
            raise case.ledger_error
        # A coordinator could have a key released in secret, or in a fork that no auditor sees.
        self.own.witness.require_shown(case.leaf_hash, case.request.inclusion)
        self.drill(case.epoch)  # check

    def _check_delegate(self, case: _Case) -> None:
        """The owner itself has signed, or a person or workload with a delegation that is in force."""
        signed = case.verified.manifest
        if signed.delegate is not None:
            # Anyone can sign a request that names an owner and calls itself a delegate.
            case.delegation = self.delegates.require(signed, signed.delegate, case.revocations, case.now)

    def _check_cancellation(self, case: _Case) -> None:
        """Neither the job's owner nor its signer has cancelled it. That stops only workers: the owner still needs the
        key for the log and the output so far."""
        if not case.request.evidence:
            return
        signed = case.verified.manifest
        topics = [cancelled_job(identity, case.verified.job_id) for identity in {signed.owner_identity, signed.signer}]
        # The coordinator could report a job as cancelled, and still run it.
        if any(self.control.sources.views().each(lambda view: any(map(view.has, topics)))):
            raise RefusedError(Reason.REVOKED, "this job was cancelled", next_step="Submit a new job.")

    def _check_start(self, case: _Case) -> None:
        """The epoch is active, or the job began before the epoch was retired.

        This does not apply to an owner's own data: the owner must read the data to encrypt it under the next epoch, so
        the old epoch serves it until it is destroyed. But a retired epoch accepts no new data. Nor does it apply
        to the key of an expired job, which no worker can run any more.
        """
        verified = case.verified
        if _is_for_stored_result(case):
            return
        if not isinstance(verified.manifest, KeyRequest):
            # A new job could choose a retired epoch whose seeds were stolen.
            self.starts.require_in_time(
                case.epoch, verified.job_id, verified.manifest, verified.subject, case.request.first, case.now
            )
        elif verified.manifest.new_data:
            # The coordinator could present an epoch whose seeds were stolen as the newest one.
            case.epoch.require_active()

    def _check_slots(self, case: _Case) -> None:
        """The answer has room for the request's slots, and their owner still allows the epoch."""
        signed = case.verified.manifest
        if isinstance(signed, KeyRequest) and signed.slots:
            # Anyone who may ask for slots could ask under any epoch that was ever used.
            seeds = len(case.epoch.indices)
            self.control.require(lambda names: check_slots(names, signed, seeds, with_data=bool(case.request.data)))

    def _check_recipient(self, case: _Case) -> None:
        """The recipient may get the share.

        The recipient is the owner who signed the request or, for a job, a worker. The owner of a manifest of version 2
        names a one-time key in a key request. This custodian must accept a worker's evidence. The evidence must have
        the types that the manifest requires, the worker must be in a region that the manifest allows, and it must not
        be revoked or in quarantine. A worker that already has the key renews its lease: its evidence must be new and
        must continue its earlier evidence.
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
            appraisal = self.leases.appraise(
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
            digest = hashlib.sha256(case.recipient).hexdigest()
        elif _needs_job_request(signed):
            case.recipient = open_job_request(case.request.presentation, signed, case.verified.job_id, case.now)
            digest = hashlib.sha256(case.recipient).hexdigest()
        else:
            case.recipient = signed.owner_hpke
            digest = case.verified.owner_hpke_sha256
        is_development = case.appraisal is not None and case.appraisal.development
        check_names_recipient(case.leaf, recipient_sha256=digest, development=is_development)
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
        signed = case.verified.manifest
        if not isinstance(signed, Manifest) or signed.options.service is None:
            return
        # Without evidence, the check of the machine below would not apply.
        if case.appraisal is None:
            raise RefusedError(
                Reason.RECIPIENT, f"service {signed.service.name} is decrypted only for an attested agent"
            )
        # A coordinator could keep a service running after its owner has revoked it.
        self.rights.require_service(signed, case.verified.subject)
        # The coordinator could give the service to an agent on a machine that the owner did not name.
        signed.service.require_machine(registers_of(case.request.evidence, case.appraisal))

    def _check_policy(self, case: _Case) -> None:
        """This custodian's own policies permit this release now."""
        facts = case.verified.facts
        if case.appraisal is None and case.epoch.policy.canary:
            # A drill's job runs nowhere. For its owner, it counts like a key request, which names none of these.
            facts = replace(facts, regions=(), evidence_types=(), unprepared=(), purposes=facts.purposes or ("data",))
        case.decision = self.policy.check_recipient(facts, case.appraisal, self._approvers(case), case.revocations)

    def _approvers(self, case: _Case) -> Approvers:
        signed = case.verified.manifest
        # An inherited service names the retired identity. Its new owner could approve it as a second person.
        owner = self.control.identity(signed.owner) if is_service(signed) else signed.owner_identity
        return Approvers(
            identity_of=self.control.person,
            revocations=case.revocations,
            asker=Asker(signed.owner, case.verified.facts.delegate, signed.signer),
            owner_identity=owner,
            payload_sha256=case.verified.subject.hex(),
            now=case.now,
        )

    def _check_data(self, case: _Case) -> None:
        """The recipient may decrypt each data set: it is the data's owner, or a worker that the header, the grant and
        this custodian's policies allow.
        """
        verified = case.verified
        worker = case.appraisal
        case.data = self.data_sets.read(
            verified.manifest, verified.subject, case.request.data, to_worker=worker is not None
        )
        # A coordinator could send one request and its ledger entry again, each time with the header of another job.
        self.opened_keys.require_same(case.leaf_hash, case.data)
        if isinstance(verified.manifest, KeyRequest) and not case.data.sets:
            # Such a key depends on the owner's name alone, and a later identity can have the same name.
            self.require_holder(verified.manifest.owner, case.epoch)
        elif isinstance(verified.manifest, KeyRequest):
            # The request's context is also that of the owner's data key whose name is the data set's digest.
            case.gives_contributions = self._may_have_named_keys(verified.manifest, case.epoch)
        # What follows from signed bytes is cached. Owners, epochs and grants can be revoked at any time.
        self.data_sets.check(case.data, case.revocations, case.now)
        for header, _ in case.data.sets:
            if worker is not None and header.description.layout != "job":
                # A job could call itself public, and decrypt data that has stricter rules.
                facts = DataFacts.of(header.description)
                self.policy.check_data(facts, verified.facts, worker, self._approvers(case), case.revocations)

    def _may_have_named_keys(self, request: KeyRequest, epoch: EpochWithSeeds) -> bool:
        try:
            self.require_holder(request.owner, epoch)
        except KeyquorumError:
            return False
        return request.delegate is None

    def _check_delegation(self, case: _Case) -> None:
        """A delegate stays within the actions, keys, classifications and names that it was given."""
        if case.delegation is not None:
            # A workload that may submit jobs could decrypt its team's stored data.
            require_allowed(case.delegation, case.verified.manifest, [header for header, _ in case.data.sets])

    def _check_image(self, case: _Case) -> None:
        """The worker runs an image that the manifest and each grant allow."""
        signed = case.verified.manifest
        worker = case.appraisal
        if worker is None or not isinstance(signed, Manifest):
            return
        # The coordinator could choose an image that the operators allow, but the owner does not trust.
        worker.require_image(signed.options.worker_images, "the job")
        for _, grant in case.data.sets:
            if grant is not None:
                # The grantee writes the manifest, so only the grant can keep data from an image of its choice.
                worker.require_image(grant.images, f"grant {grant.id}")

    def _check_quota(self, case: _Case) -> None:
        """The owner has not reached the hourly limit, and the signer does not use up the reserves of its team's other
        members.

        A ledger entry that was already answered is not counted again. Nor is a renewal that is due, because its worker
        has the key.
        """
        if case.appraisal is not None:
            lease = case.verified.job_id, case.leaf.recipient_sha256
            case.is_counted = not self.leases.is_due(*lease, case.appraisal, case.epoch.policy, case.now)
        if not case.is_counted:
            return
        signed = case.verified.manifest
        callers = partial(self.delegates.callers, signed)
        try:
            # A thief of an owner's key could fetch the keys of all its jobs at once.
            self.own.quota.check(signed.owner, case.now, case.leaf.slots or 1, case.leaf.delegate_sha256, callers)
        except RefusedError:
            if not self.own.has_answered(case.leaf_hash):
                raise

    def _check_runs(self, case: _Case) -> None:
        """Each grant that limits its runs has one left for this job and worker key, and the run's ledger entry is
        committed.

        This check is last, because the coordinator enters a run only for a request that has passed all others.
        """
        run = case.verified.job_id, case.leaf.run
        limited = [grant for _, grant in case.data.sets if grant is not None and grant.runs]
        for grant in limited:
            # A grantee could learn the data by running more jobs than the grant allows.
            self.runs.require_left(grant, *run)
        for grant in limited:
            # In forks of the ledger, a coordinator could spend the last run many times.
            self.runs.require_committed(grant, *run)


def _is_for_stored_result(case: _Case) -> bool:
    """Whether an owner asks for the key of its expired job."""
    signed = case.verified.manifest
    is_own = not case.request.evidence and _needs_job_request(signed) and signed.delegate is None
    return is_own and case.now >= signed.not_after


def _needs_job_request(signed: Manifest | KeyRequest) -> TypeGuard[Manifest]:
    """Whether this job's key goes to its signer only with a current request that names a one-time key."""
    return isinstance(signed, Manifest) and signed.options.version > 1


def require_kind_of_key(control: NameControl, owner: str, epoch: Epoch) -> None:
    """Canary keys are only for the owners of drills, and those owners get no other keys. Raises ``CANARY``."""
    # The coordinator holds the key of the drills' owner. It must not reach real keys with it.
    if control.files.for_drills(owner) is not epoch.policy.canary:
        raise _not_for_drills(owner, epoch)


def _not_for_drills(owner: str, epoch: Epoch) -> RefusedError:
    canary = epoch.policy.canary
    return RefusedError(
        Reason.CANARY,
        "this canary key is only for drills" if canary else "an owner for drills can use only canary keys",
        expected="an owner added with --canary" if canary else "a canary key",
        actual=owner if canary else epoch.key_id,
        next_step="Use a key that was not made with --canary." if canary else "Use a key made with --canary.",
    )


CHECKS: Final[tuple[tuple[str, Callable[[Checks, _Case], None]], ...]] = (
    ("standing", Checks._check_standing),
    ("roster", Checks._check_roster),
    ("manifest", Checks._check_manifest),
    ("leaf", Checks._check_ledger_entry),
    ("revocation", Checks._check_revocation),
    ("window", Checks._check_window),
    ("key", Checks._check_key),
    ("ledger", Checks._check_ledger),
    ("delegate", Checks._check_delegate),
    ("cancellation", Checks._check_cancellation),
    ("start", Checks._check_start),
    ("slots", Checks._check_slots),
    ("recipient", Checks._check_recipient),
    ("service", Checks._check_service),
    ("policy", Checks._check_policy),
    ("data", Checks._check_data),
    ("delegation", Checks._check_delegation),
    ("image", Checks._check_image),
    ("quota", Checks._check_quota),
    ("runs", Checks._check_runs),
)
