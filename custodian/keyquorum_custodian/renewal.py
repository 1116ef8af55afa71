"""Replaces a custodian's own keys, for example after someone may have copied its folder.

The new keys are stored next to the keys in use: private keys in the keystore, TLS certificates and the enrolment card
in the folder ``next``. The custodian continues to use its present keys. When it starts with a roster that names the new
keys, it starts to use them and erases the old ones. After a crash at any moment, one of the two sets is complete, and
the next start continues from there.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keyquorum_core.crypto.hpke import suite_of
from keyquorum_core.crypto.suite_choice import replacement
from keyquorum_core.errors import Reason, StateError
from keyquorum_core.operators.enrolment import EnrolmentCard, open_card
from keyquorum_core.operators.roster import Roster
from keyquorum_core.operators.roster_entries import RosterCustodian
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.enrolment import CARD, make_keys
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.locked import UNSCRUBBED
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.tls_files import drop_next, has_next, offered, put_next, take_next
from keyquorum_runtime.system.logs import logger

_PREFIX: Final = "next-"
_CARD: Final = "next-card"


@dataclass(frozen=True, slots=True)
class Renewal:
    """New keys that wait for a roster. ``envelope`` is their signed card. ``made`` is true if this call generated
    them."""

    card: EnrolmentCard
    envelope: bytes
    made: bool = False


def prepare(
    config: CustodianConfig, store: Keystore, roster: Roster, now: int, *, address: str = "", again: bool = False
) -> Renewal:
    """The keys that wait for the next roster. They are generated if there are none, or if ``again`` is true.

    ``address`` is where others will reach the custodian; the default is its address in ``roster``. Raises
    ``UNKNOWN_CUSTODIAN`` if the roster does not name this custodian, ``EXISTS`` if there already are new keys with
    another address, :class:`MalformedError` or ``STORAGE``.
    """
    entry = roster.custodian(config.id)
    known = prepared(config, store)
    if known is not None and not again and has_next(config, known.card.custodian.tls_certificate):
        if address not in ("", known.card.custodian.address, known.card.custodian.shown_address):
            raise StateError(
                Reason.EXISTS,
                "new keys already exist, and their card names another address",
                expected=known.card.custodian.address,
                actual=address,
                next_step="Use --again to generate other keys. The earlier card then becomes invalid.",
            )
        return known
    made = make_keys(config, address or entry.address, now, replacement(suite_of(entry.hpke)))
    put_next(config, made.files)
    with store.transaction():
        store.put_keys(made.identity, made.recipient, made.cosigner, _PREFIX)
        store.put_meta(_CARD, made.files[CARD])
    return Renewal(made.card, made.files[CARD], made=True)


def prepared(config: CustodianConfig, store: Keystore) -> Renewal | None:
    """The keys that wait for the next roster, if there are any."""
    rows = store.select("SELECT value FROM meta WHERE name = ?", _CARD)
    if not rows:
        return None
    envelope = blob(rows[0][0])
    return Renewal(open_card(envelope, cluster=config.cluster), envelope)


def prefix_for(config: CustodianConfig, store: Keystore, entry: RosterCustodian) -> str:
    """The prefix under which the keystore has the keys in the roster's ``entry``: empty for the keys in use, another
    one for the keys that :func:`prepare` generated."""
    known = prepared(config, store)
    return _PREFIX if known is not None and known.card.custodian.has_keys_of(entry) else ""


def take_over(config: CustodianConfig, store: Keystore, entry: RosterCustodian) -> None:
    """Start to use the keys that ``entry`` names, and erase the others. Raises ``STORAGE``.

    Call this only after the roster was accepted: the old keys cannot be recovered.
    """
    if prefix_for(config, store, entry):
        with store.transaction():
            store.take_keys(_PREFIX)
            store.change("DELETE FROM meta WHERE name = ?", _CARD)
            store.put_meta(UNSCRUBBED, b"")
        store.overwrite_deleted()
        logger().warning("NEW KEYS IN USE: the old keys are erased", fingerprint=entry.identity.fingerprint)
    take_next(config, entry.tls_certificate)
    if prepared(config, store) is None and not offered(config, entry):
        drop_next(config)


def newest_roster(store: Keystore) -> Roster:
    """The last roster that a stopped custodian used. Raises ``NOT_FOUND`` if there was none."""
    newest = store.newest_roster()
    if newest is None:
        raise StateError(
            Reason.NOT_FOUND,
            "this custodian never had a roster, so no cluster knows the keys that you want to renew",
            next_step="Create a new custodian with `keyquorum-custodian init`.",
        )
    return Roster.parse(newest[2])
