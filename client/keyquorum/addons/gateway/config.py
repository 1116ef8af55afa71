"""Reads gateway.toml: the keys that a gateway serves, and who may use them (docs/reference/gateway.md)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from keyquorum.cluster.arguments import seconds, unix_time
from keyquorum_core.encoding import names
from keyquorum_core.encoding.strict_json import Fields
from keyquorum_core.encoding.text_files import parse_toml
from keyquorum_core.errors import MalformedError, Reason
from keyquorum_core.release.slots import SlotScope

ACTIONS: Final = ("encrypt", "decrypt", "rewrap")
MAX_CONFIG: Final = 1 << 20
_MAX_KEYS: Final = 256
_LONGEST_REUSE: Final = 86400
_MOUNT: Final = re.compile(r"(?!auth\b|sys\b)[\w-]+(/[\w-]+)*", re.ASCII)
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d[Tt ].+", re.ASCII)


@dataclass(frozen=True, slots=True)
class GatewayKeySettings:
    """What the gateway passes to :meth:`keyquorum.AsyncClient.cipher` for one of its keys."""

    key: str
    name: str
    classification: str
    export_control: str
    reuse: float
    derived: bool
    """Whether a request's ``context`` is required, and bound to the ciphertext."""


@dataclass(frozen=True, slots=True)
class GatewayCaller:
    """The holder of one token. ``until`` is in unix seconds; None means that the token does not end."""

    name: str
    keys: frozenset[str]
    actions: frozenset[str]
    until: int | None


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """``keys`` are listed by the name that callers use, and ``callers`` by the digest of their token."""

    mount: str
    keys: Mapping[str, GatewayKeySettings]
    callers: Mapping[bytes, GatewayCaller]


@dataclass(frozen=True, slots=True)
class Options:
    """The options of ``keyquorum gateway serve``. A listener with an empty address is not started."""

    config: Path
    listen: str
    tls: tuple[Path, Path] | None
    metrics_listen: str
    kubernetes_socket: Path | None
    kubernetes_key: str
    timeout: float
    check_every: float


def token_digest(token: bytes) -> bytes:
    """What the file stores of a token. Tokens are random, so a slow hash would add nothing."""
    return hashlib.sha256(token).digest()


def parse_config(data: bytes, what: str = "gateway.toml") -> GatewayConfig:
    """Raises :class:`MalformedError`."""
    fields = parse_toml(data, what)
    mount = fields.text("mount", max_length=128) if "mount" in fields else "transit"
    names.check(_MOUNT, mount, f"mount in {what}")
    keys = {name: _key(name, section) for name, section in _sections(fields, "keys").items()}
    names.within(len(keys), f"number of keys in {what}", 0, _MAX_KEYS)
    callers: dict[bytes, GatewayCaller] = {}
    for name, section in _sections(fields, "callers").items():
        digest = section.hex("token_sha256", 32)
        # With a shared token, removing one caller would leave its holder with the rights of the other.
        if digest in callers:
            raise MalformedError(Reason.MALFORMED, f"{what}: {name} has the same token as {callers[digest].name}")
        # A script that hashed an unset variable must not admit requests without a token.
        if digest == token_digest(b""):
            raise MalformedError(Reason.MALFORMED, f"{what}: the token of {name} is empty")
        callers[digest] = _caller(name, section, keys)
    fields.done()
    return GatewayConfig(mount, keys, callers)


def _sections(fields: Fields, kind: str) -> dict[str, Fields]:
    if kind not in fields:
        return {}
    table = fields.object(kind)
    for name in table.names():
        names.check(names.KEY_ID, name, f"name in {table.what}")
    return {name: table.object(name) for name in table.names()}


def _key(name: str, section: Fields) -> GatewayKeySettings:
    def optional(member: str, default: str) -> str:
        return section.text(member, max_length=128) if member in section else default

    settings = GatewayKeySettings(
        key=optional("key", name),
        name=optional("name", name),
        classification=section.text("classification", max_length=64),
        export_control=optional("export_control", ""),
        reuse=seconds(str(section.raw("reuse")), f"{section.what}.reuse") if "reuse" in section else 0,
        derived=section.boolean("derived") if "derived" in section else False,
    )
    section.done()
    SlotScope(
        settings.key, "owner", settings.name, settings.classification, settings.export_control
    )  # checks the names
    if settings.reuse > _LONGEST_REUSE:
        raise MalformedError(Reason.MALFORMED, f"{section.what}.reuse is longer than a day")
    return settings


def _caller(name: str, section: Fields, keys: Mapping[str, GatewayKeySettings]) -> GatewayCaller:
    allowed = section.texts("keys", min_items=1, max_items=_MAX_KEYS)
    _check_among(allowed, tuple(keys), f"{section.what} names a key that has no section in [keys]")
    actions = section.texts("actions", min_items=1, max_items=len(ACTIONS))
    _check_among(actions, ACTIONS, f"{section.what} names an unknown action")
    until = None
    if "until" in section:
        written = section.raw("until")
        text = written.isoformat() if isinstance(written, datetime) else str(written)  # TOML has dates too
        # A duration would begin again at each start, so the token would never end.
        if not _DATE.fullmatch(text):
            raise MalformedError(
                Reason.MALFORMED,
                f"{section.what}.until is not a time",
                expected="2030-01-31T12:00:00Z",
                actual=text[:64],
            )
        until = unix_time(text, f"{section.what}.until", 0)
    section.done()
    return GatewayCaller(name, frozenset(allowed), frozenset(actions), until)


def _check_among(given: tuple[str, ...], valid: tuple[str, ...], message: str) -> None:
    unknown = sorted(set(given) - set(valid))
    if unknown:
        raise MalformedError(Reason.MALFORMED, message, expected=", ".join(valid)[:400], actual=ascii(unknown[0]))
