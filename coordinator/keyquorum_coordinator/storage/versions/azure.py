"""Lists and deletes versions in Azure Blob Storage (``List Blobs`` and ``Delete Blob``).

The URLs that obstore signs for Azure allow neither, so these requests are signed with the account's key (Shared Key).
"""

from __future__ import annotations

import base64
import hmac
import os
from collections.abc import Mapping, Sequence
from email.utils import formatdate
from functools import cached_property
from typing import Final
from urllib.parse import quote, urlsplit

import obstore
from obstore.store import AzureStore

from keyquorum_coordinator.storage.versions.bucket import (
    VALIDITY,
    Bucket,
    ObjectVersion,
    Page,
    delete_each,
    encode_query,
    invalid_listing,
    parse_xml,
    send,
)

_API_VERSION: Final = "2021-08-06"
_KEY_VARIABLES: Final = ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY")
_STANDARD_HEADERS: Final = 11
"""How many standard headers a signature covers. These requests have none of them."""


class AzureBucket(Bucket):
    requirement = "Set AZURE_STORAGE_ACCOUNT_KEY"

    def __init__(self, store: AzureStore) -> None:
        super().__init__(store.prefix)
        self._config = store.config
        self._account = store.config.get("account_name") or os.environ.get("AZURE_STORAGE_ACCOUNT_NAME", "")
        self._key = next(filter(None, map(os.environ.get, _KEY_VARIABLES)), "")

    def _page(self, query: Mapping[str, str]) -> Page:
        listing = {"restype": "container", "comp": "list", "include": "versions"}
        return parse_blobs(self._send("GET", "", {**listing, **query}))

    def _delete(self, versions: Sequence[ObjectVersion]) -> None:
        delete_each(lambda old: self._send("DELETE", f"/{quote(old.path)}", {"versionid": old.id}), versions)

    @cached_property
    def _url(self) -> str:
        return obstore.sign(AzureStore(config=self._config), "GET", "object", VALIDITY).rpartition("/object?")[0]

    def _send(self, method: str, path: str, query: Mapping[str, str]) -> bytes:
        if not self._key:
            raise OSError("it has no key of the storage account")
        url = self._url + path
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": _API_VERSION}
        signed = [
            method,
            *[""] * _STANDARD_HEADERS,
            *map(":".join, sorted(headers.items())),
            f"/{self._account}{urlsplit(url).path}",
            *map(":".join, sorted(query.items())),
        ]
        signature = hmac.digest(base64.b64decode(self._key), "\n".join(signed).encode(), "sha256")
        headers["Authorization"] = f"SharedKey {self._account}:{base64.b64encode(signature).decode()}"
        return send(method, f"{url}?{encode_query(query)}", None, headers)


def parse_blobs(answer: bytes) -> Page:
    """One page of a listing. Raises :class:`MalformedError`."""
    root = parse_xml(answer, "EnumerationResults")
    if root is None:
        raise invalid_listing()
    versions = []
    for blob in root.iterfind("Blobs/Blob"):
        path, version_id = blob.findtext("Name"), blob.findtext("VersionId")
        if not path:
            raise invalid_listing()
        # A blob from before versioning has no id until it is replaced or deleted.
        is_current = not version_id or blob.findtext("IsCurrentVersion") == "true"
        versions.append(ObjectVersion(path, version_id or "null", is_current))
    marker = root.findtext("NextMarker")
    return Page(versions, {"marker": marker} if marker else {})
