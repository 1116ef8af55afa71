"""The request to join a cluster. It is not signed: its words, which cover every byte, say who made it."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.encoding import jcs
from keyquorum_core.encoding.names import CLUSTER, PRINCIPAL, SHA256_HEX, check
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.joining.fingerprint_phrase import words_of
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster_entries import RosterCustodian

_TYPE: Final = "application/vnd.keyquorum.join-request.v1+json"
_WHAT: Final = "request to join"
_MAX_REQUEST: Final = 1 << 20
DRILL_OWNER: Final = "drill"
"""The owner's name in the key requests and manifests of the coordinator's drills."""
PARTS: Final = {
    "coordinator": ("address", "certificate", "log_key", "log_url", "public"),
    "custodian": ("card",),
    "operator": ("csr", "public", "roster"),
    "owner": ("csr", "public"),
    "worker": ("csr", "development_root", "hardware"),
}
"""The parts of a request, by role."""


@dataclass(frozen=True)
class JoinRequest:
    """``ticket`` is the SHA-256 of the secret with which the member reads the board after its link has expired."""

    cluster: str
    role: str
    name: str
    ticket: str
    parts: Mapping[str, bytes]

    def __str__(self) -> str:
        return f"{self.role} {self.name}"

    def encode(self) -> bytes:
        """RFC 8785 JSON."""
        return self._encoded

    @cached_property
    def _encoded(self) -> bytes:
        parts = {name: base64.b64encode(data).decode() for name, data in self.parts.items()}
        names = {"cluster": self.cluster, "role": self.role, "name": self.name, "ticket": self.ticket}
        return jcs.dumps({**names, "parts": parts, "type": _TYPE})

    @cached_property
    def digest(self) -> str:
        return hashlib.sha256(self.encode()).hexdigest()

    @property
    def words(self) -> str:
        return words_of(self.digest)

    def text(self, part: str) -> str:
        return self.parts[part].decode("ascii", "replace")

    @cached_property
    def custodian(self) -> RosterCustodian:
        """A custodian's entry for the roster."""
        return open_card(self.parts["card"], cluster=self.cluster).custodian

    @cached_property
    def person(self) -> tuple[str, PublicIdentity]:
        """Name and identity of an owner, of an operator, or of the coordinator's drills."""
        fields = Fields(loads(self.parts["public"], _WHAT, max_depth=1), _WHAT)
        fields.literal("role", "operator" if self.role == "operator" else "owner")
        name = fields.text("name")
        check(PRINCIPAL, name, "name")
        return name, IDENTITY_MEMBER.read(fields, "identity")

    @staticmethod
    def parse(data: bytes) -> JoinRequest:
        """Strict inverse of :meth:`encode`. Raises :class:`MalformedError`, and the errors of :func:`open_card`."""
        fields = Fields(loads(data, _WHAT, max_bytes=_MAX_REQUEST, max_depth=2), _WHAT)
        fields.literal("type", _TYPE)
        role, given = fields.text("role"), fields.object("parts")
        if role not in PARTS:
            raise MalformedError(Reason.ROLE, f"{_WHAT}: unknown role", expected=", ".join(PARTS), actual=ascii(role))
        parts = {name: given.base64(name, min_bytes=0) for name in PARTS[role]}
        request = JoinRequest(fields.text("cluster"), role, fields.text("name"), fields.text("ticket"), parts)
        check(CLUSTER, request.cluster, "cluster name")
        check(PRINCIPAL, request.name, "name")
        check(SHA256_HEX, request.ticket, "ticket")
        # The words cover the canonical form. Other bytes could carry something that nobody has compared.
        if request.encode() != data:
            raise MalformedError(Reason.MALFORMED, f"the {_WHAT} is not canonical", expected="RFC 8785 JSON")
        inner = request.name
        if "card" in parts:
            inner = request.custodian.id
        elif "public" in parts:
            inner = request.person[0]
        # Under another name, the coordinator's drill identity would take the place of that owner at the custodians.
        expected = DRILL_OWNER if role == "coordinator" else request.name
        if inner != expected:
            raise MalformedError(
                Reason.MALFORMED,
                f"the {_WHAT} has the keys of a member with another name",
                expected=expected,
                actual=inner,
            )
        return request
