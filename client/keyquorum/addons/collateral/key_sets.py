"""Downloads and reads the JSON Web Key Set that an issuer of workload tokens publishes."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from keyquorum.cluster.files.authorities import read_authorities
from keyquorum_core.encoding.strict_json import Fields, loads
from keyquorum_core.errors import MalformedError, Reason, RefusedError, UnavailableError
from keyquorum_core.workloads import FetchedKey, signing_keys, without_unsupported_keys
from keyquorum_runtime.disk.files import read_bytes
from keyquorum_runtime.web.blocking import request

_SECONDS: Final = 30.0
_MAX_ANSWER: Final = 256 << 10
_MAX_TOKEN: Final = 64 << 10
_LOOPBACK: Final = ("127.0.0.1", "::1", "localhost")
_KEY_MEMBERS: Final = ("kty", "n", "e", "crv", "x", "y", "d")
"""A private key keeps ``d``, so that it is refused."""


@dataclass(frozen=True, slots=True)
class IssuerAccess:
    """The files that are needed to reach a private issuer, such as a Kubernetes API server.

    They are read again for each request, because the kubelet replaces a pod's token before it expires.
    """

    token_file: Path | None = None
    ca_file: Path | None = None


_PUBLIC: Final = IssuerAccess()


def fetch_keys(url: str, source: str | None, access: IssuerAccess = _PUBLIC) -> list[FetchedKey]:
    """Returns the keys that the issuer publishes now. ``source`` is the key set's URL or file, if it is known."""
    if source is None:
        return read_keys(_get(_discover(url, access), access))
    if "://" in source:
        return read_keys(_get(source, access))
    return read_keys(read_bytes(Path(source), "the issuer's key set", _MAX_ANSWER))


def read_keys(data: bytes) -> list[FetchedKey]:
    """Reads a JSON Web Key Set, and skips the keys that we cannot use. Raises :class:`MalformedError`."""
    what = "the issuer's key set"
    published = Fields(loads(data, what, max_bytes=_MAX_ANSWER), what).raw("keys")
    supported = Fields({"keys": without_unsupported_keys(published)}, what)
    return [
        FetchedKey({member: jwk.text(member, max_length=1400) for member in _KEY_MEMBERS if member in jwk})
        for jwk in signing_keys(supported)
    ]


def _discover(url: str, access: IssuerAccess) -> str:
    """Returns the address of the key set (OpenID Connect Discovery 1.0, section 4)."""
    what = "the issuer's configuration"
    answer = _get(f"{url.rstrip('/')}/.well-known/openid-configuration", access)
    configuration = Fields(loads(answer, what, max_bytes=_MAX_ANSWER), what)
    if (named := configuration.text("issuer", max_length=512)) != url:
        raise RefusedError(Reason.TOKEN, f"{what} is of another issuer", expected=url, actual=ascii(named))
    address = configuration.text("jwks_uri", max_length=2048)
    # Only an issuer on this machine may name an address without TLS.
    if url.startswith("https://") and not address.startswith("https://"):
        raise RefusedError(Reason.TOKEN, f"{what} names a key set without https://", actual=ascii(address)[:200])
    return address


def _get(url: str, access: IssuerAccess) -> bytes:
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
    headers = {} if access.token_file is None else {"Authorization": f"Bearer {_read_token(access.token_file)}"}
    authorities = None if access.ca_file is None else read_authorities(access.ca_file)
    failed = f"the issuer's keys cannot be fetched from {url[:200]!a}"
    try:
        answer = request(
            "GET", url, None, headers, seconds=_SECONDS, max_bytes=_MAX_ANSWER, authorities=authorities, direct=is_local
        )
    except UnavailableError as error:
        step = "Check the address. If a private certificate authority issued the server's certificate, pass it as --ca."
        raise UnavailableError(error.reason, failed, actual=error.actual, next_step=step) from None
    if answer.status != 200:
        is_denied = answer.status in (401, 403)
        step = "The server requires a valid token that may read its keys. Pass it as --token-file." if is_denied else ""
        raise UnavailableError(Reason.UNAVAILABLE, failed, actual=f"HTTP {answer.status}", next_step=step)
    return answer.body


def _read_token(path: Path) -> str:
    token = read_bytes(path, "the token file", _MAX_TOKEN).decode("utf-8-sig", "replace").strip()
    if not (token and token.isascii() and token.isprintable()):
        raise MalformedError(Reason.MALFORMED, f"{path} does not contain a bearer token", expected="one line of ASCII")
    return token
