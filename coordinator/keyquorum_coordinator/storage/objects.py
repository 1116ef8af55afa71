"""The object store for artifacts and the ledger's tiles: a local folder by default, or S3, GCS or Azure by URL
(obstore).

obstore's blocking functions run on threads, where they don't hold Python's interpreter lock. Its asynchronous functions
are not used: they have aborted the process at exit. The threads are for artifacts only, so that a store that does not
answer delays no other work.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import secrets
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import obstore
from obstore.exceptions import BaseError
from obstore.store import AzureStore, GCSStore, LocalStore, ObjectStore, S3Store, from_url

from keyquorum_coordinator.storage.errors import cause_of
from keyquorum_coordinator.storage.retries import THROTTLED, StoreRetries, StoreThrottledError, retry_after
from keyquorum_coordinator.storage.versions.bucket import exchange
from keyquorum_coordinator.storage.versions.cleanup import Cleanup
from keyquorum_core.cache import Cache
from keyquorum_core.errors import RETRY_AFTER, Reason, UnavailableError
from keyquorum_runtime.disk.atomic import publish, sync_file, write_staged
from keyquorum_runtime.disk.files import local_folder

URL_SECONDS: Final = 15 * 60
_NOTHING: Final = "health/empty"
_PAUSE_PROBE: Final = "health/retry-after"
_CHECKSUM: Final = "AWS_CHECKSUM_ALGORITHM"
_THREADS: Final = ThreadPoolExecutor(16, thread_name_prefix="artifact-store")


class ObjectStorage(Protocol):
    """The functions that artifacts need from an object store. They block. Errors are :class:`OSError` or obstore's.

    ``get`` returns fewer bytes if the object ends early. It raises :class:`FileNotFoundError` only if the store says
    that there is no such object."""

    def put(self, path: str, data: bytes) -> None: ...
    def get(self, path: str, offset: int, size: int) -> bytes: ...
    def paths(self, prefix: str) -> list[str]: ...
    def folders(self, prefix: str) -> list[str]: ...
    def exists(self, path: str) -> bool: ...
    def delete(self, paths: list[str]) -> None: ...
    def sizes(self, prefix: str) -> dict[str, int]: ...
    def clear(self, prefix: str) -> None: ...
    def signed_url(self, path: str, *, write: bool) -> str: ...


class Objects:
    """An :class:`ObjectStorage` on an obstore store."""

    def __init__(self, store: ObjectStore, folder: Path | None = None) -> None:
        """``folder`` is the folder of a store on local disk."""
        self._store = store
        self.folder = folder
        self.versions = Cleanup(store) if isinstance(store, S3Store | GCSStore | AzureStore) else None
        """Deletes what a bucket with versioning would keep. None if the store is no bucket."""
        self._retries = StoreRetries(self._asked_pause)
        self._making = threading.Lock()
        self._synced: Cache[Path, bool] = Cache(1024)
        """The folders whose names are known to be on the disk."""
        self._sign: Callable[[str, bool], str] = lambda path, write: ""
        self.end_urls: Callable[[str], None] = lambda prefix: None
        """Ends the URLs that write below a prefix, if they come from :meth:`sign_with`."""
        self.before_change: Callable[[], None] = lambda: None
        """Called before each write and deletion, which it can refuse by raising an error."""

    def _request[T](self, request: Callable[[], T], *, write: bool = False) -> T:
        return request() if self.folder is not None else self._retries.run(request, write=write)

    def _asked_pause(self, write: bool) -> float:
        """The seconds that a throttling store asks for. 0 if it does not say, or if no URL can be signed."""
        url = self.signed_url(_PAUSE_PROBE, write=write)
        headers = {"x-ms-blob-type": "BlockBlob"} if write and isinstance(self._store, AzureStore) else {}
        try:
            answer = exchange("PUT" if write else "GET", url, b"" if write else None, headers) if url else None
        except OSError:
            return 0.0
        return retry_after(answer.headers) if answer is not None and answer.status in THROTTLED else 0.0

    def _size(self, path: str) -> int:
        return self._request(lambda: obstore.head(self._store, path))["size"]

    def put(self, path: str, data: bytes) -> None:
        self.put_durable(path, data)

    def get(self, path: str, offset: int, size: int) -> bytes:
        try:
            return bytes(self._request(lambda: obstore.get_range(self._store, path, start=offset, length=size)))
        except FileNotFoundError:
            self._require_bucket()
            raise
        except BaseError:
            with contextlib.suppress(BaseError, OSError):
                if self._size(path) <= offset:  # stores refuse a range after the end
                    return b""
            raise

    def read(self, path: str, max_bytes: int) -> bytes | None:
        """The whole object, or None if it is missing. Raises :class:`OSError` if it is larger than ``max_bytes``."""

        def fetch() -> bytes:
            found = obstore.get(self._store, path)
            if found.meta["size"] > max_bytes:
                raise OSError(f"object {path} has {found.meta['size']} bytes, over {max_bytes}")
            return bytes(found.bytes())

        try:
            return self._request(fetch)
        except FileNotFoundError:
            self._require_bucket()
            return None

    def exists(self, path: str) -> bool:
        try:
            self._size(path)
        except FileNotFoundError:
            self._require_bucket()
            return False
        return True

    def _require_bucket(self) -> None:
        """Stores answer 404 for a missing bucket as for a missing object. Only a listing shows the difference."""
        if self.folder is not None:
            return
        try:
            self.sizes(_NOTHING)
        except (BaseError, OSError) as error:
            raise OSError(f"the bucket is missing or cannot be listed: {cause_of(error)}") from None

    def put_durable(self, path: str, data: bytes | memoryview) -> None:
        """Store an object, so that it is complete or absent even after a power cut. Network stores guarantee this
        when they answer. On local disk, this method syncs the file and its folders."""
        self.before_change()
        if self.folder is None:
            result = self._request(lambda: obstore.put(self._store, path, data, use_multipart=False), write=True)
            if self.versions is not None:
                self.versions.written(path, result["version"])
            return
        target = self.folder / path
        folders = [each for each in target.parents if each.is_relative_to(self.folder) and each != self.folder]
        with self._making:
            for folder in folders:
                if not folder.is_dir():
                    self._synced.pop(folder, None)
            target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            new = [each for each in folders if not self._synced.use(each)]
        stage = target.with_name(f"{target.name}#{secrets.token_hex(8)}")  # like obstore's own temporary files
        try:
            write_staged(stage, data, mode=0o666)
            publish(stage, target)
        except BaseException:
            stage.unlink(missing_ok=True)
            raise
        for folder in new:
            sync_file(folder.parent)
        with self._making:
            self._synced.update(dict.fromkeys(new, True))

    def paths(self, prefix: str) -> list[str]:
        return list(self.sizes(prefix))

    def folders(self, prefix: str) -> list[str]:
        """The names of the folders directly below ``prefix``."""
        listed = self._request(lambda: obstore.list_with_delimiter(self._store, prefix))
        return [each.rpartition("/")[2] for each in listed["common_prefixes"]]

    def sizes(self, prefix: str) -> dict[str, int]:
        """The size of each object below ``prefix``."""
        return self._request(
            lambda: {found["path"]: found["size"] for batch in obstore.list(self._store, prefix) for found in batch}
        )

    def clear(self, prefix: str) -> None:
        """Delete everything below ``prefix``, on local disk also the temporary files that a crash has left."""
        self.before_change()
        self.end_urls(prefix)
        if self.folder is not None:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(self.folder / prefix)
            return
        with self._deleting([f"{prefix.rstrip('/')}/"]):
            if paths := self.paths(prefix):
                self._delete_current(paths)

    def signed_url(self, path: str, *, write: bool) -> str:
        """A URL that reads or writes this object for a short time. Empty if the store or its credentials can't sign."""
        if isinstance(self._store, S3Store | GCSStore | AzureStore):
            with contextlib.suppress(BaseError):
                return obstore.sign(self._store, "PUT" if write else "GET", path, timedelta(seconds=URL_SECONDS))
        return self._sign(path, write)

    def sign_with(self, sign: Callable[[str, bool], str], end: Callable[[str], None]) -> None:
        """Take URLs from ``sign(path, write)``, for a store that has none of its own."""
        self._sign, self.end_urls = sign, end

    def delete(self, paths: list[str]) -> None:
        """Delete these objects with their old versions."""
        self.before_change()
        with self._deleting(paths):
            self._delete_current(paths)

    def _deleting(self, targets: list[str]) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.versions is None else self.versions.deleting(targets)

    def _delete_current(self, paths: list[str]) -> None:
        """Another caller may delete some of them at the same time. A store that reports this stops there."""
        try:
            self._request(partial(obstore.delete, self._store, paths), write=True)
        except FileNotFoundError:
            self._require_bucket()
            for path in paths:
                with contextlib.suppress(FileNotFoundError):
                    self._request(partial(obstore.delete, self._store, path), write=True)


def open_objects(place: str) -> Objects:
    """An object store from a URL or a local path. Raises :class:`UnavailableError` (``STORAGE``)."""
    try:
        folder = local_folder(place)
        if folder is not None:
            return Objects(LocalStore(folder, mkdir=True, automatic_cleanup=True), folder)
        return Objects(_open_bucket(place))
    except (BaseError, OSError, ValueError) as error:
        raise UnavailableError(
            Reason.STORAGE, "could not open the artifact store", expected="a folder or a URL", actual=cause_of(error)
        ) from None


def _open_bucket(url: str) -> ObjectStore:
    # A request ends after 30 s by default. client_options would replace those in the environment.
    open_store = partial(from_url, url, retry_config={"max_retries": 0})
    checksum = os.environ.get(_CHECKSUM, "SHA256")
    if checksum:
        store = open_store()
        # A bucket with Object Lock refuses writes without a checksum.
        return open_store(checksum_algorithm=checksum) if isinstance(store, S3Store) else store
    del os.environ[_CHECKSUM]  # obstore would read it, and has no value for "none"
    try:
        return open_store()
    finally:
        os.environ[_CHECKSUM] = ""


async def stored[**P, T](call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function of the object store on a thread. Its errors become ``STORAGE``."""
    try:
        return await asyncio.get_running_loop().run_in_executor(_THREADS, partial(call, *args, **kwargs))
    except (BaseError, OSError) as error:
        raise UnavailableError(
            Reason.STORAGE,
            "the coordinator's artifact store failed; data that was committed before is intact",
            actual=cause_of(error),
            next_step="Check the store's bucket, free space and credentials, then continue from the committed offset",
            details={RETRY_AFTER: str(math.ceil(error.seconds))} if isinstance(error, StoreThrottledError) else {},
        ) from None
