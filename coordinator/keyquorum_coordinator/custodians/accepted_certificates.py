"""The TLS certificates that a custodian may have while the roster changes.

The roster names one certificate for each custodian. When it names a new one, custodians and coordinators restart one
after the other. So the coordinator also accepts two others, if the custodian's keys are the same: the one in the
previous roster, and the one in the card that the custodian signed for the next roster. If the keys differ, someone may
have copied the old ones (docs/guides/incidents/key-suspicion.md), and only the roster's certificate counts.
"""

from __future__ import annotations

from dataclasses import replace

from keyquorum_core.errors import KeyquorumError
from keyquorum_core.operators.enrolment import open_card
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.tls.certificates import is_later


class AcceptedCertificates:
    """The accepted certificates under ``roster``. ``previous`` is the version before it."""

    def __init__(self, roster: Roster, previous: Roster | None = None) -> None:
        self._roster = roster
        self._named = {each.id: [each.tls_certificate.encode()] for each in roster.custodians}
        self._opened: dict[str, tuple[bytes, bytes]] = {}
        """For each custodian, its latest card and the certificate in it."""
        for each in previous.custodians if previous is not None else ():
            if each.id in self._named and roster.custodian(each.id).has_keys_of(each):
                self._named[each.id].append(each.tls_certificate.encode())

    def of(self, custodian: str, card: bytes = b"") -> tuple[bytes, ...]:
        """The certificates (PEM) of a custodian. ``card`` is the one that it offers now, or empty.

        Its last offer stays accepted, because a custodian no longer offers a certificate when it uses it."""
        offered = self.offered(custodian, card or self._opened.get(custodian, (b"", b""))[0])
        return tuple(dict.fromkeys([*self._named[custodian], *([offered] if offered else [])]))

    def offered(self, custodian: str, card: bytes) -> bytes:
        """The certificate (PEM) in a card for the next roster.

        Empty if the card changes anything else, has no valid signature, or offers no later one than the roster's.
        """
        if not card:
            return b""
        if custodian not in self._opened or self._opened[custodian][0] != card:
            self._opened[custodian] = card, self._open(custodian, card)
        return self._opened[custodian][1]

    def _open(self, custodian: str, card: bytes) -> bytes:
        entry = self._roster.custodian(custodian)
        try:
            found = open_card(card, cluster=self._roster.cluster).custodian
            later = is_later(found.tls_certificate, entry.tls_certificate)
        except KeyquorumError:
            return b""
        same = found == replace(entry, tls_certificate=found.tls_certificate)
        return found.tls_certificate.encode() if same and later and found != entry else b""
