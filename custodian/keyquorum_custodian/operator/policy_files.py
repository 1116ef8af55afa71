"""Installs signed documents for a stopped custodian, and corrects its saved time.

A running custodian gets documents through its admin listener instead (``client.accept_bulletin``).
"""

from __future__ import annotations

import time
from pathlib import Path

from keyquorum_core.errors import KeyquorumError, Reason, RefusedError, UnavailableError
from keyquorum_core.joining.documents import ADMITTED
from keyquorum_core.operators.bulletin import (
    Bulletin,
    BulletinKind,
    check_cluster_id,
    check_successor,
    peek_bulletin,
    verify_bulletin,
)
from keyquorum_core.operators.roster import peek_roster
from keyquorum_core.policy.facts import DecidingRole
from keyquorum_core.revocations import REVOCATIONS
from keyquorum_core.workloads import ISSUERS
from keyquorum_custodian.config import load_config
from keyquorum_custodian.decide.release.policy import policy_kinds
from keyquorum_custodian.keystore.store import open_keystore
from keyquorum_custodian.trust.bulletins import BULLETIN_KINDS, replace_file
from keyquorum_custodian.trust.owners import load_operators
from keyquorum_custodian.trust.review import ACCEPTED
from keyquorum_runtime.joining.install import content_of


def leave_document(directory: Path, envelope: bytes) -> Bulletin:
    """Verify a bulletin, and save the file for the custodian's next start.

    Raises the same errors as the custodian, and ``STORAGE``. It refuses a version below the saved file's. Only the
    locked keystore knows whether the custodian has accepted a later one.
    """
    config = load_config(directory)
    policies = {kind.name: kind for kind in policy_kinds(DecidingRole("custodian", config.id, config.jurisdiction))}
    kinds: dict[str, BulletinKind[object]] = {
        kind.name: kind for kind in (*BULLETIN_KINDS, REVOCATIONS, ADMITTED, ISSUERS, *policies.values())
    }
    claimed = peek_bulletin(envelope)
    if claimed.kind not in kinds:
        raise RefusedError(
            Reason.BULLETIN,
            "a stopped custodian takes no bulletins of this kind",
            expected=", ".join(sorted(kinds)),
            actual=claimed.kind,
        )
    if claimed.kind in policies:
        signers = load_operators(config.path(config.policy_signers), "the file of policy signers")
    else:
        signers = load_operators(config.path(config.operators))
    bulletin = verify_bulletin(envelope, claimed.kind, signers.identities, signers.threshold, cluster=config.cluster)
    if roster := content_of(config.path(config.roster)):
        check_cluster_id(bulletin, peek_roster(roster).cluster_id)
    bulletin.check_time(int(time.time()))
    kinds[claimed.kind].read(bulletin)
    target = config.path(config.bulletins) / f"{claimed.kind}.json"
    try:
        saved = verify_bulletin(
            content_of(target), claimed.kind, signers.identities, signers.threshold, cluster=config.cluster
        )
        kinds[claimed.kind].read(saved)
    except KeyquorumError:
        pass  # a missing or invalid file is replaced, and so is one that former operators signed
    else:
        # The saved file may be the only copy of a newer version, such as revocations that arrived during the stop.
        check_successor(bulletin, saved.version, saved.digest)
    try:
        replace_file(target, envelope)
        (target.parent / ACCEPTED / target.name).unlink(missing_ok=True)  # a review now compares with the file
    except OSError as error:
        raise UnavailableError(Reason.STORAGE, f"{target} could not be written", actual=error.strerror) from None
    return bulletin


def forget_time(directory: Path, passphrase: str) -> tuple[int, int]:
    """Replace the latest saved time with the machine's present time. Returns the old and the new time.

    This is for a clock that was ahead by mistake. Documents that expired in between become valid again. Therefore this
    needs the passphrase and a stopped custodian. Raises the errors of :meth:`Keystore.open`.
    """
    store = open_keystore(load_config(directory), passphrase)
    try:
        before, now = store.highest_time(), int(time.time())
        store.save_highest_time(now)
        return before, now
    finally:
        store.close()
