"""The checks of the data sets in a request (docs/spec/data-set.md).

Invariants:

- Without a grant, a data set is decrypted only for the identity that has sealed it, or for the new owner after a
  transfer.
- With a grant, it is decrypted only for those of the grantee's jobs that match the grant, unless the grant allows the
  grantee itself to decrypt. The grant's signer must be allowed to decrypt the data.
- The owner of a job knows the job's key, so only the job's worker gets the shares for the job's data.
- :func:`read_data` checks only what follows from signed bytes, so its result can be cached.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from typing import Final

from keyquorum_core.cache import Cache
from keyquorum_core.crypto.signing import PublicIdentity
from keyquorum_core.datasets.grant import Grant, needs_grant, require_usable
from keyquorum_core.datasets.header import DataSetHeader
from keyquorum_core.datasets.parts import DataInput, inputs_digest, job_inputs
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.job.manifest import DATA_PURPOSE, Manifest, sealed_for
from keyquorum_core.release.key_request import KeyRequest
from keyquorum_core.release.protocol import ReleaseEntry
from keyquorum_core.revocations import Revocations
from keyquorum_custodian.decide.owners.control import NameControl
from keyquorum_custodian.decide.owners.names import Names
from keyquorum_custodian.decide.permits import Data
from keyquorum_custodian.decide.release.custodian_state import DataEpochs
from keyquorum_custodian.decide.release.ledger_entry import LEAF_SKEW
from keyquorum_custodian.decide.release.rights import Rights, require_sealer

_CACHED: Final = 32
_ANY_JOB: Final = "0" * 64  # release 0.2 did not say for which job it sealed a key


NO_DATA: Final = Data(b"", ())


def read_data(
    signed: Manifest | KeyRequest, inputs: Sequence[DataInput]
) -> tuple[tuple[DataSetHeader, Grant | None], ...]:
    """Verify the headers and grants for an owner's key request, or for a job's worker. Data without a grant may still
    be that of another identity with the same name; :meth:`DataSets.require_user` checks that."""
    if isinstance(signed, KeyRequest):
        return (_read_for_owner(signed, inputs),)
    sets: list[tuple[DataSetHeader, Grant | None]] = []
    if signed.options.sealed_key:
        sets.append((_read_packed_key(signed, inputs[0]), None))
    for digest, data_input in zip(signed.options.data_sets, inputs[len(sets) :], strict=True):
        sets.append(_read_for_job(signed, digest, data_input))
    return tuple(sets)


def _read_for_owner(signed: KeyRequest, inputs: Sequence[DataInput]) -> tuple[DataSetHeader, Grant | None]:
    header = DataSetHeader.open(inputs[0].header)
    grant = None
    if inputs[0].grant:
        grant = Grant.open(inputs[0].grant, header)
        # A grantee could decrypt, on its own machine, data that it may use only in jobs.
        grant.require_decrypting(signed.owner, signed.owner_identity.fingerprint)
    else:
        # Anyone could ask for another owner's data under its own name.
        _require_own_name(signed, header)
    # The request and its ledger entry name one data set. A coordinator could add others, or exchange it.
    _require(Reason.DIGEST, "number of data sets", expected=1, actual=len(inputs))
    _require(Reason.DIGEST, "purpose", expected=signed.purpose, actual=DATA_PURPOSE)
    _require(Reason.DIGEST, "data", expected=signed.name, actual=header.digest)
    # Policies and auditors would see another key or epoch than the one whose seeds decrypt the data.
    _require(Reason.EPOCH, "key", expected=signed.key_id, actual=header.key_id)
    _require(Reason.EPOCH, "epoch", expected=signed.epoch, actual=header.epoch)
    _require_labels(signed, header)
    return header, grant


def _read_packed_key(signed: Manifest, data_input: DataInput) -> DataSetHeader:
    """Return the header with the sealed key of a packed job."""
    header = DataSetHeader.open(data_input.header)
    # No policy is asked about a packed job's key. A data set in its place would be decrypted without one.
    _require(Reason.DIGEST, "kind of data", expected="job", actual=header.description.layout)
    require_usable(header, signed)
    # Anyone could copy this header from another owner's job, and have it decrypted for its own program.
    header.description.require_owner(signed.owner_identity)
    if signed.delegate is not None:
        _require_own_name(signed, header)
        # A delegate could do the same with a colleague's job. The parts decrypt only under their own description.
        _require(Reason.DELEGATION, "signer", expected=signed.signer.fingerprint, actual=header.description.name)
    _require_labels(signed, header)
    # Policies and auditors would see another epoch than the one whose seeds decrypt the key.
    _require(Reason.EPOCH, "epoch", expected=signed.epoch, actual=header.epoch)
    if header.description.body_sha256 != _ANY_JOB:
        # A thief of the signer's key could copy the header of a revoked job. The ledger entry would name only the new
        # job.
        _require(Reason.WRONG_JOB, "job", expected=sealed_for(signed), actual=header.description.body_sha256)
    return header


def _read_for_job(signed: Manifest, digest: str, data_input: DataInput) -> tuple[DataSetHeader, Grant | None]:
    header = DataSetHeader.open(data_input.header)
    # No policy is asked about a packed job's key, so it must not pass as a data set.
    if header.description.layout == "job":
        raise RefusedError(Reason.DIGEST, "the key of a packed job is not a data set", actual=header.digest)
    # A coordinator could give the job other data than its owner signed for.
    _require(Reason.DIGEST, "data", expected=digest, actual=header.digest)
    # The job could take the data to a region, or to hardware, that the data's owner has excluded.
    require_usable(header, signed)
    if not data_input.grant and not needs_grant(header, signed.owner, signed.owner_identity, signed.delegate):
        return header, None
    grant = Grant.open(data_input.grant, header)
    # Anyone could use a grant that is for another owner or another program.
    grant.require_job(signed)
    return header, grant


def _require_own_name(signed: Manifest | KeyRequest, header: DataSetHeader) -> None:
    if needs_grant(header, signed.owner, signed.owner_identity, signed.delegate):
        description = header.description
        description.require_owner(signed.owner_identity)
        message = f"a delegate of {signed.owner} needs a grant for data of {description.owner}"
        raise RefusedError(Reason.DELEGATION, message, expected=signed.owner, actual=description.owner)


def _require_labels(signed: Manifest | KeyRequest, header: DataSetHeader) -> None:
    """Policies decide by the request's labels.

    With lower labels than the data has, a request would pass more lenient rules.
    """
    description = header.description
    _require(Reason.POLICY, "classification", expected=signed.classification, actual=description.classification)
    _require(Reason.POLICY, "export control", expected=signed.export_control, actual=description.export_control)


def _require(reason: Reason, what: str, *, expected: object, actual: object) -> None:
    if expected != actual:
        message = f"the header of a data set and the signed request differ in their {what}"
        raise RefusedError(reason, message, expected=expected, actual=actual)


def require_authentic(names: Names, header: DataSetHeader, revocations: Revocations) -> None:
    """Check that the header names an owner who is not revoked, and its signer was allowed to seal data for that owner.

    A release and a recovery from a backup both apply this rule.
    """
    description = header.description
    # Anyone can make a header with its own keys and a known owner's name.
    names.require_owner(description.owner, description.owner_identity, revocations)
    if description.layout != "job" and not names.may_seal(description.owner, description.owner_identity, header.signer):
        # Anyone can sign a header in a team's name, and so give its members false data.
        require_sealer(names.view, header)


class DataSets:
    """Checks what can change between two requests."""

    def __init__(self, control: NameControl, epochs: DataEpochs, rights: Rights) -> None:
        self._control = control
        self.epochs = epochs
        self._rights = rights
        self._read: Cache[bytes, Data] = Cache(_CACHED)

    def read(
        self, signed: Manifest | KeyRequest, subject: bytes, inputs: Sequence[DataInput], *, to_worker: bool
    ) -> Data:
        """Return the cached result of :func:`read_data`. ``subject`` is the digest of ``signed``."""
        if isinstance(signed, Manifest):
            # A grantee could ask as the job's owner, and read the data on its own machine.
            if inputs and not to_worker:
                raise RefusedError(
                    Reason.RECIPIENT, "the data sets of a job are decrypted only for its attested worker"
                )
            if to_worker:
                inputs = job_inputs(signed, inputs)
        if not inputs:
            return NO_DATA
        digest = inputs_digest(inputs)
        data = self._read.get(subject + digest)
        if data is None:
            data = self._read[subject + digest] = Data(digest, read_data(signed, inputs))
        self.require_user(signed.owner_identity, data)
        return data

    def require_user(self, user: PublicIdentity, data: Data) -> None:
        """Check that this identity has sealed or inherited each data set that comes without a grant, and that no grant
        relies on it if it is retired.
        """
        for header, grant in data.sets:
            if grant is None and header.description.owner_identity != user:
                transfer = f"the transfer of {header.description.owner}"
                # A later owner can get the same name.
                self._control.require(partial(self._require_inherited, header=header, user=user), right=transfer)
            # A service outlasts its signer. It would pass the data to a new owner that the data's owner has not chosen.
            if grant is not None and grant.to_identity and self._control.is_retired(user):
                message = f"grant {grant.id} is for an earlier identity of {grant.to}"
                step = f"Ask {header.description.owner} for a new grant. Then run `keyquorum service update DIR`."
                raise RefusedError(Reason.GRANT, message, next_step=step)

    def check(self, data: Data, revocations: Revocations, now: int) -> None:
        """Check that each data set is from a known owner who is not revoked, its epoch is in use, and its grant is in
        force.
        """
        for header, grant in data.sets:
            self._control.require(partial(self._check_owner, header=header, grant=grant, revocations=revocations))
            if grant is not None:
                # A grantee could go on using a grant that has expired or was revoked.
                self._rights.require_grant(header, grant, now)

    def _check_owner(self, names: Names, header: DataSetHeader, grant: Grant | None, revocations: Revocations) -> None:
        description = header.description
        require_authentic(names, header, revocations)
        # The data's epoch can differ from the job's. It must not be decrypted while it is being destroyed.
        self.epochs.in_use(header)  # check
        if grant is None:
            return
        signer = grant.signer or description.owner_identity
        # Anyone can sign a grant in its own name, and a new owner could grant what it may not decrypt.
        self._require_inherited(names, header, signer)
        # A thief of the data owner's key could write grants.
        names.require_signature(description.owner, signer, revocations)
        # The results would be encrypted to someone who has left.
        if grant.review_outputs and names.is_retired(signer):
            message = f"grant {grant.id} has the results reviewed by an identity that is retired"
            raise RefusedError(Reason.GRANT, message, next_step=f"Ask {description.owner} to create it again.")

    def _require_inherited(self, names: Names, header: DataSetHeader, user: PublicIdentity) -> None:
        description = header.description
        names.require_inherited(description.owner, description.owner_identity, user, self.epochs.in_use(header))


class OpenedKeys:
    """Remembers which header each ledger entry has decrypted for an owner, for as long as that entry's time is
    accepted.

    A key request names only a digest, and release 0.2 gave the same digest to the sealed keys of many jobs.
    """

    def __init__(self) -> None:
        self._opened: OrderedDict[bytes, tuple[bytes, int]] = OrderedDict()

    def require_same(self, leaf_hash: bytes, data: Data) -> None:
        """Raises ``LEAF`` if this ledger entry has already decrypted another header."""
        if leaf_hash in self._opened and self._opened[leaf_hash][0] != data.digest:
            raise RefusedError(Reason.LEAF, "this ledger entry has already opened the key of another job")

    def note(self, leaf: ReleaseEntry, leaf_hash: bytes, data: Data, now: int) -> None:
        if leaf.recipient != "owner" or all(header.description.layout != "job" for header, _ in data.sets):
            return
        while self._opened and next(iter(self._opened.values()))[1] < now:
            self._opened.popitem(last=False)
        self._opened[leaf_hash] = data.digest, leaf.time + LEAF_SKEW
