"""Finds out which roster is in force while there is no coordinator (docs/spec/joining.md, "A new coordinator").

Custodians accept no call from a coordinator that their roster does not name. So each one's ``join`` puts a report on
the new board. It signs with its TLS key, which needs no passphrase and no running custodian. A report gives no right:
it only keeps an operator from signing a second roster of one version.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import PRINCIPAL, SHA256_HEX, check
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_core.joining.documents import ROSTER, Document
from keyquorum_core.joining.register import Register, peek_item
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.tls.pairs import private_key

_TYPE: Final = "application/vnd.keyquorum.roster-report.v1+json"
_WHAT: Final = "roster report"
_MAX_REPORT: Final = 4096


@dataclass(frozen=True, slots=True)
class RosterReport:
    """A custodian tells the board with the pin ``board`` that it knows no later roster than this one."""

    board: bytes
    custodian: str
    roster: str
    version: int
    signature: bytes = b""

    def signed(self, tls_key: bytes) -> RosterReport:
        """Raises :class:`MalformedError` for an unusable key (PEM)."""
        key = private_key(tls_key, f"custodian {self.custodian}")
        if isinstance(key, rsa.RSAPrivateKey):
            return replace(self, signature=key.sign(self.message, padding.PKCS1v15(), hashes.SHA256()))
        return replace(self, signature=key.sign(self.message, ec.ECDSA(hashes.SHA256())))

    @property
    def message(self) -> bytes:
        """The bytes that the custodian signs."""
        fields = self.board, self.custodian.encode(), bytes.fromhex(self.roster), self.version.to_bytes(8)
        return H("keyquorum/v1/roster-report", *fields)

    def is_valid(self, board: bytes, roster: Roster) -> bool:
        """Whether it is meant for this board, and signed with the TLS key that ``roster`` has for its custodian."""
        entry = next((custodian for custodian in roster.custodians if custodian.id == self.custodian), None)
        if entry is None or self.board != board:
            return False
        with suppress(InvalidSignature, UnsupportedAlgorithm, ValueError, x509.InvalidVersion):
            key = x509.load_pem_x509_certificate(entry.tls_certificate.encode()).public_key()
            if isinstance(key, rsa.RSAPublicKey):
                key.verify(self.signature, self.message, padding.PKCS1v15(), hashes.SHA256())
                return True
            if isinstance(key, ec.EllipticCurvePublicKey):
                key.verify(self.signature, self.message, ec.ECDSA(hashes.SHA256()))
                return True
        return False

    def encode(self) -> bytes:
        """RFC 8785 JSON."""
        board, signature = (base64.b64encode(data).decode() for data in (self.board, self.signature))
        about = {"custodian": self.custodian, "roster": self.roster, "version": self.version}
        return jcs.dumps({**about, "board": board, "signature": signature, "type": _TYPE})

    @staticmethod
    def parse(data: bytes) -> RosterReport:
        """The strict inverse of :meth:`encode`. It verifies no signature. Raises :class:`MalformedError`."""
        fields = Fields(loads(data, _WHAT, max_bytes=_MAX_REPORT, max_depth=1), _WHAT)
        fields.literal("type", _TYPE)
        about = fields.text("custodian"), fields.text("roster"), fields.integer("version")
        report = RosterReport(fields.base64("board"), *about, fields.base64("signature"))
        check(PRINCIPAL, report.custodian, "custodian")
        check(SHA256_HEX, report.roster, "roster digest")
        if report.version < 1 or report.encode() != data:
            raise MalformedError(Reason.MALFORMED, f"the {_WHAT} has no version, or is not canonical JSON")
        return report


def is_report(item: bytes) -> bool:
    """Tells a report from the other items of a board."""
    return item.startswith(b'{"board"')


def reports_among(items: Iterable[bytes]) -> Iterator[RosterReport]:
    """The reports among a board's items, NOT VERIFIED."""
    for item in filter(is_report, items):
        with suppress(KeyquorumError):
            yield RosterReport.parse(item)


def rosters_among(items: Iterable[bytes]) -> Iterator[Document]:
    """The rosters among a board's items, NOT VERIFIED."""
    for item in items:
        with suppress(KeyquorumError):
            document = peek_item(item)
            if isinstance(document, Document) and document.kind == ROSTER:
                yield document


def find_conflict(register: Register, items: Iterable[bytes]) -> str:
    """Describes a complete roster among a board's items that has the version of another one in the member's chain.
    Empty if there is none."""
    by_version = {document.version: document for document in register.chain}
    for shown in rosters_among(items):
        own, previous = by_version.get(shown.version), by_version.get(shown.version - 1)
        if own is None or previous is None or own.digest == shown.digest or shown.roster.previous != previous.digest:
            continue
        if not shown.verified([previous.roster]).missing(previous.roster):
            return conflict(own.version, f"you have {own.digest[:16]}, and this coordinator has {shown.digest[:16]}")
    return ""


def conflict(version: int, holders: str) -> str:
    """Names two rosters of one version, and the way out. ``holders`` says who has which."""
    return (
        f"two rosters of version {version} were signed: {holders}. Sign no further roster until everyone is back on the"
        ' one that the custodians use. Follow "If two rosters of one version were signed" in'
        " docs/guides/problems/changes.md"
    )
