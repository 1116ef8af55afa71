"""Keeps the ledger and this custodian's folder at the same roster, whichever of them has the newer one."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from keyquorum_core.changes.handover import sign_handover
from keyquorum_core.changes.rules import MAX_CONTENT, name_of
from keyquorum_core.changes.topics import ROSTER, Topic
from keyquorum_core.crypto.signing import Identity, merge
from keyquorum_core.encoding.names import MAX_INTEGER
from keyquorum_core.encoding.strict_json import compact
from keyquorum_core.errors import KeyquorumError, RefusedError
from keyquorum_core.operators.roster import (
    MAX_ROSTER,
    Roster,
    open_roster,
    operators_file,
    parse_operators,
    peek_roster,
)
from keyquorum_core.operators.succession import open_successor, own_signatures
from keyquorum_core.times import moment
from keyquorum_custodian.config import CustodianConfig
from keyquorum_custodian.decide.replacements import renewals_for, renews_keys
from keyquorum_custodian.keystore.database import blob
from keyquorum_custodian.keystore.store import Keystore
from keyquorum_custodian.ledger.changes import LedgerChanges
from keyquorum_custodian.transitions.admin_requests import AdminRequests
from keyquorum_custodian.trust.approvals import AdminApprovals
from keyquorum_custodian.trust.review import DocumentReview
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.joining.differences import changes as differences
from keyquorum_runtime.joining.install import content_of
from keyquorum_runtime.joining.memory import JoiningStore

_HANDOVER: Final = "handover"


def keep_handover(keystore: Keystore, roster: Roster, old: Identity, new: Identity, now: int) -> None:
    """Before renewed keys replace the old keys, sign with the old keys that the new keys vote in their place."""
    with keystore.transaction():
        keystore.put_meta(_HANDOVER, sign_handover(old, new.public, roster, now))


def has_signed_handover(keystore: Keystore, topic: Topic) -> bool:
    """Return whether this is the topic of this custodian's own last handover."""
    return any(name_of(envelope).topic == topic for envelope in _handovers(keystore))


def _handovers(keystore: Keystore) -> list[bytes]:
    return [blob(row[0]) for row in keystore.select("SELECT value FROM meta WHERE name = ?", _HANDOVER)]


def finish_install(config: CustodianConfig) -> None:
    """Write the roster, if a crash came after its operators were pinned. Raises as :func:`open_successor` does."""
    newest = peek_roster(content_of(config.path(config.roster)))
    pins = content_of(config.path(config.operators))
    if pins == _pins(newest):
        return
    last = None
    while envelope := content_of(config.path(config.rosters) / f"{newest.version + 1}.json"):
        last = (envelope, newest)
        newest = open_successor(envelope, newest)
    # Only the pins show that the admin has accepted this roster.
    if last is not None and pins == _pins(newest):  # check
        replace_file(config.path(config.roster), own_signatures(*last))


def _pins(roster: Roster) -> bytes:
    return operators_file(roster.operator_identities(), roster.operator_threshold)


class Rosters:
    """``roster`` is the roster in use. Use it only from the keystore's thread. Its methods raise ``STORAGE``."""

    def __init__(
        self,
        config: CustodianConfig,
        roster: Roster,
        keystore: Keystore,
        changes: LedgerChanges,
        approvals: AdminApprovals,
        clock: Callable[[], float],
    ) -> None:
        self._config = config
        self._roster = roster
        self._keystore = keystore
        self._changes = changes
        self._clock = clock
        self._requests = AdminRequests(keystore, approvals, "roster")
        self._memory = JoiningStore(config.directory)
        self._passed_on = 0
        self._refused = ""
        self._keep_installed()
        self._keep_review(approvals)
        changes.offers.append(self._offers)
        changes.held_back.append(lambda: [self._newer.digest] if self._newer else [])

    def _keep_installed(self) -> None:
        """The admin may replace the roster before any ledger has it.

        Without a copy of it, all later rosters would be rejected.
        """
        config = self._config
        copy = config.path(config.rosters) / f"{self._roster.version}.json"
        if not self._roster.first_roster or copy.exists() or self._changes.index_of(self._roster.digest) is not None:
            return
        with suppress(KeyquorumError):  # the folder can be read-only
            envelope = content_of(config.path(config.roster))
            if peek_roster(envelope).digest == self._roster.digest:
                make_folder(copy.parent)
                replace_file(copy, envelope)

    def _keep_review(self, approvals: AdminApprovals) -> None:
        """An admin who has accepted this roster in a review was told that this covers the renewal of the keys."""
        with suppress(KeyquorumError):  # the admin is then asked again
            if DocumentReview(self._config).covers_renewals(self._roster):
                approvals.keep_approved("roster", "the admin's review", renews_keys(self._roster))

    @property
    def _newer(self) -> Roster | None:
        newest = self._changes.roster
        return newest if newest is not None and newest.version > self._roster.version else None

    def warnings(self, current_until: int) -> list[str]:
        if (newer := self._newer) is None:
            return []
        if self._refused:
            return [f"the ledger has roster {newer.version}, which cannot be installed: {self._refused}"]
        how = f"approve request {self._requests.open}" if self._requests.open else "install it"
        if self._changes.needed_roster() is None:
            then = "can stop unless"
        elif self._clock() <= current_until:
            then = f"stop after {moment(current_until)} unless"
        else:
            then = "have stopped until"
        return [
            f"the ledger has roster {newer.version}. Releases {then} you {how}; see docs/guides/operator/rosters.md"
        ]

    def follow(self) -> bool:
        """Take the next step towards the ledger's newest roster. Returns whether this wrote it to the folder."""
        self._refused = ""
        try:
            return self._follow()
        except RefusedError as error:
            self._refused = f"{error.message}. {error.next_step or ''}".strip()
            return False

    def _follow(self) -> bool:
        newer = self._newer
        me = self._roster.custodian(self._config.id)
        if newer is None:
            self._requests.withdraw()
            return False
        # With such a roster the custodian could not start.
        if not me.is_among(newer.custodians) or not newer.issued_at <= self._clock() < newer.expires_at:  # check
            return False
        self._config.require_operators(newer)
        if newer.version == self._passed_on:
            return False
        if self._memory.begun:  # its admin has chosen how documents are accepted
            self._memory.learn(self._chain(), installed=content_of(self._config.path(self._config.roster)))
            self._memory.note(decided=secrets.token_bytes(8))
            self._passed_on = newer.version
            return False
        renewals = () if newer.quorum_of() == self._roster.quorum_of() else renewals_for(newer)
        if not self._requests.approved((newer.digest,), (*differences(self._roster, newer), *renewals)):  # check
            return False
        self._install(self._chain())
        self._passed_on = newer.version
        return True

    def _chain(self) -> list[bytes]:
        """Return the ledger's rosters after the one in use, the oldest first."""
        chain = []
        size = MAX_INTEGER
        while (entry := self._changes.at(ROSTER.tag, size)) and ROSTER.read(entry) > self._roster.version:
            chain.append(compact(entry.content, MAX_CONTENT))
            size = entry.index
        return chain[::-1]

    def _install(self, chain: list[bytes]) -> None:
        config = self._config
        before = self._roster
        newest = self._roster
        for envelope in chain:
            before = newest
            newest = open_successor(envelope, newest)
        if peek_roster(content_of(config.path(config.roster))).version >= newest.version:
            return
        has_same_pins = _pins(newest) == _pins(self._roster)
        pins = content_of(config.path(config.operators)) if has_same_pins else _pins(newest)
        signed = own_signatures(chain[-1], before)
        # The admin may have pinned a higher threshold. The coordinator could leave out signatures, to stop the start.
        open_roster(signed, *parse_operators(pins), int(self._clock()))
        make_folder(config.path(config.rosters))
        for version, envelope in enumerate(chain, self._roster.version + 1):
            replace_file(config.path(config.rosters) / f"{version}.json", envelope)
        if not has_same_pins:
            replace_file(config.path(config.operators), pins)
        replace_file(config.path(config.roster), signed)

    def _offers(self) -> list[bytes]:
        """Return the next roster that the ledger lacks, and this custodian's handover.

        A coordinator has only the signatures of a roster's own operators, which do not show that it follows.
        """
        offers = [
            handover
            for handover in _handovers(self._keystore)
            if self._changes.index_of(name_of(handover).digest) is None
        ]
        config = self._config
        known = self._changes.roster
        while known is not None and known.version < self._roster.version:
            files = config.path(config.rosters) / f"{known.version + 1}.json", config.path(config.roster)
            following = None
            with suppress(KeyquorumError):
                copies = [
                    copy for copy in map(content_of, files) if copy and peek_roster(copy).previous == known.digest
                ]
                envelope = merge(copies, "roster", max_bytes=2 * MAX_ROSTER)
                following = open_successor(envelope, known)
                offers.append(envelope)
            known = following
        return offers
