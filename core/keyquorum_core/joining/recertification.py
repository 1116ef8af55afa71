"""An owner's or operator's signed request for a new TLS certificate (docs/spec/joining.md, "Certificates").

A ticket gets only one certificate, because it lies unencrypted beside the TLS key. The key file needs a passphrase, so
its signature can replace a certificate that has expired.
"""

from __future__ import annotations

from typing import Final

from keyquorum_core.crypto.signing import Identity, open_envelope, sign
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.joining.request import JoinRequest

_TYPE: Final = "application/vnd.keyquorum.recertification.v1"
_MAX_ENVELOPE: Final = 16 << 10


def sign_recertification(identity: Identity, request: JoinRequest) -> bytes:
    """The envelope. A replay gains nothing, because the certificate is for the TLS key in ``request``."""
    return sign(identity, _TYPE, request.digest.encode())


def verify_recertification(envelope: bytes, request: JoinRequest) -> None:
    """Raises :class:`RefusedError` or :class:`MalformedError` unless this request's identity has signed for it."""
    if request.role not in ("owner", "operator"):
        raise RefusedError(Reason.ROLE, "only an owner or operator can sign for a new certificate")
    payload = open_envelope(envelope, _TYPE, request.person[1], "request for a new certificate", _MAX_ENVELOPE)
    # The same identity can be a member of another cluster, whose coordinator has seen a signature.
    if payload != request.digest.encode():
        raise RefusedError(Reason.DIGEST, "the request for a new certificate belongs to another request to join")
