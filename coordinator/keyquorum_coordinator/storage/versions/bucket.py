"""The common part of listing and deleting versions: pages, HTTP requests and XML answers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cache
from typing import ClassVar, Final, NamedTuple
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

from keyquorum_core.errors import KeyquorumError, MalformedError, Reason
from keyquorum_runtime.web.authorities import trusting
from keyquorum_runtime.web.blocking import request
from keyquorum_runtime.web.connection import HttpResponse

VALIDITY: Final = timedelta(minutes=15)
"""Of a signed URL."""
_SECONDS: Final = 20.0
_MAX_ANSWER: Final = 16 << 20
_PARALLEL: Final = 8
_authorities = cache(trusting)


class ObjectVersion(NamedTuple):
    """A version with content. S3's delete markers are not listed."""

    path: str
    id: str
    """``null`` if the object was written while versioning was off."""
    is_current: bool


class Page(NamedTuple):
    versions: list[ObjectVersion]
    following: dict[str, str]
    """The query parameters for the next page. Empty on the last one."""


class Bucket(ABC):
    """The versions below a store's prefix. Methods block, and raise :class:`OSError` or obstore's errors."""

    batch: ClassVar[int] = 32
    """The most versions for one call of :meth:`delete`."""
    ids_show_versioning: ClassVar[bool] = True
    """Whether only a bucket with versioning gives its objects version ids."""
    requirement: ClassVar[str]
    """What an admin must do so that the coordinator can delete versions, as the start of a sentence."""

    def __init__(self, prefix: str | None) -> None:
        self._prefix = f"{prefix}/" if prefix else ""

    def listed(self, prefix: str) -> Iterator[ObjectVersion]:
        """The versions of all objects whose paths start with ``prefix``, in the order of their paths."""
        start = self._prefix + prefix
        position: dict[str, str] = {}
        while True:
            try:
                page = self._page({"prefix": start, **position})
            except MalformedError as error:
                raise OSError(error.message) from None
            for version in page.versions:
                if version.path.startswith(start):
                    yield version._replace(path=version.path.removeprefix(self._prefix))
            if not page.following:
                return
            if page.following == position:
                raise OSError("the store repeats a page of its versions")
            position = page.following

    def delete(self, versions: Sequence[ObjectVersion]) -> None:
        """Delete those that the store allows, and then raise its first refusal."""
        self._delete([version._replace(path=self._prefix + version.path) for version in versions])

    @abstractmethod
    def _page(self, query: Mapping[str, str]) -> Page: ...

    @abstractmethod
    def _delete(self, versions: Sequence[ObjectVersion]) -> None: ...


def delete_each(delete: Callable[[ObjectVersion], object], versions: Sequence[ObjectVersion]) -> None:
    """For a service that deletes one version in each request."""
    with ThreadPoolExecutor(_PARALLEL, thread_name_prefix="old-versions") as threads:
        for deletion in [threads.submit(delete, version) for version in versions]:
            deletion.result()


def encode_query(query: Mapping[str, str]) -> str:
    return urlencode(query, quote_via=quote)


def exchange(
    method: str, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
) -> HttpResponse:
    """The store's answer, whatever its status. Raises :class:`OSError`."""
    authorities = _authorities() if url.startswith("https:") else None
    try:
        return request(method, url, body, headers, seconds=_SECONDS, max_bytes=_MAX_ANSWER, authorities=authorities)
    except KeyquorumError as error:
        raise OSError(error.actual) from None


def send(method: str, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None) -> bytes:
    """The body of a successful answer. A ``DELETE`` also succeeds if another coordinator was faster."""
    answer = exchange(method, url, body, headers)
    if answer.status not in ((202, 204, 404) if method == "DELETE" else (200,)):
        raise OSError(f"HTTP status {answer.status}: {parse_refusal(answer.body)}")
    return answer.body


def parse_refusal(answer: bytes) -> str:
    """The first error in a store's answer. Empty only for a ``DeleteObjects`` of S3 that has succeeded."""
    result = parse_xml(answer, "DeleteResult")
    error = parse_xml(answer, "Error") if result is None else result.find("{*}Error")
    if error is None:
        return "the answer gives no reason" if result is None else ""
    # Amazon's message goes on with the object's path, and owners must not learn about each other's data.
    message = error.findtext("{*}Message", "").partition(" on resource")[0].partition("\n")[0]
    return f"{error.findtext('{*}Code', '')}: {message}"[:240]


def parse_xml(answer: bytes, root_name: str) -> ElementTree.Element | None:
    """None unless the answer is XML with this root element."""
    try:
        text = answer.decode("utf-8-sig")
        if "<!DOCTYPE" in text or "\0" in text:  # entities could expand to any size
            return None
        root = ElementTree.fromstring(text)  # noqa: S314
    except (ValueError, ElementTree.ParseError):
        return None
    return root if root.tag.rpartition("}")[2] == root_name else None


def invalid_listing() -> MalformedError:
    return MalformedError(Reason.MALFORMED, "the store's list of versions is not valid")
