"""Stores the board's items and checks its callers. The checks protect the coordinator; members make their own."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import secrets
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from keyquorum_coordinator.admin.drills.identity import DRILL_PUBLIC
from keyquorum_coordinator.api.certificates import WITHDRAWAL_SECONDS, load_authority, refuse_earlier, refused_before
from keyquorum_coordinator.board.replicas import certify_replica, withdraw_replicas
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_coordinator.custodians.roster_reports import keep_report, retained_reports
from keyquorum_coordinator.ledger.signing_key import LOG_VKEY
from keyquorum_core.errors import MalformedError, Reason, RefusedError, StateError
from keyquorum_core.joining.documents import MAX_DOCUMENT, MEMBERS, REFUSAL, ROSTER, Document, read_members
from keyquorum_core.joining.link import BoardLink, pin_of
from keyquorum_core.joining.pools import replicas_in
from keyquorum_core.joining.recertification import verify_recertification
from keyquorum_core.joining.register import Register, peek_item
from keyquorum_core.joining.request import JoinRequest
from keyquorum_core.times import utc
from keyquorum_protos.v1.board_pb2 import BoardPass
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.joining.board import BOARD_NAME, MAX_BOARD, by_digest
from keyquorum_runtime.joining.install import content_of
from keyquorum_runtime.joining.member import make_request
from keyquorum_runtime.joining.memory import MAX_PER_SIGNER, JoiningStore
from keyquorum_runtime.joining.roster_reports import is_report
from keyquorum_runtime.tls.certificates import EARLY, self_signed
from keyquorum_runtime.tls.pairs import TlsIdentity, dates_of

_MAX_STRANGERS: Final = 1024
_REQUEST_BYTES: Final = MAX_BOARD // 4
"""Requests get a quarter of the room, so that they cannot displace the operators' documents."""
_LINK_SHARES: Final = 4
_MEMBER_SHARES: Final = 16
_MAX_REPLACED: Final = 64
_LAST_LIST: Final = "members-version"
_CERTIFIED: Final = "certified"
"""A folder with each name's last certificate, after the digest of its request. It outlasts joining.db."""
_LISTED: Final = "list of members"
_OFFERED: Final = "offered rosters"
_SENDERS: Final = "senders of requests"
_NEW_LINK: Final = (
    "Ask for a new link (`keyquorum-coordinator link`), and run `join` with it. Your fingerprint phrase stays the same."
)


def create_board(config: CoordinatorConfig, address: str, listen: str, *, is_successor: bool = False) -> None:
    """Gives a coordinator a board at ``listen``. Others reach the coordinator at ``address``.

    ``is_successor`` says that it replaces a lost coordinator."""
    host = address.rpartition(":")[0]
    identity = self_signed(*BOARD_NAME, now=int(time.time()) - 86400, days=36500)
    JoiningStore(config.directory).note(
        listen=listen.encode(), certificate=identity.certificate, key=identity.key, secret=secrets.token_bytes(32)
    )
    ledger = f"{'https' if config.ledger_tls else 'http'}://{host}:{config.ledger_listen.rpartition(':')[2]}"
    parts = {
        "address": address.encode(),
        "certificate": read_bytes(config.tls_files[0], "the coordinator's TLS certificate"),
        "log_key": read_bytes(config.path(LOG_VKEY), "the ledger's public keys").strip(),
        "log_url": ledger.encode() if config.ledger_listen else b"",
        "public": read_bytes(config.path(DRILL_PUBLIC), "the drill identity (see `drill-key`)"),
    }
    pin = pin_of(ssl.PEM_cert_to_DER_cert(identity.certificate.decode()))
    link = BoardLink(f"{host}:{listen.rpartition(':')[2]}", config.cluster, pin, bytes(20))
    make_request(config.directory, link, "coordinator", config.name, parts, is_successor=is_successor)


def withdraw_ticket(config: CoordinatorConfig, name: str) -> None:
    """Notes that a withdrawal includes the certificate that the listed ``"ROLE NAME"`` may still fetch."""
    # A new or restored board lacks the request. Only the last list has its digest then.
    lines = content_of(config.path(_LAST_LIST)).decode(errors="replace").splitlines()
    digests = {line.partition(" ")[0] for line in lines if line.endswith(f" {name}")}
    if known := json.loads(JoiningStore(config.directory).get("members") or "{}").get(name):
        digests.add(known)
    if digests:
        make_folder(config.path(_CERTIFIED))
        replace_file(_withdrawal_file(config, name), "\n".join(sorted(digests)).encode())


def _withdrawal_file(config: CoordinatorConfig, name: str) -> Path:
    return config.path(_CERTIFIED) / f"withdrawn-{name.replace(' ', '-')}"


def _full() -> RefusedError:
    return RefusedError(
        Reason.QUOTA,
        "the coordinator's board is full",
        next_step="Its admin removes the waiting requests with `keyquorum-coordinator link --replace`.",
    )


class Board:
    """The board in a coordinator's folder. Methods block, and any thread may call them."""

    register: Register
    items: dict[bytes, bytes]
    """By SHA-256."""
    listed: Document | None
    """The list of members by which certificates are issued and withdrawn. The register's can be void in the ledger."""

    def __init__(self, config: CoordinatorConfig) -> None:
        self.config = config
        self.memory = JoiningStore(config.directory)
        self.listen = self.memory.get("listen").decode()
        self.tls = TlsIdentity(self.memory.get("certificate"), self.memory.get("key"))
        self._lock = threading.RLock()
        self.replaced: deque[Document] = deque(maxlen=_MAX_REPLACED)
        """Complete changes that a later one has replaced here, the oldest first. The ledger may still lack them."""
        self._accepted: dict[str, Document] = {}
        self.learn()
        for member in self._tickets.values():  # release 0.2 kept certificates only in joining.db
            issued = self.memory.get(f"certificate {member.digest}")
            if issued and not self._certificate_file(str(member)).exists():
                self._keep_certificate(member, issued)

    def use_clock(self, clock: Callable[[], float]) -> None:
        """From now on, date certificates and judge documents by this clock."""
        self.memory.clock = clock

    def _now(self) -> int:
        return int(self.memory.clock())

    def link(self, expires_at: int) -> BoardLink:
        return replace(BoardLink.parse(self.memory.get("link").decode()), invitation=self._invitation(expires_at))

    def moved_to(self) -> str:
        """The address that has replaced the one in the coordinator's request. Empty if it has never moved."""
        return self.memory.get("address").decode()

    def withdraw_links(self) -> None:
        """Ends all earlier links, and removes the requests that were not admitted."""
        self.memory.note(secret=secrets.token_bytes(32), **{_OFFERED: b""})
        self._keep_refusals(self.memory.learn(strangers=True))
        self.memory.learn(keep=self.members())

    def check(self, caller: BoardPass) -> None:
        """Raises :class:`RefusedError` unless the caller is a member, or has a valid link."""
        if caller.cluster != self.config.cluster:
            raise RefusedError(Reason.ROLE, "the link is for another cluster", next_step=_NEW_LINK)
        if self._member(caller) is None:
            end = int.from_bytes(caller.invitation[:5])
            if not hmac.compare_digest(caller.invitation, self._invitation(end)):
                raise RefusedError(Reason.REVOKED, "the link was withdrawn, or is not valid", next_step=_NEW_LINK)
            if end <= self._now():
                raise RefusedError(Reason.EXPIRED, f"the link expired at {utc(end)} UTC", next_step=_NEW_LINK)

    def post(self, item: bytes, ticket: bytes = b"", invitation: bytes = b"") -> None:
        """Raises an error unless the item is on the board afterwards. ``ticket`` and ``invitation`` are from the
        caller's pass, which :meth:`check` has accepted."""
        with self._lock:
            if is_report(item) and self.is_successor:
                keep_report(self.memory, [document.roster for document in self.register.chain], item)
                self.learn()
                return
            posted = peek_item(item)
            if sum(map(len, self.items.values())) + len(item) > MAX_BOARD:
                raise _full()
            refusals = []
            if isinstance(posted, JoinRequest):
                refusals = self.memory.get(f"refusals {posted.digest}").splitlines()
                self._require_own_ticket(posted, ticket)
                self._charge_request(posted, BoardPass(ticket=ticket, invitation=invitation))
            else:
                self._require_room(posted)
                if posted.kind == ROSTER and self._awaits_rosters():
                    self._keep_offered(posted)
                posted = self._verified(posted)
                self._require_quota(posted)
                item = posted.envelope
            found = self.learn(item, *refusals)
            documents = (*found.chain, *found.accepted.values(), *found.proposals)
            if posted.digest not in {*found.requests, *(each.digest for each in documents)}:
                raise StateError(
                    Reason.STATE,
                    "the coordinator does not take this document: it is outdated, or not from an operator it knows",
                    next_step="Look at `keyquorum sign --all`. `keyquorum cluster apply` makes a newer version."
                    if found.roster
                    else "Its admin must run `keyquorum-coordinator trust` with the first operator's"
                    " fingerprint phrase.",
                )
            if isinstance(posted, JoinRequest):  # the note outlasts `link --replace`, which removes the request
                self.memory.note(**{f"ticket {posted.ticket}": posted.digest.encode()})

    @property
    def is_successor(self) -> bool:
        """Whether this coordinator replaces a lost one."""
        return self.memory.request.ticket == BoardLink.parse(self.memory.get("link").decode()).successors_ticket

    def offered_rosters(self) -> list[bytes]:
        """The rosters that callers have shown a successor before it had any. NOT VERIFIED: an operator's words select
        the true ones."""
        return [base64.b64decode(line) for line in self.memory.get(_OFFERED).splitlines()]

    def begin_with(self, digest: str) -> None:
        """Takes the offered rosters that lead to the one with this digest, which the sponsor's words cover."""
        offered = self.offered_rosters()
        # After a recovery of the operators, the chain has a gap. The words vouch for its last roster.
        if not self.learn(*offered).chain:
            copies = [each for each in map(Document.peek, offered) if each.digest == digest]
            self.memory.learn(installed=copies[0].verified([copies[0].roster], copies).envelope, strangers=True)
        self.memory.note(**{_OFFERED: b""})

    def _awaits_rosters(self) -> bool:
        return not self.register.chain and self.is_successor

    def _keep_offered(self, roster: Document) -> None:
        lines = self.memory.get(_OFFERED).splitlines()
        line = base64.b64encode(roster.envelope)
        if line in lines:
            return
        if sum(map(len, lines)) + len(line) > _REQUEST_BYTES:
            raise _full()
        self.memory.note(**{_OFFERED: b"\n".join([*lines, line])})

    def newcomer(self, caller: BoardPass, fingerprint: str) -> JoinRequest:
        """The request of the custodian with this identity, for an operator who wants it to be reached."""
        member = self._member(caller)
        # Anyone with a link could make the coordinator connect to other machines.
        if member is None or member.role != "operator":
            raise RefusedError(Reason.ROLE, "only operators may have an address tried")
        for request in self.register.requests.values():
            if request.role == "custodian" and request.custodian.identity.fingerprint == fingerprint:
                return request
        raise StateError(Reason.NOT_FOUND, "the board has no request of this custodian")

    def certify(self, caller: BoardPass) -> bytes:
        """Each request gets one certificate. So a stolen ticket cannot replace a certificate that was withdrawn."""
        with self._lock:
            member = self._member(caller)
            if member is None or "csr" not in member.parts:
                raise RefusedError(Reason.APPROVAL, "the operators have not admitted this request")
            self._require_not_removed(f"worker {caller.replica}" if caller.replica else str(member), member.digest)
            if caller.replica:
                return certify_replica(
                    self.config, self.register.roster, self.listed, member, caller.replica, caller.csr, self._now()
                )
            first = self._only_certificate(member, self._now())
            return self._recertify(member, first, caller.recertification) if caller.recertification else first

    def _recertify(self, member: JoinRequest, first: bytes, envelope: bytes) -> bytes:
        """A new certificate for the same TLS key. It is not retained, because the ticket alone must not get it."""
        verify_recertification(envelope, member)
        # The TLS key was withdrawn because a thief has it, who may have the key file too.
        if dates_of(first)[0] < refused_before(self.config, str(member)):
            raise RefusedError(
                Reason.REVOKED,
                f"the coordinator's admin has revoked this TLS key of {member}",
                next_step="Get a certificate for a new one, with `keyquorum identity request`.",
            )
        date = self._date_for(member, self._now())
        return load_authority(self.config).certify(
            member.cluster, member.role, member.name, member.parts["csr"], now=date
        )

    def _only_certificate(self, member: JoinRequest, now: int) -> bytes:
        note = f"certificate {member.digest}"
        if not self.memory.get(note):
            # A new or restored board must not certify a stolen key again.
            issued = self._retained_certificate(str(member), member.digest)
            if not issued:
                issued = load_authority(self.config).certify(
                    member.cluster, member.role, member.name, member.parts["csr"], now=self._date_for(member, now)
                )
                self._keep_certificate(member, issued)
            self.memory.note(**{note: issued})
        return self.memory.get(note)

    def _date_for(self, member: JoinRequest, now: int) -> int:
        # A withdrawal writes the two files in the opposite order.
        withdrawn_at = refused_before(self.config, str(member)) + EARLY
        # `join` needs a certificate to finish, so the member gets one from before the withdrawal.
        if member.digest.encode() in content_of(_withdrawal_file(self.config, str(member))).split():
            return withdrawn_at - 1
        # A thief could ask during a withdrawal, and get a date that it does not cover.
        return min(now, max(withdrawn_at, now - WITHDRAWAL_SECONDS))

    def learn(self, *items: bytes, decided: str = "") -> Register:
        """Adds the valid items. Also notices expired items, and changes that a command made.

        ``decided`` is the digest of a list of members that the custodians have stated as decided.
        """
        with self._lock:
            installed = content_of(self.config.path(self.config.roster))
            found = self.memory.learn(items, installed=installed, strangers=True)
            _, _, used = self._last_list(found.roster.cluster_id if found.roster else "")
            self.listed = self._list_in_force(found.accepted.get(MEMBERS), decided)
            before, members = self.members(), read_members(self.listed.body) if self.listed else {}
            # A board of release 0.2 has members, but has noted no list. Waiting for a newer one removes no one.
            if self.listed is None and MEMBERS in found.accepted:
                members = before
            if before != members:
                self._keep_refusals(found)
                ended = replicas_in(before).items() - replicas_in(members).items()
                withdraw_replicas(self.config, [name for name, _ in ended], self._now())
                self._withdraw_unknown(found, before, members)
                unchanged = dict(used.items() & members.items())
                # A request counts only under its own name. Another entry with its digest must not keep it.
                for left in found.admitted(members=before):
                    if members.get(str(left)) != left.digest:
                        del found.requests[left.digest]
                        self._remove(left, unchanged.get(str(left), ""))
                        if str(left) in members:
                            time.sleep(1)  # the successor's certificate must be of a later second
                self.memory.note(members=json.dumps(members).encode())
            named = {each.replaces for each in found.accepted.values()}
            self.replaced.extend(each for each in self._accepted.values() if each.digest in named)
            self._accepted = found.accepted
            self._tickets = {each.ticket: each for each in found.admitted(members=members)}
            self.register, self.items = found, by_digest([*self.memory.items(), *retained_reports(self.memory)])
            return found

    def members(self) -> dict[str, str]:
        """The digest of each request that may have a certificate, by ``"ROLE NAME"``."""
        return dict(json.loads(self.memory.get("members") or "{}"))

    def _require_not_removed(self, name: str, digest: str) -> None:
        """A restored board has an older list. A member that was removed since could get a new certificate by it."""
        roster = self.register.roster
        used, used_digest, admitted = self._last_list(roster.cluster_id if roster else "")
        is_behind = self.listed is None or (self.listed.version <= used and self.listed.digest != used_digest)
        if used_digest and is_behind and admitted.get(name) != digest:
            raise RefusedError(Reason.APPROVAL, "the operators have not admitted this request in their last list")

    def _keep_refusals(self, register: Register) -> None:
        """Notes one refusal per operator and request. Its sender could post a removed request again, to lose them."""
        kept: dict[str, dict[object, bytes]] = {}
        for each in register.proposals:
            if each.kind == REFUSAL and each.body["refused"] in register.requests:
                by_signer = kept.setdefault(f"refusals {each.body['refused']}", {})
                by_signer.update(dict.fromkeys(each.signers, each.envelope))
        # The register's envelopes have no line breaks.
        self.memory.note(**{name: b"\n".join(each.values()) for name, each in kept.items()})

    def _require_own_ticket(self, posted: JoinRequest, ticket: bytes) -> None:
        """Only its holder may use a ticket again. A copy of the hash would keep the holder from its certificate."""
        if hashlib.sha256(ticket).hexdigest() == posted.ticket:  # its holder may correct an address
            return
        holders = {each.digest for each in self.register.requests.values() if each.ticket == posted.ticket}
        if noted := self.memory.get(f"ticket {posted.ticket}"):
            holders.add(noted.decode())
        if holders and posted.digest not in holders:
            raise StateError(
                Reason.EXISTS,
                "another request has the ticket of this one",
                next_step="Remove joining.db from your folder, and join again. You get a new fingerprint phrase.",
            )

    def _charge_request(self, posted: JoinRequest, caller: BoardPass) -> None:
        """Counts a request against its caller's share. Otherwise one caller could keep all newcomers out."""
        admitted = set(self.members().values())
        # Operators restore the admitted requests that a board has lost.
        if posted.digest in admitted or posted.digest in self.register.requests:
            return
        sizes = {each.digest: len(each.encode()) for each in (*self.register.requests.values(), posted)}
        waiting = sizes.keys() - admitted
        if len(waiting) > _MAX_STRANGERS or sum(sizes.values()) > _REQUEST_BYTES:
            raise _full()
        # A stranger can invent tickets, so all who have one link are one caller.
        sender, shares = hashlib.sha256(caller.invitation).hexdigest(), _LINK_SHARES
        if member := self._member(caller):
            sender, shares = member.digest, _MEMBER_SHARES
        noted = json.loads(self.memory.get(_SENDERS) or "{}") | {posted.digest: sender}
        senders = {digest: noted[digest] for digest in waiting & noted.keys()}
        own = [sizes[digest] for digest in senders if senders[digest] == sender]
        if len(own) > _MAX_STRANGERS // shares or sum(own) > _REQUEST_BYTES // shares:
            raise RefusedError(
                Reason.QUOTA,
                f"the board has no room for more requests from {member or 'this link'}",
                next_step=_NEW_LINK,
            )
        self.memory.note(**{_SENDERS: json.dumps(senders).encode()})

    def _require_room(self, posted: Document) -> None:
        try:
            self.register.require_room(posted)
        except MalformedError as error:
            # An inbox of release 0.2 posts its documents again at each look, and survives only this type of error.
            raise StateError(error.reason, error.message, expected=error.expected, actual=error.actual) from None

    def _verified(self, posted: Document) -> Document:
        """The document with its valid signatures and those on the board. A caller's signatures count only with true
        hints, so that the work does not grow with the number of operators."""
        register = self.register
        if register.authority is None:
            return posted
        known = (*register.chain, *register.accepted.values(), *register.proposals)
        copies = [each for each in known if each.digest == posted.digest]
        # A stranger's roster is not worth the check of the operators that it has invented.
        if register.roster and posted.kind == ROSTER:
            by_present = posted.verified([register.roster], copies, search=())
            if not by_present.signers:
                return by_present
        return posted.verified(register.deciding(posted), copies, search=())

    def _require_quota(self, posted: Document) -> None:
        """A proposal needs one signer with room. Otherwise one operator could fill the board against its removal."""
        register, roster = self.register, self.register.authority
        if roster is None:
            return
        signers = posted.signed_by(roster)
        if not signers or not posted.missing(roster):  # the register drops a document without signers
            return
        room = max(MAX_BOARD // 2 // len(roster.operators), MAX_DOCUMENT) - len(posted.envelope)
        others = [each for each in register.proposals if each.digest != posted.digest and each.missing(roster)]
        # Refusals count separately, so that an operator who refuses a flood can still propose.
        others = [each for each in others if (each.kind == REFUSAL) == (posted.kind == REFUSAL)]
        counted = others
        if posted.kind == REFUSAL:  # an operator who refuses one author's flood can still refuse other documents
            authors: dict[object, object] = {each.digest: each.signed_by(roster) for each in register.proposals}
            refused = authors.get(posted.body["refused"])
            counted = [each for each in others if authors.get(each.body["refused"]) == refused]
        for name in signers:
            count = sum(name in each.signed_by(roster) for each in counted)
            size = sum(len(each.envelope) for each in others if name in each.signed_by(roster))
            if count < MAX_PER_SIGNER and size <= room:
                return
        raise RefusedError(
            Reason.QUOTA,
            f"the board has no room for more documents of {', '.join(signers)}",
            next_step="Have the waiting ones signed, wait until they expire, or let another operator propose this one.",
        )

    def _list_in_force(self, newest: Document | None, decided: str) -> Document | None:
        noted = self.memory.get(_LISTED)
        last = Document.peek(noted) if noted else None
        if newest is None:
            return last
        # One operator could complete an old proposal, and so undo the admissions and removals that came after it.
        if last is not None and last.cluster_id:
            in_line = last.digest in (newest.digest, newest.replaces)
            if not in_line and newest.digest != decided:
                return last
        used, used_digest, admitted = self._last_list(newest.cluster_id)
        if last is None or last.version < used:
            # Anyone with a link could show a new or restored board the replaced lists, with their removals.
            if newest.version < used:
                return last
            # It could also show a void list with a version that is high enough.
            if used_digest not in ("", newest.digest, newest.replaces) and newest.digest != decided:
                return last
        if newest.envelope != noted:
            members = read_members(newest.body)
            self._withdraw_forgotten(admitted, members)
            first = f"{newest.cluster_id} {newest.version} {newest.digest}"
            lines = [first, *(f"{digest} {name}" for name, digest in members.items())]
            replace_file(self.config.path(_LAST_LIST), "\n".join(lines).encode() + b"\n")
            self.memory.note(**{_LISTED: newest.envelope})
        return newest

    def _last_list(self, cluster_id: str) -> tuple[int, str, dict[str, str]]:
        """The version, digest and members of this cluster's last list that was used here. They outlast joining.db."""
        first, _, rest = content_of(self.config.path(_LAST_LIST)).partition(b"\n")
        cluster, _, named = first.rstrip().partition(b" ")
        version, _, last = named.partition(b" ")
        # Lists from before the upgrade name no cluster.
        if not (cluster and cluster_id.encode() in (cluster, b"") and version.isdigit()):
            return 0, "", {}
        entries = (line.partition(" ") for line in rest.decode(errors="replace").splitlines())
        return int(version), last.decode(errors="replace"), {name: digest for digest, _, name in entries}

    def _withdraw_forgotten(self, admitted: dict[str, str], members: dict[str, str]) -> None:
        """Withdraws the certificates of removed members whose admission a new or restored board has forgotten."""
        known = self.members()
        left = admitted.items() - known.items() - members.items()
        ended = replicas_in(admitted).items() - replicas_in(known).items() - replicas_in(members).items()
        self._withdraw([name for name, _ in left])
        withdraw_replicas(self.config, [name for name, _ in ended], self._now())

    def _withdraw_unknown(self, found: Register, before: dict[str, str], members: dict[str, str]) -> None:
        """Withdraws the certificates of removed members whose requests a new or restored board lacks."""
        self._withdraw([name for name, digest in before.items() - members.items() if digest not in found.requests])

    def _withdraw(self, left: list[str]) -> None:
        for role in ("owner", "operator", "worker"):
            if names := [each.partition(" ")[2] for each in left if each.startswith(f"{role} ")]:
                refuse_earlier(self.config, role, names, self._now() - EARLY + 1)
        if left:
            time.sleep(1)  # a successor's certificate must be of a later second

    def _remove(self, member: JoinRequest, successor: str) -> None:
        """``successor`` is the digest of the request that had already taken the name before a restore, or empty."""
        if "csr" in member.parts:
            since = self._now() - EARLY + 1
            # A restored board repeats the removal. The successor keeps its certificate, unless that was withdrawn.
            if issued := self._retained_certificate(str(member), successor):
                since = max(dates_of(issued)[0], refused_before(self.config, str(member)))
            refuse_earlier(self.config, member.role, member.name, since)
        self.memory.forget(member)

    def _certificate_file(self, name: str) -> Path:
        return self.config.path(_CERTIFIED) / name.replace(" ", "-")

    def _keep_certificate(self, member: JoinRequest, issued: bytes) -> None:
        make_folder(self.config.path(_CERTIFIED))
        replace_file(self._certificate_file(str(member)), f"{member.digest}\n".encode() + issued)

    def _retained_certificate(self, name: str, digest: str) -> bytes:
        """The last certificate of ``"ROLE NAME"``. Empty unless it was for this request."""
        request, _, issued = content_of(self._certificate_file(name)).partition(b"\n")
        return issued if request == digest.encode() else b""

    def _member(self, caller: BoardPass) -> JoinRequest | None:
        return self._tickets.get(hashlib.sha256(caller.ticket).hexdigest())

    def _invitation(self, expires_at: int) -> bytes:
        end = expires_at.to_bytes(5)
        return end + hmac.digest(self.memory.get("secret"), end, "sha256")[:15]
