"""One round of ``keyquorum collateral issuer``: fetches an issuer's keys, signs them, and delivers them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from keyquorum.cluster.connection import Connection
from keyquorum.cluster.profile import Profile
from keyquorum_core.crypto.signing import Identity
from keyquorum_core.encoding.names import PRINCIPAL, check
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import KeyquorumError, MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.job.manifest import MAX_LIFETIME
from keyquorum_core.workloads import MAX_FETCHED_KEYS, FetchedKey, IssuerKeys, signing_keys
from keyquorum_protos.v1 import collateral_pb2 as pb
from keyquorum_protos.v1.collateral_pb2_grpc import CollateralStub
from keyquorum_runtime.disk.atomic import make_folder, replace_file
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.rpc.claimed import ignored
from keyquorum_runtime.web.blocking import request

__all__ = ["fetch_keys", "merged", "read_keys", "refresh_issuer"]

_SECONDS: Final = 30.0
_MAX_ANSWER: Final = 256 << 10
_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
_KEY_MEMBERS: Final = ("kty", "n", "e", "crv", "x", "y", "d")
"""A private key keeps ``d``, so that it is refused."""


async def refresh_issuer(
    profile: Profile, signer: Identity, name: str, url: str, source: str | None, *, forget: bool
) -> IssuerKeys:
    """``source`` is the key set's URL or file. Raises :class:`KeyquorumError`, and the last set then stays in use."""
    check(PRINCIPAL, name, "name of an issuer")
    if not profile.roster.is_at_least("0.4"):
        raise RefusedError(Reason.UNSUPPORTED, "an issuer's fetcher needs the oldest release 0.4")
    published = await asyncio.to_thread(fetch_keys, url, source)
    path = profile.state_dir / "issuers" / f"{name}.json"
    earlier: Sequence[FetchedKey] = ()
    with suppress(KeyquorumError):  # without the file, only the jobs of retired keys are lost
        last = IssuerKeys.verify(read_bytes(path, "the last key set"), signer.public)
        earlier = () if forget or last.url != url else last.keys
    now = int(time.time())
    key_set = IssuerKeys(profile.roster.cluster_id, name, url, signer.public, now, merged(published, earlier, now))
    envelope = key_set.sign(signer)
    make_folder(path.parent)
    replace_file(path, envelope)
    connection = Connection(profile, profile.principal("operator").tls)
    try:
        publish = CollateralStub(connection.channel).Publish
        ignored(await connection.unary(publish, pb.CollateralBundle(envelope=envelope)))
    finally:
        await connection.close()
    return key_set


def merged(published: Sequence[FetchedKey], earlier: Sequence[FetchedKey], now: int) -> tuple[FetchedKey, ...]:
    """The published keys, and then the retired ones that jobs may still need, the newest first."""
    retired = [
        FetchedKey(each.jwk, each.retired_at or now) for each in earlier if FetchedKey(each.jwk) not in published
    ]
    needed = [each for each in retired if now < each.retired_at + MAX_LIFETIME]
    return (*published, *needed)[:MAX_FETCHED_KEYS]


def fetch_keys(url: str, source: str | None) -> list[FetchedKey]:
    """The keys that the issuer publishes now."""
    if source is None:
        return read_keys(_get(_discover(url)))
    if "://" in source:
        return read_keys(_get(source))
    return read_keys(read_bytes(Path(source), "the issuer's key set", _MAX_ANSWER))


def read_keys(data: bytes) -> list[FetchedKey]:
    """Reads a JSON Web Key Set. Raises :class:`MalformedError`."""
    key_set = Fields(loads(data, "the issuer's key set", max_bytes=_MAX_ANSWER), "the issuer's key set")
    keys = [
        FetchedKey({member: jwk.text(member, max_length=1400) for member in _KEY_MEMBERS if member in jwk})
        for jwk in signing_keys(key_set)
    ]
    if not keys:
        raise MalformedError(Reason.MALFORMED, "the issuer publishes no key for tokens")
    return keys


def _discover(url: str) -> str:
    """The address of the key set (OpenID Connect Discovery 1.0, section 4)."""
    what = "the issuer's configuration"
    answer = _get(f"{url.rstrip('/')}/.well-known/openid-configuration")
    configuration = Fields(loads(answer, what, max_bytes=_MAX_ANSWER), what)
    if (named := configuration.text("issuer", max_length=512)) != url:
        raise RefusedError(Reason.TOKEN, f"{what} is of another issuer", expected=url, actual=ascii(named))
    address = configuration.text("jwks_uri", max_length=2048)
    # Only an issuer on this machine may name an address without TLS.
    if url.startswith("https://") and not address.startswith("https://"):
        raise RefusedError(Reason.TOKEN, f"{what} names a key set without https://", actual=ascii(address)[:200])
    return address


def _get(url: str) -> bytes:
    is_local = False
    with suppress(ValueError):
        is_local = url.startswith("http://") and urlsplit(url).hostname in _LOOPBACK
    # An attacker who changes this answer can act as every workload of the issuer.
    if not (url.startswith("https://") or is_local):
        raise RefusedError(
            Reason.TOKEN,
            "an issuer's keys are fetched only over https://",
            actual=ascii(url)[:200],
            next_step="Give the key set's address or file with --keys.",
        )
    answer = request("GET", url, seconds=_SECONDS, max_bytes=_MAX_ANSWER, direct=is_local)
    if answer.status != 200:
        raise UnavailableError(Reason.UNAVAILABLE, f"{url[:200]!a} gives no keys now", actual=f"HTTP {answer.status}")
    return answer.body
