"""Reads public package indexes (PEP 503) and image registries (OCI distribution specification), without a login.

Nothing that comes from them is trusted: callers compare it with a digest. Only here are redirects followed, because
registries send their layers from other hosts. The functions block, and raise :class:`UnavailableError`.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from html.parser import HTMLParser
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode, urljoin, urlsplit

from keyquorum_core.datasets.code import package_name
from keyquorum_core.errors import Reason, UnavailableError
from keyquorum_runtime.web.connection import ArrivingResponse, HttpConnection
from keyquorum_runtime.web.route import Route

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_SECONDS: Final = 30.0
_MOST_REDIRECTS: Final = 5
_MAX_PAGE: Final = 64 << 20
_MAX_TOKEN_ANSWER: Final = 64 << 10
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_REGISTRY_HOSTS: Final = {"https://docker.io": "https://registry-1.docker.io"}
_LINK: Final = re.compile(r"([^#]+)#(?:.*&)?sha256=([0-9a-f]{64})(?:&.*)?")
_MANIFEST_TYPES: Final = (
    "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, "
    "application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json"
)


class PublicDownload(io.RawIOBase):
    """The answer to a GET request, after redirects. ``url`` is where it came from. Close it."""

    def __init__(self, source: str, url: str, headers: Mapping[str, str] | None = None) -> None:
        self._source = source
        self._open = ExitStack()
        headers = {"User-Agent": "keyquorum", **(headers or {})}
        try:
            with _naming(source):
                for _ in range(_MOST_REDIRECTS + 1):
                    self.url, self._response = url, self._get(url, headers)
                    if self._response.status not in _REDIRECTS:
                        return
                    self._open.close()
                    url = urljoin(url, self._response.headers.get("Location", ""))
                    if _origin(url) != _origin(self.url):  # a registry's token is not for its content network
                        headers.pop("Authorization", None)
                raise not_offered(source, "too many redirects")
        except BaseException:
            self.close()
            raise

    def _get(self, url: str, headers: Mapping[str, str]) -> ArrivingResponse:
        # A link must not lead to the plain HTTP services of the worker's own network, such as a cloud's metadata.
        if urlsplit(url).scheme != "https" and _origin(url) != _origin(self._source):
            raise not_offered(self._source, "a link to another server, without HTTPS")
        connection = self._open.enter_context(closing(HttpConnection(Route.to(url), _SECONDS)))
        path = urlsplit(url)._replace(scheme="", netloc="", fragment="").geturl() or "/"
        return self._open.enter_context(connection.request("GET", path, headers))

    @property
    def status(self) -> int:
        return self._response.status

    @property
    def challenge(self) -> str:
        return self._response.headers.get("WWW-Authenticate", "")

    def require_success(self) -> PublicDownload:
        """Returns itself. Raises ``NOT_FOUND`` unless another attempt could help."""
        if self.status == HTTPStatus.OK:
            return self
        self.close()
        if self.status == HTTPStatus.TOO_MANY_REQUESTS or self.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise _failed(self._source, f"HTTP status {self.status}")
        raise not_offered(self._source, f"HTTP status {self.status}")

    def whole(self, most: int) -> bytes:
        """The body of a successful answer, which may have ``most`` bytes."""
        with self.require_success(), _naming(self._source):
            data = self._response.read(most + 1)
        if len(data) > most:
            raise not_offered(self._source, f"an answer of more than {most} bytes")
        return data

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        with _naming(self._source):
            return len(self._response.fill(memoryview(buffer)))

    def close(self) -> None:
        self._open.close()
        super().close()


def wheel_links(page: bytes) -> dict[str, str]:
    """The links on a project's page of an index, by the SHA-256 that they state."""
    links: dict[str, str] = {}

    class Anchors(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            if tag == "a" and (link := _LINK.fullmatch(dict(attrs).get("href") or "")):
                links[link[2]] = link[1]

    with suppress(AssertionError, ValueError):  # the parser's errors for broken declarations and references
        Anchors().feed(page.decode(errors="replace"))
    return links


def find_wheel(index: str, project: str, sha256: str) -> str | None:
    """The URL of the project's wheel with this digest, if the index lists it."""
    with PublicDownload(index, f"{index}/{package_name(project)}/", {"Accept": "text/html"}) as page:
        if page.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):  # an index in a bucket answers with the latter
            return None
        link = wheel_links(page.whole(_MAX_PAGE)).get(sha256)
    with _naming(index):
        return None if link is None else urljoin(page.url, link)


def open_wheel(index: str, project: str, sha256: str) -> PublicDownload:
    if (url := find_wheel(index, project, sha256)) is None:
        raise not_offered(index, f"no wheel of {project} has the SHA-256 {sha256}")
    return PublicDownload(index, url).require_success()


def open_in_registry(registry: str, repository: str, kind: str, digest: str) -> PublicDownload:
    """One of the repository's ``manifests`` or ``blobs``. Most registries first ask for an anonymous token."""
    url = f"{_REGISTRY_HOSTS.get(registry, registry)}/v2/{repository}/{kind}/{digest}"
    headers = {"Accept": _MANIFEST_TYPES if kind == "manifests" else "*/*"}
    answer = PublicDownload(registry, url, headers)
    if answer.status == HTTPStatus.UNAUTHORIZED and answer.challenge.lower().startswith("bearer "):
        answer.close()
        token = _anonymous_token(registry, repository, answer.challenge)
        answer = PublicDownload(registry, url, {**headers, "Authorization": f"Bearer {token}"})
    return answer.require_success()


def _anonymous_token(registry: str, repository: str, challenge: str) -> str:
    named = dict(re.findall(r'(\w+)="([^"]*)"', challenge))
    query = urlencode({"service": named.get("service", ""), "scope": f"repository:{repository}:pull"})
    answer = PublicDownload(registry, f"{named.get('realm', '')}?{query}").whole(_MAX_TOKEN_ANSWER)
    with suppress(ValueError, RecursionError):
        match json.loads(answer):
            case {"token": str(token)} | {"access_token": str(token)}:
                return token
    raise not_offered(registry, "no token for anonymous users")


def not_offered(source: str, why: str) -> UnavailableError:
    step = "Check its name and digest. Software that needs a login cannot come from a public source."
    return UnavailableError(Reason.NOT_FOUND, f"{source} does not offer this software", actual=why, next_step=step)


def _origin(url: str) -> tuple[str, str]:
    return urlsplit(url)[:2]


@contextmanager
def _naming(source: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise _failed(source, getattr(error, "strerror", None) or type(error).__name__) from None


def _failed(source: str, why: str) -> UnavailableError:
    return UnavailableError(Reason.UNAVAILABLE, f"{source} cannot be read", actual=why)
