"""Tokens of workloads, and the operators' list of their issuers (docs/spec/delegations.md).

A workload makes an identity in memory. The audience of its token names the cluster and this identity, so the token is
useless without the identity's private keys. Keys come only from the list: nothing here follows an address.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Final

from keyquorum_core.attestation.formats.jwt import Key, Token, key_of_jwk
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.encoding.members import JsonRecord, Sha256, binary, nested, text
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind

__all__ = [
    "COORDINATOR",
    "ISSUERS",
    "LONGEST_TOKEN",
    "MAX_KEYS",
    "WORKLOAD",
    "Issuer",
    "Issuers",
    "Login",
    "audience",
    "custodian_audience",
    "read_token",
    "sealing_info",
    "token_end",
]

WORKLOAD: Final = "workload"
"""The role in a workload's TLS certificate."""
COORDINATOR: Final = "coordinator"
"""In an audience, the reader of a token that is only for logging in."""
LONGEST_TOKEN: Final = 24 * 3600
"""The most seconds that a token may have left."""
MAX_KEYS: Final = 32
_MAX_ISSUERS: Final = 256
_SKEW: Final = 120
_SPIFFE: Final = "spiffe://"


def audience(cluster_id: str, reader: str) -> str:
    """``reader`` is the fingerprint of the workload's identity, or :data:`COORDINATOR`."""
    return f"keyquorum:{cluster_id}:{reader}"


def custodian_audience(cluster_id: str, custodian: str) -> str:
    """The audience of a token that is sealed to one custodian."""
    return audience(cluster_id, f"custodian:{custodian}")


def sealing_info(cluster_id: str, custodian: str, fingerprint: str) -> bytes:
    """HPKE ``info`` of a sealed token. No other identity can use the ciphertext."""
    return H("keyquorum/v1/sealed-token", cluster_id.encode(), custodian.encode(), fingerprint.encode())


def read_token(token: str) -> Token:
    """NOT VERIFIED. Raises :class:`MalformedError`, which does not repeat the token."""
    return Token.parse(token, "the workload's token")


def token_end(token: Token) -> int:
    """The first unix second in which the token is no longer valid. Raises ``TOKEN``."""
    end = token.claim("exp")
    if not isinstance(end, int | float) or not 0 < end < 2**53:
        raise RefusedError(Reason.TOKEN, "the token has no end", expected="the claim exp")
    return int(end)


@dataclass(frozen=True, slots=True)
class Issuer:
    """``url`` is the claim ``iss`` of its tokens, or a SPIFFE trust domain such as ``spiffe://example.org``."""

    name: str
    url: str
    keys: tuple[Key, ...] = field(repr=False)

    @staticmethod
    def read(name: str, fields: Fields) -> Issuer:
        check(PRINCIPAL, name, "name of an issuer")
        url = fields.text("url", max_length=512)
        listed = fields.objects("keys", max_items=MAX_KEYS, min_items=1)
        # A SPIFFE bundle also has the keys of certificates.
        keys = tuple(
            key_of_jwk(each) for each in listed if "use" not in each or each.text("use") in ("sig", "jwt-svid")
        )
        fields.done()
        if not keys:
            raise MalformedError(Reason.MALFORMED, f"issuer {name} has no key for tokens")
        if url.startswith(_SPIFFE) and (url == _SPIFFE or "/" in url.removeprefix(_SPIFFE)):
            raise MalformedError(Reason.MALFORMED, f"issuer {name}: bad url", expected="spiffe://TRUST-DOMAIN")
        return Issuer(name, url, keys)

    def verify(self, token: Token, wanted_audience: str, at: int) -> None:
        """Checks that the token was valid at unix second ``at``. Raises ``TOKEN``, ``EXPIRED``, ``NOT_YET_VALID``."""
        # Anyone can write a token, also one with the algorithm "none" or with keys in its header.
        if not any(token.is_signed_by(key) for key in self.keys):
            raise RefusedError(
                Reason.TOKEN,
                f"the token is not signed by a key that the operators list for issuer {self.name}",
                next_step="If the issuer has new keys, the operators must sign them: see"
                " docs/guides/owner/workloads.md.",
            )
        self._require_own(token)
        # Whoever has seen a token could use it with an identity of its own, or at another cluster.
        if not token.is_for(wanted_audience):
            named = token.claims.get("aud") if isinstance(token.claims, dict) else None
            raise RefusedError(
                Reason.TOKEN,
                "the token is for another audience or cluster",
                expected=wanted_audience,
                actual=ascii(named)[:300],
            )
        end = token_end(token)
        # A workload could go on after its issuer has stopped giving it tokens.
        if at >= end:
            raise RefusedError(
                Reason.EXPIRED, "the workload's token has expired", next_step="Get a new one, or compare the clocks."
            )
        # A token for years would be a stored secret again.
        if end > at + LONGEST_TOKEN + _SKEW:
            raise RefusedError(Reason.TOKEN, "the token is valid for too long", expected="at most one day")
        for name in ("nbf", "iat"):
            start = token.claim(name) or 0
            if isinstance(start, str) or not start <= at + _SKEW:
                raise RefusedError(Reason.NOT_YET_VALID, "the token is not valid yet", next_step="Compare the clocks.")

    def _require_own(self, token: Token) -> None:
        """One key can sign for several issuers, as those of a cloud's Kubernetes clusters do."""
        if self.url.startswith(_SPIFFE):  # a JWT-SVID need not have the claim iss
            found = "/".join(str(token.claim("sub")).split("/")[:3])
        else:
            found = str(token.claim("iss"))
        if found != self.url:
            raise RefusedError(
                Reason.TOKEN, "the token is of another issuer", expected=self.url, actual=ascii(found)[:200]
            )


@dataclass(frozen=True, slots=True)
class Issuers:
    """The body of the bulletin ``issuers``."""

    by_name: Mapping[str, Issuer]

    @staticmethod
    def read(bulletin: Bulletin) -> Issuers:
        """Raises :class:`MalformedError`."""
        fields = Fields(dict(bulletin.body), "issuers")
        if len(fields.names()) > _MAX_ISSUERS:
            raise MalformedError(Reason.TOO_LARGE, "too many issuers", expected=f"at most {_MAX_ISSUERS}")
        return Issuers({name: Issuer.read(name, fields.object(name)) for name in fields.names()})

    def get(self, name: str) -> Issuer:
        """Raises :class:`RefusedError` (``TOKEN``)."""
        if name not in self.by_name:
            raise RefusedError(
                Reason.TOKEN,
                f"the operators do not list the issuer {name}",
                expected=", ".join(sorted(self.by_name))[:400] or "a list of issuers",
                next_step="Ask them to add it; see docs/guides/owner/workloads.md.",
            )
        return self.by_name[name]


ISSUERS: Final = BulletinKind("issuers", Issuers.read)


@dataclass(frozen=True, slots=True)
class Login(JsonRecord, SignedRecord):
    """A workload's request for a TLS certificate of the coordinator. A replay gets one for the workload's TLS key."""

    NAME: ClassVar[str] = "login"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = ("application/vnd.keyquorum.login.v1+json",)
    MAX_ENVELOPE: ClassVar[int] = 40 << 10
    MAX_BYTES: ClassVar[int] = 20 << 10

    cluster_id: Sha256
    owner: Annotated[str, text(PRINCIPAL)]
    delegate: Annotated[Delegate, nested(Delegate)]
    signing_request: Annotated[bytes, binary(4096)]
    """PKCS #10, in PEM."""

    @staticmethod
    def open(envelope: bytes) -> Login:
        """Verifies that the identity in it signed it. Raises :class:`MalformedError` and ``SIGNATURE…``."""
        return Login.verify_named(envelope, lambda claimed: claimed.delegate.identity)
