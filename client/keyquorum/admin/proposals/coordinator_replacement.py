"""An owner's or operator's part in replacing a lost coordinator (docs/guides/incidents/coordinator-loss.md)."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from keyquorum.admin.proposals.inbox import Inbox
from keyquorum.admin.proposals.items import OperatorView
from keyquorum.admin.proposals.joining import update_profile, use_certificate
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.documents import MEMBERS, ROSTER, Document, read_members
from keyquorum_core.joining.fingerprint_phrase import parse_phrase
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.ledger.log_keys import LogKeys
from keyquorum_core.operators.bulletin import Bulletin, sign_bulletin
from keyquorum_core.operators.roster import Roster, sign_roster
from keyquorum_runtime.disk.atomic import replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.differences import names_keys_of
from keyquorum_runtime.joining.member import Member
from keyquorum_runtime.joining.moving import with_member
from keyquorum_runtime.joining.roster_reports import RosterReport, conflict, find_conflict, reports_among
from keyquorum_runtime.joining.successor import Successor, is_coordinator

_CUSTODIANS_MUST_JOIN: Final = "the custodians' admins must run `keyquorum-custodian join` with the link"
_DAY: Final = 86400
_YEAR: Final = 365 * _DAY
_SHORTEST: Final = 7 * _DAY
"""A document that ends sooner than this is renewed in the same step."""


def with_words(successor: Successor, typed: str) -> JoinRequest:
    """The new coordinator's request with these words. Raises :class:`RefusedError` (``DIGEST``)."""
    words = parse_phrase(typed, "the new coordinator")
    for claim in successor.claims:
        if claim.words == words:
            return claim
    raise RefusedError(
        Reason.DIGEST,
        "the coordinator of this link has a different fingerprint phrase",
        next_step="Compare the fingerprint phrase with its admin again. If it is right, the link is false:"
        " do not use it.",
    )


def point_profile(profile: Path, successor: Successor, request: JoinRequest) -> None:
    """Makes the profile use the board and the address of the coordinator with this verified request."""
    successor.use_board()
    text = with_member(read_bytes(profile, "profile").decode(), "coordinator", successor.address(request))
    replace_file(profile, with_member(text, "coordinator_name", request.name).encode())


def renew_profile(profile: Path, request: JoinRequest) -> None:
    """Gives the profile the roster, a certificate and the drills' identity of the admitted coordinator."""
    member = Member(profile.parent)
    member.look()
    update_profile(member, profile)
    replace_file(profile.parent / "drill.pub.json", request.parts["public"])
    use_certificate(profile, member)


def documents_for(request: JoinRequest, view: OperatorView, now: int) -> list[Document]:
    """The roster and the list of members with this coordinator, as far as they are not complete yet.

    Nothing else changes. Operators who work at the same time make the same bytes, so their signatures add up."""
    documents = []
    last = view.register.chain[-1]
    if not (names_keys_of(last.roster, request) or is_coordinator(request, view.register)):
        issued_at, expires_at = _dates_after(last, now)
        roster = replace(
            last.roster,
            version=last.version + 1,
            previous=last.digest,
            first_roster=last.roster.cluster_id,
            issued_at=issued_at,
            expires_at=expires_at,
            coordinator_tls=(request.text("certificate"),),
            log_key=_new_log(request, view),
            log_url=request.text("log_url"),
        )
        documents.append(Document.peek(sign_roster(roster, ())))
    listed = view.base(MEMBERS)
    if listed is not None and not _lists(listed, request):
        members = {name: digest for name, digest in view.members().items() if not name.startswith("coordinator ")}
        members[str(request)] = request.digest
        version = view.complete_version(MEMBERS) + 1
        made = Bulletin(request.cluster, MEMBERS, version, *_dates_after(listed, now), members)
        documents.append(Document.peek(sign_bulletin(view.as_change(made), ())))
    return documents


def _new_log(request: JoinRequest, view: OperatorView) -> LogKeys:
    keys = LogKeys.parse(request.text("log_key"))
    # Custodians would install the roster, and then refuse its ledger for good.
    if any(each.log_key and each.log_key.origin == keys.origin for each in view.register.history()):
        raise RefusedError(
            Reason.LEDGER_ORIGIN,
            "the ledger of this coordinator has the origin of an earlier one",
            actual=keys.origin,
            next_step="Its admin runs `keyquorum-coordinator start --replace` with a new folder.",
        )
    return keys


def _dates_after(last: Document, now: int) -> tuple[int, int]:
    if last.expires_at - now > _SHORTEST:
        return last.issued_at, last.expires_at
    today = now - now % _DAY
    return max(last.issued_at, today - _DAY), today + _YEAR - _DAY


def _lists(members: Document, request: JoinRequest) -> bool:
    return read_members(members.body).get(str(request)) == request.digest


class Admission:
    """One operator admits the coordinator with the verified ``request``. ``show`` gets each document and its changes,
    before it is signed. ``in_force`` is the present roster's digest, if the custodians' admins have read it out."""

    def __init__(
        self, inbox: Inbox, request: JoinRequest, show: Callable[[Document, tuple[str, ...]], None], in_force: str = ""
    ) -> None:
        self._in_force = in_force
        self._inbox = inbox
        self._request = request
        self._show = show
        self._has_certificate = False

    def advance(self) -> str:
        """Does what this operator can do now. Returns what is still awaited: nothing at the end."""
        view = self._inbox.view()
        if not self._inbox._member.sees(view.register.chain[-1]):
            rival = find_conflict(view.register, self._inbox._member.shown)
            return (
                rival or "the coordinator's admin must run `keyquorum-coordinator trust` with your fingerprint phrase"
            )
        if documents := documents_for(self._request, view, int(time.time())):
            is_roster_due = any(document.kind == ROSTER for document in documents)
            unconfirmed = self._unconfirmed(view.register.chain[-1].roster) if is_roster_due else ""
            return unconfirmed or self._sign(documents, view)
        if not is_coordinator(self._request, view.register):
            return "the board has not shown the list of members yet"
        if not self._has_certificate:
            renew_profile(self._inbox.profile, self._request)
            self._has_certificate = True
        if not view.register.chain[-1].roster.cluster_id:
            return ""
        in_ledger = view.in_ledger or {}
        # The operators' folders can lack the newest policy or list, and the coordinator has only what they gave it.
        for document in in_ledger.values():
            if not self._inbox._member.sees(document):
                self._inbox._member.restore(document.envelope)
        if MEMBERS not in in_ledger or not _lists(in_ledger[MEMBERS], self._request):
            return self._conflict(view.register.chain[-1].roster) or _CUSTODIANS_MUST_JOIN
        return ""

    def _unconfirmed(self, roster: Roster) -> str:
        """What is awaited until a quorum confirms this roster. Other operators can have signed a later one, whose
        version the new coordinator's roster would take a second time."""
        if self._in_force == roster.digest:
            return ""
        if self._in_force:
            raise RefusedError(
                Reason.ROSTER,
                "your newest roster is not the one that you named as in force, so nothing was signed",
                expected=self._in_force[:80],
                actual=f"version {roster.version}, {roster.digest}",
                next_step="Compare the digest again. If it is right, get the newer rosters from an operator or a"
                " custodian's admin, and run `keyquorum roster follow` with them.",
            )
        confirming = sorted({report.custodian for report in self._reports(roster) if report.roster == roster.digest})
        if roster.quorum_of().is_qualified(confirming):
            return ""
        later = sorted({report.custodian for report in self._reports(roster) if report.version > roster.version})
        if later:
            return f"you lack a roster that {', '.join(later)} reported. Get it, and run `keyquorum roster follow`"
        return self._conflict(roster) or (
            f"{_CUSTODIANS_MUST_JOIN}. You sign when a quorum has confirmed that roster version {roster.version} is in"
            f" force (so far: {', '.join(confirming) or 'none'}). Nodes of release 0.4 need --roster-in-force"
        )

    def _conflict(self, roster: Roster) -> str:
        for report in self._reports(roster):
            if report.version == roster.version and report.roster != roster.digest:
                holders = f"you have {roster.digest[:16]}, and {report.custodian} has {report.roster[:16]}"
                return conflict(roster.version, holders)
        return ""

    def _reports(self, roster: Roster) -> list[RosterReport]:
        member = self._inbox._member
        reports = (report for report in reports_among(member.shown) if report.is_valid(member.board.link.pin, roster))
        return sorted(reports, key=lambda report: report.custodian)

    def _sign(self, documents: list[Document], view: OperatorView) -> str:
        for document in documents:
            if all(document.digest != signed.digest for signed in view.signed(document.slot)):
                self._show(document, view.changes(document))
                self._inbox.propose(document)
        return "more operators must run `keyquorum join` with the link"
