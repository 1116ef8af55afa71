"""Certificates of this coordinator and its callers: renews them, refuses withdrawn ones, and tracks their ends.

gRPC refuses an expired certificate before this process learns whose it was. So the coordinator remembers the end of
each certificate that it has seen, in ``callers.json``, and warns its admin by name.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from keyquorum_coordinator.backup.withdrawals import REFUSED, read_withdrawals, update_withdrawals
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError, Reason, RefusedError
from keyquorum_core.operators.roster import Roster
from keyquorum_core.workloads import WORKLOAD
from keyquorum_protos.v1 import certificates_pb2 as pb
from keyquorum_protos.v1 import certificates_pb2_grpc as rpc
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.guard import AuthenticatedPeer, peer_of
from keyquorum_runtime.system.logs import logger
from keyquorum_runtime.tls.certificates import EARLY, RENEW_BEFORE, CertificateAuthority, is_authority, self_signed
from keyquorum_runtime.tls.expiry import Expiry
from keyquorum_runtime.tls.pairs import DAY, TlsIdentity, dates_of, is_one_of

ROLES = {
    "/keyquorum.v1.Certificates/Renew": frozenset({"owner", "operator", "worker"}),
    "/keyquorum.v1.Certificates/ListOffers": frozenset({"operator"}),
}
_SEEN: Final = "callers.json"
_FORGET_AFTER: Final = 30 * DAY
WITHDRAWAL_SECONDS: Final = 60
"""The longest time that a withdrawal may take, from choosing its date to storing it."""
_MAX_SEEN: Final = 100_000
_MAX_FILE: Final = 16 << 20
_CALLER: Final = re.compile(r"(?:owner|operator|worker) [a-z0-9-]{1,64}", re.ASCII)
_log = logger()

Context = Any


def load_authority(config: CoordinatorConfig) -> CertificateAuthority:
    """The authority for callers' certificates. Raises ``NOT_FOUND``, ``STORAGE`` or :class:`MalformedError`."""
    return CertificateAuthority(
        TlsIdentity(
            read_bytes(config.path(config.clients_ca), "the callers' authority", 64 << 10),
            read_bytes(config.path(config.clients_ca_key), "the callers' authority's key", 64 << 10),
        )
    )


def refused_before(config: CoordinatorConfig, caller: str) -> int:
    """The moment before which the certificates of ``"ROLE NAME"`` are refused, or 0. Raises ``STORAGE``."""
    return read_withdrawals(config).get(caller, 0)


def refuse_earlier(config: CoordinatorConfig, role: str, name: str | Iterable[str], since: int) -> None:
    """From now on, refuse the certificates of one or more callers that begin before ``since``. Raises ``STORAGE``."""
    added = {f"{role} {each}": since for each in ([name] if isinstance(name, str) else name)}
    update_withdrawals(config, lambda present: present | added)


def next_certificate(config: CoordinatorConfig, roster: Roster, now: int) -> bytes:
    """The coordinator's new TLS certificate (PEM) for the next roster. Empty if the present one does not end soon.

    It is made early, because rosters last a year: the next regular roster can then include it. When the roster names
    only the new certificate, or the old one has ended, the new files take the place of the old ones. Raises ``STORAGE``
    or :class:`MalformedError`.
    """
    paths, following = config.tls_files, config.next_tls_files
    present = read_bytes(paths[0], "the coordinator's TLS certificate", 64 << 10)
    made = read_bytes(following[0], "the next TLS certificate", 64 << 10) if following[0].is_file() else b""
    if made == present:  # it has taken the old one's place, and needs a successor itself one day
        made = b""
    if is_one_of(made, roster.coordinator_tls):
        if not is_one_of(present, roster.coordinator_tls) or dates_of(present)[1] <= now:
            replace_file(paths[1], read_bytes(following[1], "the next TLS key", 64 << 10), mode=0o600)
            replace_file(paths[0], made)
        return b""
    if is_authority(present) and dates_of(present)[1] - now > RENEW_BEFORE:
        return b""
    if not made:
        identity = self_signed(config.cluster, "coordinator", config.name, now=now)
        make_folder(following[0].parent)
        replace_file(following[1], identity.key, mode=0o600)
        replace_file(following[0], identity.certificate)
        made = identity.certificate
    return made


class Callers:
    """What this coordinator knows about its callers' certificates. ``clock`` returns unix seconds."""

    def __init__(self, config: CoordinatorConfig, clock: Callable[[], float]) -> None:
        self._config = config
        self._clock = clock
        self._seen = _read_seen(config.path(_SEEN))
        """For each caller, the first and last moment of its newest certificate."""
        self._changed = False
        self._known: dict[bytes, int] = {}
        self._renewed: dict[str, tuple[int, int, int]] = {}
        """For each caller: the end of the certificate that it last renewed, and the first and last time it did."""
        self._refused: dict[str, int] = {}
        self._refused_file = config.path(REFUSED)
        self._refused_stamp = (0, 0)

    def roots(self) -> tuple[bytes, ...]:
        """The authorities that callers' certificates may have now. Raises ``NOT_FOUND`` or ``STORAGE``."""
        return (read_bytes(self._config.path(self._config.clients_ca), "the callers' authority", 64 << 10),)

    def admit(self, peer: AuthenticatedPeer) -> None:
        """Check each call. Raises :class:`RefusedError` (``REVOKED``) if the caller's certificate was withdrawn."""
        if peer.role == WORKLOAD:  # it lasts for minutes, and ends with its delegation
            return
        begins = self._known.get(peer.certificate)
        if begins is None:
            begins = self._note(peer)
        since = self._withdrawn().get(f"{peer.role} {peer.name}", 0)
        if begins < since:
            raise RefusedError(
                Reason.REVOKED,
                f"this TLS certificate of {peer.role} {peer.name} was withdrawn",
                next_step="If you got a newer certificate, use that. Otherwise the operators may have removed you from"
                " the members: ask them, or the coordinator's admin.",
            )

    def renew(self, peer: AuthenticatedPeer) -> bytes:
        """A certificate (PEM) for the caller's present name and key. Raises the errors of
        :meth:`CertificateAuthority.renew`."""
        authority = load_authority(self._config)
        now, (begins, ends) = int(self._clock()), dates_of(peer.certificate)
        # A thief could renew in a loop, and get a date that a withdrawal at this moment does not cover.
        dated = max(begins + EARLY, now - WITHDRAWAL_SECONDS)
        made = authority.renew(peer.cluster, peer.role, peer.name, peer.certificate, now=dated)
        self._note(replace(peer, certificate=made))
        caller = f"{peer.role} {peer.name}"
        before, first, _ = self._renewed.get(caller, (0, 0, 0))
        self._renewed[caller] = ends, first if before == ends else now, now
        _log.info("certificate.renewed", role=peer.role, name=peer.name, expires=dates_of(made)[1])
        return made

    def ending(self) -> list[Expiry]:
        """The end of the authority for callers' certificates, and of the certificates that were not renewed in time.

        Callers renew in the last third of the lifetime. They are late in the last sixth.
        """
        now = int(self._clock())
        seen = {caller: dates for caller, dates in self._seen.items() if dates[1] > now - _FORGET_AFTER}
        self._changed |= len(seen) != len(self._seen)
        self._seen = seen
        late = {caller: ends for caller, (begins, ends) in seen.items() if ends - now < (ends - begins) // 6}
        for caller, (ends, first, last) in self._renewed.items():
            # A caller that renews the same certificate on several days cannot save the new one.
            if last - first > DAY and now - last < _FORGET_AFTER:
                late[caller] = ends
        return [*self._authority(), *(self._of_caller(caller, ends) for caller, ends in late.items())]

    def save(self) -> None:
        """Save the dates of the certificates seen since the last call. Raises ``STORAGE``."""
        if self._changed:
            replace_file(self._config.path(_SEEN), json.dumps(self._seen).encode(), durable=False)
            self._changed = False

    def _of_caller(self, caller: str, end: int) -> Expiry:
        role, _, name = caller.partition(" ")
        remedy = (
            "It renews itself when the caller connects before that. Otherwise issue another: `keyquorum-coordinator"
            f" issue-cert --role {role} --name {name}`."
        )
        return Expiry(caller, f"the TLS certificate of {caller}", end, remedy)

    def _authority(self) -> list[Expiry]:
        try:
            end = load_authority(self._config).expires_at
        except KeyquorumError as error:
            _log.error("callers_authority.unusable", reason=str(error.reason), message=error.message)
            return []
        # A certificate for a year cannot be issued in the authority's last year.
        remedy = "Make its successor: `keyquorum-coordinator renew-authority`."
        return [Expiry("callers' authority", "the authority for callers' certificates", end - 365 * DAY, remedy)]

    def _note(self, peer: AuthenticatedPeer) -> int:
        begins, ends = dates_of(peer.certificate)
        if len(self._known) >= _MAX_SEEN:
            self._known.clear()
        self._known[peer.certificate] = begins
        caller = f"{peer.role} {peer.name}"
        if _CALLER.fullmatch(caller) and self._seen.get(caller, (0, 0))[1] < ends and len(self._seen) < _MAX_SEEN:
            self._seen[caller] = begins, ends
            self._changed = True
        return begins

    def _withdrawn(self) -> dict[str, int]:
        try:
            found = self._refused_file.stat()
            stamp = found.st_mtime_ns, found.st_ino
        except FileNotFoundError:
            return {}
        if stamp != self._refused_stamp:
            self._refused, self._refused_stamp = read_withdrawals(self._config), stamp
        return self._refused


def _members(path: Path) -> Fields:
    """The members of a JSON file. Empty if the file is missing. Raises :class:`MalformedError` or ``STORAGE``."""
    data = read_bytes(path, path.name, _MAX_FILE) if path.exists() else b"{}"
    return Fields(loads(data, path.name, max_bytes=_MAX_FILE), str(path))


def _read_seen(path: Path) -> dict[str, tuple[int, int]]:
    try:
        fields = _members(path)
        dates = {name: fields.list(name, max_items=2, min_items=2) for name in fields.names()}
        return {name: (int(str(begins)), int(str(ends))) for name, (begins, ends) in dates.items()}
    except (KeyquorumError, ValueError):  # it was lost in a crash; it fills again with the next calls
        return {}


class CertificatesService(rpc.CertificatesServicer):
    """Translates calls. ``offers`` returns what this coordinator and the custodians want in the next roster."""

    def __init__(self, callers: Callers, offers: Callable[[], tuple[list[bytes], bytes]]) -> None:
        self._callers = callers
        self._offers = offers

    async def Renew(self, request: pb.RenewCertificateRequest, context: Context) -> pb.RenewCertificateResponse:
        return pb.RenewCertificateResponse(certificate=self._callers.renew(peer_of(context)))

    async def ListOffers(self, request: pb.ListOffersRequest, context: Context) -> pb.ListOffersResponse:
        cards, certificate = self._offers()
        return pb.ListOffersResponse(cards=cards, coordinator_certificate=certificate)
