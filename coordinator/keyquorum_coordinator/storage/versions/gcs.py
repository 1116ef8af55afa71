"""Lists and deletes versions in Google Cloud Storage, through its XML API. obstore signs the requests, as for S3."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Final, Literal
from urllib.parse import quote, urldefrag

import obstore
from obstore.store import GCSStore

from keyquorum_coordinator.storage.versions.bucket import (
    VALIDITY,
    Bucket,
    ObjectVersion,
    Page,
    delete_each,
    encode_query,
    send,
)
from keyquorum_coordinator.storage.versions.s3 import Dialect, parse_page

_GCS: Final = Dialect(
    "ListBucketResult", "Generation", {"marker": "NextMarker", "generation-marker": "NextGenerationMarker"}
)


class GcsBucket(Bucket):
    ids_show_versioning = False
    requirement = "Use credentials that can sign URLs and have roles/storage.objectUser"

    def __init__(self, store: GCSStore) -> None:
        super().__init__(store.prefix)
        self._config = store.config

    def _page(self, query: Mapping[str, str]) -> Page:
        return parse_page(self._send("GET", "", {"versions": "true", **query}), _GCS)

    def _delete(self, versions: Sequence[ObjectVersion]) -> None:
        delete_each(lambda old: self._send("DELETE", f"/{quote(old.path)}", {"generation": old.id}), versions)

    @cached_property
    def _url(self) -> str:
        return obstore.sign(GCSStore(config=self._config), "GET", "object", VALIDITY).rpartition("/object?")[0]

    def _send(self, method: Literal["GET", "DELETE"], path: str, query: Mapping[str, str]) -> bytes:
        # What obstore appends to the base URL lands in the fragment.
        signer = GCSStore(config={**self._config, "base_url": f"{self._url}{path}?{encode_query(query)}#"})
        return send(method, urldefrag(obstore.sign(signer, method, "unused", VALIDITY)).url)
