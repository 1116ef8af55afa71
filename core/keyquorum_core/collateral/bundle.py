"""Signs and verifies bundles of collateral: the vendors' certificates and lists that evidence needs.

The operators appoint one key to sign the bundles, so that their own keys can stay offline. That key vouches only
for the choice of files. Each file has its vendor's signature, which custodians verify.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keyquorum_core.attestation.formats.collateral_files import ValidityPeriod, span_of
from keyquorum_core.crypto.signing import Identity, PublicIdentity
from keyquorum_core.encoding.names import within
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.operators.bulletin import (
    Bulletin,
    BulletinKind,
    check_cluster_id,
    open_bulletin,
    peek_bulletin,
    sign_bulletin,
)
from keyquorum_core.operators.roster import Roster

CUSTODIANS: Final = "custodians"
MAX_BUNDLE: Final = 3 << 20
_KIND: Final = "collateral"
_MAX_FILES: Final = 1024
_MAX_FILE: Final = 512 << 10
_LIFETIME: Final = 30 * 86400
_SKEW: Final = 300


def audience_of(worker: str) -> str:
    return f"worker:{worker}"


def _signer(bulletin: Bulletin) -> PublicIdentity:
    """Reads an appointment. Its body is the signer's public key file."""
    fields = Fields(bulletin.body, "collateral signer")
    identity = PublicIdentity.from_bytes(fields.base64("identity"))
    fields.text("name")
    fields.literal("role", "operator")
    fields.base64("hpke")
    fields.done()
    return identity


SIGNER: Final = BulletinKind("collateral-signer", _signer)


@dataclass(frozen=True, slots=True)
class Signers:
    """The operators who can appoint a signer."""

    cluster: str
    operators: Mapping[str, PublicIdentity]
    threshold: int
    cluster_id: str = ""

    @staticmethod
    def of(roster: Roster, threshold: int = 1) -> Signers:
        operators = {each.name: each.identity for each in roster.operators}
        return Signers(roster.cluster, operators, max(threshold, roster.operator_threshold), roster.cluster_id)


@dataclass(frozen=True, slots=True)
class CollateralBundle:
    """A verified bundle. ``appointment`` is a digest. ``rank`` is the appointment's version, then the bundle's.
    ``spans`` are the files' dates."""

    audience: str
    appointment: str
    rank: tuple[int, int]
    files: Mapping[str, bytes]
    spans: Mapping[str, ValidityPeriod]
    expires_at: int

    @property
    def span(self) -> ValidityPeriod:
        return ValidityPeriod("", "the collateral bundle, or its signer's appointment", 0, self.expires_at)

    def current(self, now: int) -> dict[str, bytes]:
        """The files that are in date."""
        return {name: self.files[name] for name, span in self.spans.items() if span.issued_at <= now <= span.expires_at}

    def check_replaces(self, audience: str, rank: tuple[int, int]) -> None:
        """Raises :class:`RefusedError` unless this bundle is for ``audience``, and not older than ``rank``."""
        if self.audience != audience:
            raise RefusedError(
                Reason.BULLETIN,
                "the collateral bundle is for another recipient",
                expected=audience,
                actual=self.audience,
            )
        if self.rank < rank:
            raise RefusedError(
                Reason.ROLLBACK, "the collateral is older than the one in use", expected=rank, actual=self.rank
            )


def sign_bundle(
    audience: str, files: Mapping[str, bytes], appointment: bytes, signer: Identity, *, version: int, now: int
) -> bytes:
    """Signs a bundle for 30 days, or until the appointment ends. Raises :class:`RefusedError` for another signer."""
    appointed = peek_bulletin(appointment)
    appointed.check_time(now)
    if (wanted := _signer(appointed)) != signer.public:
        raise RefusedError(
            Reason.SIGNATURE,
            "the operators appointed another key to sign collateral",
            expected=wanted.fingerprint,
            actual=signer.public.fingerprint,
        )
    body = {
        "appointment": base64.b64encode(appointment).decode(),
        "audience": audience,
        "files": {name: base64.b64encode(data).decode() for name, data in files.items()},
    }
    end = min(now + _LIFETIME, appointed.expires_at)
    return sign_bulletin(Bulletin(appointed.cluster, _KIND, version, now - _SKEW, end, body), [signer])


def open_bundle(envelope: bytes, by: Signers, now: int, *, appointed_before: str | None = None) -> CollateralBundle:
    """Verifies the signatures and dates of a bundle and its appointment. Raises the errors of :func:`open_bulletin`.

    Under a roster with a cluster id, an appointment without one counts only if its digest is ``appointed_before``.
    None permits any. That is for readers that only pass the vendors' files on, and decide nothing with them.
    """
    within(len(envelope), "size of a collateral bundle", 1, MAX_BUNDLE)
    fields = Fields(peek_bulletin(envelope).body, "collateral bundle")
    appointed = open_bulletin(
        fields.base64("appointment"), SIGNER.name, by.operators, by.threshold, now, cluster=by.cluster
    )
    # A pilot cluster's appointment can have the same version.
    if appointed.cluster_id or appointed_before not in (None, appointed.digest):
        check_cluster_id(appointed, by.cluster_id)
    signed = open_bulletin(envelope, _KIND, {"collateral signer": _signer(appointed)}, 1, now, cluster=by.cluster)
    audience, listed = fields.text("audience", max_length=80), fields.object("files")
    fields.done()
    within(len(listed.names()), "number of collateral files", 0, _MAX_FILES)
    files = {name: listed.base64(name, max_bytes=_MAX_FILE) for name in listed.names()}
    spans = {name: span_of(name, data) for name, data in files.items()}
    rank, end = (appointed.version, signed.version), min(signed.expires_at, appointed.expires_at)
    return CollateralBundle(audience, appointed.digest, rank, files, spans, end)
