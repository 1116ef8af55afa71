"""Tokens of workloads, and the operators' list of their issuers (docs/spec/delegations.md).

A workload makes an identity in memory. The audience of its token names the cluster and this identity, so the token is
useless without the identity's private keys. Keys come from the list, or from a fetcher that the list
appoints: nothing here follows an address.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Final

from keyquorum_core.attestation.formats.jwt import Key, WebToken, key_of_jwk
from keyquorum_core.crypto.delegate import Delegate
from keyquorum_core.crypto.signed_record import SignedRecord
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity, peek_type
from keyquorum_core.encoding.names import PRINCIPAL, SHA256_HEX, check
from keyquorum_core.encoding.record_fields import (
    FieldKind,
    JsonRecord,
    Sha256,
    Time,
    binary,
    check_members,
    integer,
    nested,
    optional,
    records,
    string,
    text,
)
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.transcript import H
from keyquorum_core.errors import MalformedError, Reason, RefusedError
from keyquorum_core.operators.bulletin import Bulletin, BulletinKind
from keyquorum_core.times import moment

WORKLOAD: Final = "workload"
"""The role in a workload's TLS certificate."""
COORDINATOR: Final = "coordinator"
"""In an audience, the reader of a token that is only for logging in."""
LONGEST_TOKEN: Final = 24 * 3600
"""The most seconds that a token may have left."""
MAX_KEYS: Final = 32
MAX_FETCHED_KEYS: Final = 64
KEYS_SUBJECT: Final = "issuer-keys"
"""The target of the question ``issuer-keys ISSUER FETCHER``, which asks a custodian for the ids of the keys it uses."""
KEY_SET_SECONDS: Final = 3 * 86400
"""How long a fetcher's signature lasts. For so long, a coordinator can withhold the end of a key."""
_MAX_ISSUERS: Final = 256
_PUBLIC_MEMBERS: Final = ("crv", "e", "kty", "n", "x", "y")
_SKEW: Final = 120
_SPIFFE: Final = "spiffe://"
_SIGN_NEW_KEYS: Final = "If the issuer has new keys, the operators must sign them: see docs/guides/owner/workloads.md."
_CHECK_FETCHER: Final = "The operators must check `keyquorum collateral issuer`: see docs/guides/owner/workloads.md."


def audience(cluster_id: str, reader: str) -> str:
    """``reader`` is the fingerprint of the workload's identity, or :data:`COORDINATOR`."""
    return f"keyquorum:{cluster_id}:{reader}"


def custodian_audience(cluster_id: str, custodian: str) -> str:
    """The audience of a token that is sealed to one custodian."""
    return audience(cluster_id, f"custodian:{custodian}")


def sealing_info(cluster_id: str, custodian: str, fingerprint: str) -> bytes:
    """HPKE ``info`` of a sealed token. No other identity can use the ciphertext."""
    return H("keyquorum/v1/sealed-token", cluster_id.encode(), custodian.encode(), fingerprint.encode())


def read_token(token: str) -> WebToken:
    """NOT VERIFIED. Raises :class:`MalformedError`, which does not repeat the token."""
    return WebToken.parse(token, "the workload's token")


def token_end(token: WebToken) -> int:
    """The first unix second in which the token is no longer valid. Raises ``TOKEN``."""
    end = token.claim("exp")
    if not isinstance(end, int | float) or not 0 < end < 2**53:
        raise RefusedError(Reason.TOKEN, "the token has no expiry", expected="the claim exp")
    return int(end)


def signing_keys(key_set: Fields) -> list[Fields]:
    """The members of ``keys`` that are for tokens. A SPIFFE bundle also has the keys of certificates."""
    listed = key_set.objects("keys", max_items=MAX_KEYS, min_items=1)
    return [jwk for jwk in listed if _is_for_tokens(jwk)]


def _is_for_tokens(jwk: Fields) -> bool:
    return "use" not in jwk or jwk.text("use") in ("sig", "jwt-svid")


def without_unsupported_keys(published: object) -> list[object]:
    """Returns an issuer's ``keys`` without the signing keys that custodians cannot use (RFC 7517, section 5).

    Whoever signs a key set calls this first, because custodians refuse a signed set that contains such a key. Raises
    :class:`MalformedError` if a key is private, or if no usable key remains.
    """
    if not isinstance(published, list):
        raise MalformedError(Reason.MALFORMED, "the issuer's keys are not a list")
    retained: list[object] = []
    usable = 0
    for entry in published:
        jwk = Fields(entry, "key of an issuer")
        # An issuer that publishes a private key is misconfigured, so none of its keys can be trusted.
        if "d" in jwk or "priv" in jwk:
            raise MalformedError(Reason.MALFORMED, "a key is private", expected="only public keys")
        with suppress(MalformedError):
            if _is_for_tokens(jwk):
                key_of_jwk(jwk)
                usable += 1
            retained.append(entry)
    if not usable:
        raise MalformedError(
            Reason.MALFORMED,
            "the issuer publishes no signing key of a supported type",
            expected="RSA of at least 2048 bits, P-256, P-384 or P-521",
        )
    return retained


@dataclass(frozen=True, slots=True)
class FetchedKey:
    """A JSON Web Key. ``retired_at`` is the unix time at which its issuer no longer published it, or 0."""

    jwk: Annotated[Mapping[str, object], FieldKind("object", lambda value: isinstance(value, dict))]
    retired_at: Annotated[int, optional(integer(1), 0)] = 0

    def __post_init__(self) -> None:
        check_members(self, "key of an issuer")
        self.public_key()

    @property
    def id(self) -> str:
        """The same for a key before and after its retirement."""
        members = (f"{name}={self.jwk[name]}".encode() for name in _PUBLIC_MEMBERS if name in self.jwk)
        return H("keyquorum/v1/issuer-key", *members).hex()

    def public_key(self) -> Key:
        return key_of_jwk(Fields(dict(self.jwk), "key of an issuer"))


@dataclass(frozen=True, slots=True)
class IssuerKeys(JsonRecord, SignedRecord):
    """The keys of one issuer, as its fetcher has found them. It counts only where the operators appoint ``fetcher``."""

    NAME: ClassVar[str] = "issuer's key set"
    PAYLOAD_TYPES: ClassVar[tuple[str, ...]] = ("application/vnd.keyquorum.issuer-keys.v1+json",)
    MAX_ENVELOPE: ClassVar[int] = 192 << 10
    MAX_BYTES: ClassVar[int] = 128 << 10

    cluster_id: Sha256
    issuer: Annotated[str, text(PRINCIPAL)]
    url: Annotated[str, string(512)]
    fetcher: Annotated[PublicIdentity, IDENTITY_MEMBER]
    issued_at: Time
    keys: Annotated[tuple[FetchedKey, ...], records(FetchedKey, MAX_FETCHED_KEYS, 1)] = field(repr=False)

    @classmethod
    def is_in(cls, envelope: bytes) -> bool:
        """Whether an envelope claims to have a key set. Raises :class:`MalformedError`."""
        return 0 < len(envelope) <= cls.MAX_ENVELOPE and peek_type(envelope, "collateral") in cls.PAYLOAD_TYPES

    @staticmethod
    def open(envelope: bytes, cluster_id: str) -> IssuerKeys:
        """Verifies that the identity in it signed it, for this cluster. Raises ``SIGNATURE…`` and ``TOKEN``."""
        key_set = IssuerKeys.verify_named(envelope, lambda claimed: claimed.fetcher)
        # One fetcher can serve a pilot cluster too.
        if key_set.cluster_id != cluster_id:
            raise RefusedError(
                Reason.TOKEN, "the key set is for another cluster", expected=cluster_id, actual=key_set.cluster_id
            )
        return key_set

    @property
    def expires_at(self) -> int:
        return self.issued_at + KEY_SET_SECONDS

    def require_in_date(self, now: int) -> None:
        """Raises ``EXPIRED`` and ``NOT_YET_VALID``."""
        # The coordinator could withhold every later set, so that a withdrawn key stays.
        if now >= self.expires_at:
            raise RefusedError(
                Reason.EXPIRED,
                f"the keys of issuer {self.issuer} were last fetched at {moment(self.issued_at)}",
                next_step=_CHECK_FETCHER,
            )
        # A date in the future would outlast all later sets.
        if self.issued_at > now + _SKEW:
            raise RefusedError(Reason.NOT_YET_VALID, "the key set is not valid yet", next_step="Compare the clocks.")

    def require_not_before(self, kept: IssuerKeys | None) -> None:
        """``kept`` is the reader's set of the same issuer. Raises ``ROLLBACK``."""
        # An earlier set can have a key that the issuer has withdrawn.
        if kept is not None and kept.fetcher == self.fetcher and self.issued_at < kept.issued_at:
            raise RefusedError(
                Reason.ROLLBACK,
                f"the key set of issuer {self.issuer} is older than the one in use",
                expected=moment(kept.issued_at),
                actual=moment(self.issued_at),
            )


@dataclass(frozen=True, slots=True)
class Issuer:
    """``url`` is the claim ``iss`` of its tokens, or a SPIFFE trust domain such as ``spiffe://example.org``.

    It has either ``keys``, or the fingerprint of a ``fetcher`` that signs them.
    """

    name: str
    url: str
    keys: tuple[Key, ...] = field(repr=False)
    fetcher: str = ""

    @staticmethod
    def read(name: str, fields: Fields) -> Issuer:
        check(PRINCIPAL, name, "name of an issuer")
        url = fields.text("url", max_length=512)
        if url.startswith(_SPIFFE) and (url == _SPIFFE or "/" in url.removeprefix(_SPIFFE)):
            raise MalformedError(Reason.MALFORMED, f"issuer {name}: bad url", expected="spiffe://TRUST-DOMAIN")
        if ("keys" in fields) == ("fetcher" in fields):
            raise MalformedError(Reason.MALFORMED, f"issuer {name} needs either keys or a fetcher")
        if "fetcher" in fields:
            issuer = Issuer(name, url, (), fields.text("fetcher"))
            check(SHA256_HEX, issuer.fetcher, f"fingerprint of the fetcher of issuer {name}")
        else:
            issuer = Issuer(name, url, tuple(map(key_of_jwk, signing_keys(fields))))
            if not issuer.keys:
                raise MalformedError(Reason.MALFORMED, f"issuer {name} has no key for tokens")
        fields.done()
        return issuer

    def require_appointed(self, key_set: IssuerKeys) -> None:
        """Raises :class:`RefusedError` (``TOKEN``)."""
        # Anyone can sign a key set, and a fetcher could speak for an issuer that is not its own.
        if (key_set.issuer, key_set.fetcher.fingerprint) != (self.name, self.fetcher):
            raise RefusedError(
                Reason.TOKEN,
                f"the operators have not appointed this fetcher for issuer {self.name}",
                expected=self.fetcher or "no fetcher",
                actual=key_set.fetcher.fingerprint,
                next_step="Name it in cluster.yaml; see docs/guides/owner/workloads.md.",
            )
        # The operators could have given the name to another issuer.
        if key_set.url != self.url:
            raise RefusedError(
                Reason.TOKEN, "the key set is of another issuer", expected=self.url, actual=ascii(key_set.url)
            )

    def with_fetched(self, key_set: IssuerKeys | None, *, at: int, now: int) -> Issuer:
        """This issuer with the keys that count for a token at ``at``. ``key_set`` is the reader's, if it has one.

        Raises ``TOKEN``, ``EXPIRED`` and ``NOT_YET_VALID``.
        """
        if not self.fetcher:
            return self
        if key_set is None:
            raise RefusedError(Reason.TOKEN, f"no keys of issuer {self.name} have arrived", next_step=_CHECK_FETCHER)
        self.require_appointed(key_set)
        key_set.require_in_date(now)
        # A retired key starts nothing new. The jobs that it has started go on.
        keys = (each.public_key() for each in key_set.keys if not each.retired_at or at < each.retired_at)
        return replace(self, keys=tuple(keys))

    def verify(self, token: WebToken, wanted_audience: str, at: int) -> None:
        """Checks that the token was valid at unix second ``at``. Raises ``TOKEN``, ``EXPIRED``, ``NOT_YET_VALID``."""
        # Anyone can write a token, also one with the algorithm "none" or with keys in its header.
        if not any(token.is_signed_by(key) for key in self.keys):
            who = "its fetcher lists" if self.fetcher else "the operators list"
            raise RefusedError(
                Reason.TOKEN,
                f"the token is not signed by a key that {who} for issuer {self.name}",
                next_step=_CHECK_FETCHER if self.fetcher else _SIGN_NEW_KEYS,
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

    def _require_own(self, token: WebToken) -> None:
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
