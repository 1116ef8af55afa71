"""Reads gateway.toml: the keys that a gateway serves, and who may use them (docs/reference/gateway.md)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Annotated, Final

from keyquorum.cluster.arguments import seconds, unix_time
from keyquorum_core.encoding import names
from keyquorum_core.encoding.setting_fields import (
    BOOLEAN,
    NUMBER,
    TEXT,
    SettingsTable,
    by_name,
    either,
    hex_bytes,
    read_table,
    table,
    take_values,
    text,
    texts,
)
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


def _mount(fields: Fields, name: str) -> str:
    mount = fields.text(name, max_length=128)
    names.check(_MOUNT, mount, f"{name} in {fields.what}")
    return mount


def _sections(fields: Fields, kind: str) -> dict[str, Fields]:
    sections = fields.object(kind)
    for name in sections.names():
        names.check(names.KEY_ID, name, f"name in {sections.what}")
    return {name: sections.object(name) for name in sections.names()}


def _reuse(fields: Fields, name: str) -> float:
    reuse = seconds(str(fields.raw(name)), f"{fields.what}.{name}")
    if reuse > _LONGEST_REUSE:
        raise MalformedError(Reason.MALFORMED, f"{fields.what}.{name} is longer than a day")
    return reuse


def _until(fields: Fields, name: str) -> int:
    written = fields.raw(name)
    moment = written.isoformat() if isinstance(written, datetime) else str(written)  # TOML has dates too
    # A duration would begin again at each start, so the token would never expire.
    if not _DATE.fullmatch(moment):
        raise MalformedError(
            Reason.MALFORMED, f"{fields.what}.{name} is not a time", expected="2030-01-31T12:00:00Z", actual=moment[:64]
        )
    return unix_time(moment, f"{fields.what}.{name}", 0)


@dataclass(frozen=True, slots=True)
class GatewayKeySettings:
    """What the gateway passes to :meth:`keyquorum.AsyncClient.cipher` for one of its keys."""

    key: Annotated[str, text(128).if_absent("")]
    """The cluster's key. Default: NAME."""
    name: Annotated[str, text(128).if_absent("")]
    """The name of the owner's cipher. Default: NAME."""
    classification: Annotated[str, text(64)]
    """The kind of data, for the custodians' policies."""
    export_control: Annotated[str, text(128).if_absent("")]
    """Its export control class."""
    reuse: Annotated[float, either(TEXT, NUMBER).read_by(_reuse).if_absent(0)]
    """How long a released key is kept, such as ``"5m"``; at most a day. Default: not at all."""
    derived: Annotated[bool, BOOLEAN.if_absent(False)]
    """Whether each request needs a ``context``, which is bound to the ciphertext."""


class _CallerSection(SettingsTable):
    token_sha256: Annotated[bytes, hex_bytes(32)]
    """The SHA-256 of the token, in hex. A token must be random: ``gateway allow`` takes 256 bits."""
    keys: Annotated[tuple[str, ...], texts(_MAX_KEYS, min_items=1)]
    """Names of sections in ``keys``; there are no patterns."""
    actions: Annotated[tuple[str, ...], texts(len(ACTIONS), min_items=1)]
    """Some of ``encrypt``, ``decrypt`` and ``rewrap``."""
    until: Annotated[int | None, TEXT.read_by(_until)] = None
    """The token's expiry, such as ``"2030-01-31T12:00:00Z"``."""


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

    mount: Annotated[str, TEXT.read_by(_mount).if_absent("transit")]
    """The path below ``/v1/``."""
    keys: Annotated[Mapping[str, GatewayKeySettings], by_name(table(GatewayKeySettings), _sections).if_absent({})]
    callers: Annotated[Mapping[bytes, GatewayCaller], by_name(table(_CallerSection), _sections).if_absent({})]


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
    allow_classical_tls: bool = False


def token_digest(token: bytes) -> bytes:
    """What the file stores of a token. Tokens are random, so a slow hash would add nothing."""
    return hashlib.sha256(token).digest()


def parse_config(data: bytes, what: str = "gateway.toml") -> GatewayConfig:
    """Raises :class:`MalformedError`."""
    fields = parse_toml(data, what)
    values = take_values(GatewayConfig, fields)
    fields.done()
    keys = {name: _key(name, section) for name, section in values["keys"].items()}
    names.within(len(keys), f"number of keys in {what}", 0, _MAX_KEYS)
    callers: dict[bytes, GatewayCaller] = {}
    for name, section in values["callers"].items():
        caller = read_table(_CallerSection, section)
        digest = caller.token_sha256
        # With a shared token, removing one caller would leave its holder with the rights of the other.
        if digest in callers:
            raise MalformedError(Reason.MALFORMED, f"{what}: {name} has the same token as {callers[digest].name}")
        # A script that hashed an unset variable must not admit requests without a token.
        if digest == token_digest(b""):
            raise MalformedError(Reason.MALFORMED, f"{what}: the token of {name} is empty")
        _check_among(caller.keys, tuple(keys), f"{section.what} names a key that has no section in [keys]")
        _check_among(caller.actions, ACTIONS, f"{section.what} names an unknown action")
        callers[digest] = GatewayCaller(name, frozenset(caller.keys), frozenset(caller.actions), caller.until)
    values.update(keys=keys, callers=callers)
    return GatewayConfig(**values)


def _key(name: str, section: Fields) -> GatewayKeySettings:
    written = read_table(GatewayKeySettings, section)
    settings = replace(written, key=written.key or name, name=written.name or name)
    # The constructor checks the names.
    SlotScope(settings.key, "owner", settings.name, settings.classification, settings.export_control)
    return settings


def _check_among(given: tuple[str, ...], valid: tuple[str, ...], message: str) -> None:
    unknown = sorted(set(given) - set(valid))
    if unknown:
        raise MalformedError(Reason.MALFORMED, message, expected=", ".join(valid)[:400], actual=ascii(unknown[0]))
