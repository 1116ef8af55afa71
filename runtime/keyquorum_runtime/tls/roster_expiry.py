"""Lists the end dates of a roster and its certificates, with the command that renews them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from keyquorum_core.errors import MalformedError
from keyquorum_core.operators.roster import Roster
from keyquorum_runtime.tls.certificates import name_of
from keyquorum_runtime.tls.expiry import Expiry, expiries_of

_REMEDY = (
    "An operator of the cluster renews it with the next roster: `keyquorum roster change ROSTER --certificates"
    " --operator-key KEY --out NEXT`."
)


def roster_expiries(roster: Roster) -> list[Expiry]:
    """The roster, and the certificates in it: one for each custodian, and the last one of each coordinator."""
    last: dict[str, Expiry] = {}
    for label, pem in _certificates(roster):
        for each in expiries_of([pem], label, f"the TLS certificate of {label}", _REMEDY):
            if label not in last or last[label].expires_at < each.expires_at:
                last[label] = each
    return [Expiry("roster", "the roster", roster.expires_at, _REMEDY, roster.issued_at), *last.values()]


def _certificates(roster: Roster) -> Iterator[tuple[str, bytes]]:
    for custodian in roster.custodians:
        yield custodian.id, custodian.tls_certificate.encode()
    for pem in roster.coordinator_tls:
        with contextlib.suppress(MalformedError):
            yield f"coordinator {name_of(pem.encode())}", pem.encode()
