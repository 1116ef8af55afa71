"""Lists and deletes versions in S3 (``ListObjectVersions`` and ``DeleteObjects``).

obstore has neither call. It still signs both requests, so they use the same endpoint and the same credentials as all
others, including those of a role.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Final, NamedTuple
from urllib.parse import urldefrag
from xml.etree import ElementTree

import obstore
from obstore.store import S3Store

from keyquorum_coordinator.storage.versions.bucket import (
    VALIDITY,
    Bucket,
    ObjectVersion,
    Page,
    encode_query,
    invalid_listing,
    parse_refusal,
    parse_xml,
    send,
)
from keyquorum_runtime.blocks.checks import content_md5


class Dialect(NamedTuple):
    """The names in a listing of S3, or of a service that imitates it."""

    root: str
    version_id: str
    markers: Mapping[str, str]
    """For each query parameter of the next page, the element that has its value."""


_S3: Final = Dialect(
    "ListVersionsResult", "VersionId", {"key-marker": "NextKeyMarker", "version-id-marker": "NextVersionIdMarker"}
)


class S3Bucket(Bucket):
    batch = 1000
    requirement = "Allow s3:ListBucketVersions and s3:DeleteObjectVersion"

    def __init__(self, store: S3Store) -> None:
        super().__init__(store.prefix)
        self._config = store.config
        self._config.setdefault("checksum_algorithm", "SHA256")  # obstore would refuse an empty variable

    def _page(self, query: Mapping[str, str]) -> Page:
        url = obstore.sign(self._signer({"versions": "", **query}), "GET", "unused", VALIDITY)
        return parse_page(send("GET", urldefrag(url).url))

    def _delete(self, versions: Sequence[ObjectVersion]) -> None:
        order = ElementTree.Element("Delete")
        ElementTree.SubElement(order, "Quiet").text = "true"
        for version in versions:
            entry = ElementTree.SubElement(order, "Object")
            ElementTree.SubElement(entry, "Key").text = version.path
            ElementTree.SubElement(entry, "VersionId").text = version.id
        body = ElementTree.tostring(order)
        url = obstore.sign(self._deleting, "POST", "unused", VALIDITY)
        if refusal := parse_refusal(send("POST", urldefrag(url).url, body, {"Content-MD5": content_md5([body])})):
            raise OSError(refusal)

    @cached_property
    def _url(self) -> str:
        return obstore.sign(S3Store(config=self._config), "GET", "object", VALIDITY).rpartition("/object?")[0]

    @cached_property
    def _deleting(self) -> S3Store:
        return self._signer({"delete": ""})

    def _signer(self, query: Mapping[str, str]) -> S3Store:
        """A store whose signed URLs name the bucket with this query. The object's path lands in their fragment."""
        endpoint = f"{self._url}?{encode_query(query)}#"
        return S3Store(config={**self._config, "endpoint": endpoint, "virtual_hosted_style_request": True})


def parse_page(answer: bytes, dialect: Dialect = _S3) -> Page:
    """One page of a listing. Raises :class:`MalformedError`."""
    root = parse_xml(answer, dialect.root)
    if root is None:
        raise invalid_listing()
    versions = []
    for entry in root.iterfind("{*}Version"):
        path, version_id, latest = (entry.findtext(f"{{*}}{name}") for name in ("Key", dialect.version_id, "IsLatest"))
        # A deletion without a version id would hit the current object.
        if not path or not version_id or latest not in ("true", "false"):
            raise invalid_listing()
        versions.append(ObjectVersion(path, version_id, latest == "true"))
    if root.findtext("{*}IsTruncated", "").lower() != "true":
        return Page(versions, {})
    following = {name: value for name, tag in dialect.markers.items() if (value := root.findtext(f"{{*}}{tag}"))}
    if not following:
        raise invalid_listing()
    return Page(versions, following)
