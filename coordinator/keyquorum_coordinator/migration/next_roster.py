"""Drafts and installs the roster with which a cluster of release 0.1 to 0.3 migrates.

That roster is an ordinary successor with today's minimum cluster version. The migration writes only ``roster.json``,
and replaces it in one step, so a kill leaves the folder either unchanged or migrated. The nodes do the rest when they
start (docs/spec/ceremony.md, "Older epochs").
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from keyquorum_coordinator.admin.ceremonies.driver import ENDED
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.ledger.signing_key import load_log_key
from keyquorum_coordinator.server.lock import lock_folder
from keyquorum_coordinator.storage.database import CeremonyRow
from keyquorum_coordinator.storage.engine import database_file, make_engine, transaction
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.operators.roster import RELEASE, Roster, open_roster, open_signed_roster, parse_operators
from keyquorum_core.operators.succession import open_successor
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes

_LIFETIME: Final = 365 * 86400


def installed_roster(config: CoordinatorConfig) -> Roster:
    """The verified roster in the coordinator's folder. It may have expired."""
    operators, threshold = parse_operators(read_bytes(config.path(config.operators), "operators file"))
    return open_signed_roster(read_bytes(config.path(config.roster), "the roster"), operators, threshold)[0]


def draft_roster(config: CoordinatorConfig, now: int) -> Roster:
    """The successor that the operators must sign. Raises ``STATE`` while a ceremony is open."""
    _require_no_open_ceremony(config)
    current = installed_roster(config)
    return replace(
        current,
        version=current.version + 1,
        previous=current.digest,
        first_roster=current.cluster_id,
        oldest_release=RELEASE,
        issued_at=now,
        expires_at=max(current.expires_at, now + _LIFETIME),
        log_key=current.log_key or load_log_key(config.path(config.log_key)).keys,
    )


def install_roster(config: CoordinatorConfig, envelope: bytes, now: int) -> Roster:
    """Install the signed successor.

    Raises ``STATE`` while the coordinator runs or a ceremony is open, and the errors of :func:`open_successor` and
    :func:`open_roster`. The folder is unchanged then.
    """
    following = open_successor(envelope, installed_roster(config))
    following.require_migrated()
    # The coordinator will make this check at its start, when it is too late to go back.
    operators, threshold = parse_operators(read_bytes(config.path(config.operators), "operators file"))
    open_roster(envelope, operators, threshold, now, cluster=config.cluster)
    try:
        lock = lock_folder(config.directory)
    except StateError as error:
        error.next_step = "Stop the coordinator, and run this command again."
        raise
    with lock:
        _require_no_open_ceremony(config)
        replace_file(config.path(config.roster), envelope)
    return following


def _require_no_open_ceremony(config: CoordinatorConfig) -> None:
    """Custodians refuse the plans of an earlier roster. So a key whose rotation only some of them have activated could
    never be rotated again, and a destruction that has all its consents would be cancelled."""
    if ceremonies := _open_ceremonies(config):
        raise StateError(
            Reason.STATE,
            "the cluster cannot migrate while key ceremonies are open",
            actual="; ".join(ceremonies),
            next_step="Nothing has changed. Run the cluster with its previous release, or with 0.5, until `keyquorum"
            " key ceremonies` shows that all have ended. `keyquorum key cancel ID` ends one that waits for approvals."
            " Then migrate again. If a ceremony cannot end, see docs/guides/operator/migration.md.",
        )


def _open_ceremonies(config: CoordinatorConfig) -> list[str]:
    """Reads only columns that every release has, because the previous release must still be able to use the tables."""
    columns = CeremonyRow.kind, CeremonyRow.key_id, CeremonyRow.epoch, CeremonyRow.step
    query = select(*columns).where(CeremonyRow.step.not_in(ENDED)).order_by(CeremonyRow.number)

    def read(session: Session) -> list[str]:
        return [f"{kind} {key_id} epoch {epoch} (at {step})" for kind, key_id, epoch, step in session.execute(query)]

    engine = make_engine(config.database_url)
    try:
        file = database_file(engine)
        return [] if file is not None and not file.exists() else transaction(engine, read)
    finally:
        engine.dispose()
