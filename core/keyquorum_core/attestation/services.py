"""Checks the tokens of attestation services, which a custodian can require in addition to the evidence
(docs/spec/evidence-services.md).

A token is a JWT (RFC 7519). It is checked after the evidence was accepted, and can only lead to a refusal. Keys come
from the custodian's configuration: those that a token's header contains or points to are ignored.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from keyquorum_core.attestation.formats.jwt import CURVES, MAX_TOKEN, Key, WebToken
from keyquorum_core.attestation.formats.reference_fields import bad, one_of
from keyquorum_core.attestation.formats.x509_guard import x509_guard
from keyquorum_core.encoding.setting_fields import TABLE, TEXT, choice, read_table, texts
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import Reason, RefusedError
from keyquorum_core.times import moment

MAX_SERVICES = 8
TYPES = ("sev-snp", "tdx", "az-snp-vtpm", "az-tdx-vtpm")
"""The types of evidence that a token can be about."""

_WHAT = "attestation service"
_CLOCK_SKEW = 60


def _claims(fields: Fields, name: str) -> dict[str, object]:
    claims = fields.object(name).rest()
    if others := [claim for claim, value in claims.items() if not isinstance(value, str | int)]:
        raise bad(_WHAT, name, "texts, integers or booleans; put names with dots in quotes", min(others))
    return claims


@dataclass(frozen=True, slots=True)
class AttestationService:
    """A service whose token is required for one type of evidence. Dots in a claim's name lead into objects."""

    issuer: Annotated[str, TEXT]
    """An [attestation service](../spec/evidence-services.md#configuration) whose token workers need in addition to
    their evidence."""
    evidence: Annotated[str, choice(*TYPES).read_by(lambda fields, name: one_of(fields, _WHAT, name, *TYPES))]
    """The type of evidence for which it vouches."""
    keys: Annotated[tuple[str, ...], texts(8, min_items=1, max_length=16 << 10)]
    """Its certificates or public keys, as PEM. Only a certificate's key counts."""
    report_data_claim: Annotated[str, TEXT]
    """The token's claim that has the report data."""
    measurement_claim: Annotated[str, TEXT]
    """The token's claim that has the measurement."""
    claims: Annotated[Mapping[str, str | int], TABLE.read_by(_claims)] = field(default_factory=dict)
    """Further claims, with the value that each must have."""

    @classmethod
    def parse(cls, value: object) -> AttestationService:
        """Read one table of the configuration. Raises :class:`MalformedError`."""
        service = read_table(cls, Fields(value, _WHAT))
        for key in service.keys:
            _key(key)
        return service


def check_tokens(
    services: Sequence[AttestationService], shown: bytes, reports: Mapping[str, tuple[str, str]], now: int
) -> int:
    """Check that at least one service is for the worker's evidence, and that each such service vouches for it.

    ``shown`` is the JSON list of tokens. ``reports`` has the report data and the measurement (hex) of each accepted
    report, by type. Returns the last unix second in which the tokens are valid. Raises :class:`KeyquorumError`.
    """
    needed = [each for each in services if each.evidence in reports]
    if not needed:
        raise RefusedError(
            Reason.EVIDENCE_TYPE,
            "this custodian accepts only evidence for which it has an attestation service",
            expected=" or ".join(sorted({each.evidence for each in services})),
            actual=", ".join(reports) or "other types",
        )
    listed = Fields({"tokens": loads(shown, "the list of tokens", max_depth=1)}, "service-tokens")
    tokens = [WebToken.parse(each) for each in listed.texts("tokens", max_items=MAX_SERVICES, max_length=MAX_TOKEN)]
    return min(_check(each, tokens, *reports[each.evidence], now) for each in needed)


def _check(
    service: AttestationService, tokens: Sequence[WebToken], report_data: str, measurement: str, now: int
) -> int:
    what = f"the token of {service.issuer}"
    own = [each for each in tokens if each.claim("iss") == service.issuer]
    if len(own) != 1:
        raise RefusedError(
            Reason.EVIDENCE_TYPE,
            f"this custodian also requires {what}",
            expected="one such token",
            actual=f"tokens of {', '.join(ascii(each.claim('iss'))[:80] for each in tokens)}" if tokens else "no token",
            next_step="Check [service-tokens] in worker.toml, and the worker's log",
        )
    (token,) = own
    if not any(token.is_signed_by(_key(each)) for each in service.keys):
        raise RefusedError(
            Reason.SIGNATURE,
            f"{what} is not signed by a pinned key",
            expected="a signature by a key in the custodian's configuration",
            actual=f"another signature, with {token.algorithm[:16]!a}",
        )
    start, end = token.claim("nbf") or 0, token.claim("exp")
    if not isinstance(end, int | float) or not now + 1 <= end < 2**53:
        raise RefusedError(
            Reason.EXPIRED, f"{what} has expired", expected=f"an expiry after {moment(now)}", actual=_date(end)
        )
    if isinstance(start, str) or not start <= now + _CLOCK_SKEW:
        raise RefusedError(
            Reason.NOT_YET_VALID, f"{what} is not valid yet", expected=f"a start by {moment(now)}", actual=_date(start)
        )
    for name, signed in ((service.report_data_claim, report_data), (service.measurement_claim, measurement)):
        said = token.claim(name)
        if not isinstance(said, str) or said.lower() != signed:
            # A missing claim is a mistake in the configuration, for which a worker must not go into quarantine.
            reason = Reason.EVIDENCE_TYPE if said is None else Reason.BINDING
            raise RefusedError(
                reason, f"{what} is not about this report: {name} differs", expected=signed, actual=_shown(said)
            )
    for name, value in service.claims.items():
        said = token.claim(name)
        if (type(said), said) != (type(value), value):
            raise RefusedError(Reason.POLICY, f"{what} has another {name}", expected=_shown(value), actual=_shown(said))
    return int(end) - 1


def _shown(value: object) -> str:
    return json.dumps(value)[:200]


def _key(text: str) -> Key:
    pem = text.encode()
    with x509_guard(lambda error: bad(_WHAT, "keys", "public keys or certificates in PEM", error)):
        key = (
            x509.load_pem_x509_certificate(pem).public_key()
            if b"BEGIN CERTIFICATE" in pem
            else load_pem_public_key(pem)
        )
    if isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2048:
        return key
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in CURVES.values():
        return key
    raise bad(_WHAT, "keys", "RSA of at least 2048 bits, P-256, P-384 or P-521", "another key")


def _date(claim: object) -> str:
    return moment(claim) if isinstance(claim, int | float) else ascii(claim)
