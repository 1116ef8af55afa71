"""The entries of a roster: custodians, operators, and independent witnesses of the ledger.

Exact bytes: docs/spec/roster.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Annotated, Final

from keyquorum_core.crypto.hpke import check_public, suite_of
from keyquorum_core.crypto.signing import IDENTITY_MEMBER, PublicIdentity
from keyquorum_core.encoding.names import CUSTODIAN_ID, PRINCIPAL
from keyquorum_core.encoding.record_fields import (
    FieldKind,
    binary,
    check_members,
    named,
    string,
    text,
    when_read,
    write_members,
)
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.ledger.verifier_keys import SignatureType, VerifierKey
from keyquorum_core.ledger.witness_keys import MAX_WITNESS_KEY, WitnessKeys
from keyquorum_core.quorum import Custodian

_MAX_HPKE: Final = 320 << 10
MAX_PEM: Final = 16384
NO_ADDRESS: Final = "none"
"""What people write as the address of a custodian without an open port."""

_ADDRESS: Final = re.compile(
    r"(?:[A-Za-z0-9](?:[A-Za-z0-9.-]{0,251}[A-Za-z0-9])?|\[[0-9A-Fa-f:.]{2,45}\]):([0-9]{1,5})", re.ASCII
)
_URL: Final = re.compile(
    r"https?://(?:[A-Za-z0-9](?:[A-Za-z0-9.-]{0,251}[A-Za-z0-9])?|\[[0-9A-Fa-f:.]{2,45}\])(?::[0-9]{1,5})?"
    r"(?:/[A-Za-z0-9._~-]{1,128}){0,16}",
    re.ASCII,
)
_PEM: Final = re.compile(
    r"-----BEGIN CERTIFICATE-----\n(?:[A-Za-z0-9+/]{1,76}\n)*[A-Za-z0-9+/]{1,76}={0,2}\n-----END CERTIFICATE-----\n?",
    re.ASCII,
)


def bad_roster(what: str, expected: str, actual: object = None) -> MalformedError:
    """The error for every invalid value in a roster."""
    return MalformedError(Reason.ROSTER, what, expected=expected, actual=actual)


def address_for(custodian: str, given: str) -> str:
    """The roster's form of an address. For :data:`NO_ADDRESS`, it is a name that no DNS resolves (RFC 6761 §6.4)."""
    return f"{custodian}.no-port.invalid:1" if given == NO_ADDRESS else given


def check_url(url: str, what: str) -> None:
    """Raises :class:`MalformedError` unless ``url`` is an http or https URL without a slash at its end."""
    if len(url) > 2048 or not _URL.fullmatch(url):
        raise bad_roster(f"bad {what}", "http(s)://host[:port][/path]", ascii(url[:80]))


def check_pem(text: str, what: str) -> None:
    """Raises :class:`MalformedError` unless ``text`` has the form of one PEM certificate. The content of the
    certificate is checked when a TLS connection is made."""
    if len(text) > MAX_PEM or not _PEM.fullmatch(text):
        raise bad_roster(f"bad {what}", f"one PEM certificate of at most {MAX_PEM} characters")


_WITNESS_KEYS: Final = FieldKind(
    "witness keys",
    lambda value: isinstance(value, WitnessKeys),
    lambda members, name: WitnessKeys.parse(members.text(name, max_length=MAX_WITNESS_KEY)),
    WitnessKeys.encode,
)
_VERIFIER_KEYS: Final = FieldKind(
    "verifier keys",
    lambda value: all(isinstance(key, VerifierKey) for key in value),
    lambda members, name: tuple(map(VerifierKey.parse, members.text(name, max_length=MAX_WITNESS_KEY).split(" ")[:3])),
    lambda keys: " ".join(key.encode() for key in keys),
)


@dataclass(frozen=True, slots=True)
class RosterCustodian:
    """A custodian in a roster: its jurisdiction, address (``host:port``), keys, TLS certificate (one PEM block), and
    the witness keys with which it cosigns checkpoints.

    Raises :class:`MalformedError` for invalid values.
    """

    id: Annotated[str, when_read(string())]
    jurisdiction: Annotated[str, when_read(string())]
    address: Annotated[str, when_read(string(320))]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]
    hpke: Annotated[bytes, when_read(binary(_MAX_HPKE))]
    tls_certificate: Annotated[str, when_read(string(MAX_PEM))]
    witness_key: Annotated[WitnessKeys, _WITNESS_KEYS]

    def __post_init__(self) -> None:
        check_members(self, "roster custodian")
        Custodian(self.id, self.jurisdiction)
        match = _ADDRESS.fullmatch(self.address)
        if not match or not 1 <= int(match[1]) <= 65535:
            raise bad_roster(f"bad address of {self.id}", "host:port", ascii(self.address[:80]))
        if len(self.hpke) > _MAX_HPKE:
            raise bad_roster(f"the HPKE key of {self.id} is too large", f"at most {_MAX_HPKE} bytes", len(self.hpke))
        if "+" not in suite_of(self.hpke):  # a nested key is checked when it is used: a reader may lack liboqs
            check_public(self.hpke)
        check_pem(self.tls_certificate, f"TLS certificate of {self.id}")

    @property
    def has_port(self) -> bool:
        """False if this custodian connects to the coordinators itself."""
        return self.address != address_for(self.id, NO_ADDRESS)

    @property
    def shown_address(self) -> str:
        return self.address if self.has_port else NO_ADDRESS

    @property
    def place(self) -> str:
        """Such as ``at ch-1.example:7443``."""
        return f"at {self.address}" if self.has_port else "without an open port"

    def moved(self, address: str) -> RosterCustodian:
        """The same custodian at another address, which may be :data:`NO_ADDRESS`. Raises :class:`MalformedError`."""
        return replace(self, address=address_for(self.id, address))

    def is_among(self, entries: Iterable[RosterCustodian]) -> bool:
        """Whether one of ``entries`` differs from this one at most in its address and the line breaks of its PEM."""
        text = self.tls_certificate.replace("\n", "")
        return any(
            each == replace(self, address=each.address, tls_certificate=each.tls_certificate)
            for each in entries
            if each.id == self.id and each.tls_certificate.replace("\n", "") == text
        )

    def has_keys_of(self, other: RosterCustodian) -> bool:
        """Whether ``other`` is the same custodian. Their addresses may differ."""
        return (self.identity, self.hpke) == (other.identity, other.hpke)


@dataclass(frozen=True, slots=True)
class Operator:
    """An operator, who may sign rosters and ceremony plans."""

    name: Annotated[str, text(PRINCIPAL)]
    identity: Annotated[PublicIdentity, IDENTITY_MEMBER]

    def __post_init__(self) -> None:
        check_members(self, "operator")


@dataclass(frozen=True, slots=True)
class IndependentWitness:
    """A witness of the ledger that is not a custodian (C2SP tlog-witness). ``name`` is its name in the cluster, and
    ``url`` its submission prefix. It has one or two ``keys``, of types 0x04 and 0x06 and under one name; public
    witnesses often have only the first. A checkpoint counts as cosigned when all of its keys signed it.

    Raises :class:`MalformedError` for invalid values.
    """

    name: Annotated[str, text(CUSTODIAN_ID)]
    url: Annotated[str, when_read(string(2048))]
    keys: Annotated[tuple[VerifierKey, ...], named("witness_key", _VERIFIER_KEYS)]

    def __post_init__(self) -> None:
        check_members(self, "witness")
        check_url(self.url, f"url of witness {self.name}")
        types = [key.type for key in self.keys]
        if types not in _WITNESS_TYPES or len({key.name for key in self.keys}) != 1:
            raise bad_roster(
                f"bad keys of witness {self.name}",
                "a verifier key of type 0x04 or 0x06, or one of each in this order, under one name",
                ", ".join(f"{key.name} {key.type:#04x}" for key in self.keys) or "none",
            )

    def as_json(self) -> dict[str, str]:
        return write_members(self)


_WITNESS_TYPES: Final = (
    [SignatureType.ED25519_COSIGNATURE],
    [SignatureType.ML_DSA_44],
    [SignatureType.ED25519_COSIGNATURE, SignatureType.ML_DSA_44],
)
